//! Makes `spawn_blocking` deterministic, so that the real staging folder runs in the simulation.
//!
//! Invariant: blocking work runs in one thread, in the order of its start, and only while the
//! runtime has nothing else to do.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use tokio::runtime::Builder;

pub fn run_when_idle(builder: &mut Builder) {
    let is_waiting = Arc::new(AtomicBool::new(false));
    let turn = Arc::new(Barrier::new(2));
    // The thread ends as soon as its queue is empty, so each turn has a new one.
    builder.max_blocking_threads(1).thread_keep_alive(Duration::ZERO);
    // Unlike the other hooks of a thread, this one runs in the task that spawns the work.
    builder.thread_name_fn({
        let is_waiting = is_waiting.clone();
        move || {
            is_waiting.store(true, Ordering::Relaxed);
            "blocking".into()
        }
    });
    builder.on_thread_start({
        let turn = turn.clone();
        move || _ = turn.wait()
    });
    builder.on_thread_stop({
        let turn = turn.clone();
        move || _ = turn.wait()
    });
    builder.on_thread_park(move || {
        if is_waiting.swap(false, Ordering::Relaxed) {
            turn.wait();
            turn.wait();
        }
    });
}
