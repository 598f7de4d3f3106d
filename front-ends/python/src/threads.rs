//! Spreads blocking calls over threads that end with the call, so that a fork finds none of them.
//!
//! A mount ends a request whose thread has SIGINT pending, but the kernel gives Ctrl-C to only one
//! thread. So the calling thread passes it on to the others.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard, PoisonError};

use nix::libc;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use nix::unistd::{Pid, getpid, gettid};
use pando_mount_socket::KeepWaiting;

use crate::limits::{SIGNAL_INTERVAL, THREADS_MAX};
use crate::signals::{Interrupted, Signals};

/// Applies `call` to all items. The results are in the order of the items. After EINTR, `call` asks
/// its second argument whether to go on.
pub(crate) fn in_parallel<I: Send, T: Send>(
    items: Vec<I>,
    signals: &Signals,
    call: impl Fn(I, KeepWaiting) -> T + Sync,
) -> Result<Vec<T>, Interrupted> {
    // Beside other threads, the calling one only watches for signals. It could otherwise wait in
    // the kernel for a directory that one of them has locked, and no signal ends that wait.
    let count = if items.len() > 1 { items.len().min(THREADS_MAX) } else { 0 };
    let queue = Mutex::new(items.into_iter().enumerate());
    let work = |keep_waiting: KeepWaiting| {
        let mut results = Vec::new();
        while keep_waiting() {
            let Some((at, item)) = lock(&queue).next() else { break };
            results.push((at, call(item, keep_waiting)));
        }
        results
    };
    let workers = CallThreads::default();
    let mut results = std::thread::scope(|scope| {
        // Nothing is sent. The channel closes when the last thread ends.
        let (running, ended) = mpsc::sync_channel(0);
        let mut threads = Vec::new();
        for _ in 0..count {
            let running = running.clone();
            let run = || {
                let _running = running;
                workers.run(work)
            };
            threads.extend(std::thread::Builder::new().spawn_scoped(scope, run).ok());
        }
        drop(running);
        if threads.is_empty() {
            return work(&|| signals.check().is_ok());
        }
        // It lives until the threads are joined, because they may have a signal pending until then.
        let _muted = workers.watch(&ended, signals);
        let joined = threads.into_iter().map(|thread| thread.join());
        joined.flat_map(|results| results.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    });
    signals.check()?;
    results.sort_unstable_by_key(|(at, _)| *at);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The threads of one call.
#[derive(Default)]
struct CallThreads {
    running: Mutex<Vec<Pid>>,
    is_stopped: AtomicBool,
}

impl CallThreads {
    fn run<T>(&self, work: impl FnOnce(KeepWaiting) -> T) -> T {
        let thread = gettid();
        lock(&self.running).push(thread);
        let result = work(&|| !self.is_stopped.load(Relaxed));
        lock(&self.running).retain(|other| *other != thread);
        result
    }

    /// Returns when all threads have ended. Interrupts them if a signal handler raises.
    fn watch(&self, ended: &Receiver<()>, signals: &Signals) -> Option<MutedInterrupt> {
        let mut muted = None;
        while ended.recv_timeout(SIGNAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if signals.check().is_ok() || !self.is_stopped.swap(true, Relaxed) {
                continue;
            }
            muted = muted.or_else(MutedInterrupt::new);
            if muted.is_some() {
                // This is repeated, because a thread may go on to another call, such as a close.
                for thread in lock(&self.running).iter() {
                    // SAFETY: the call takes only numbers.
                    unsafe { libc::syscall(libc::SYS_tgkill, getpid().as_raw(), thread.as_raw(), libc::SIGINT) };
                }
            }
        }
        muted
    }
}

/// While this lives, SIGINT only interrupts system calls, so the program sees one Ctrl-C only once.
/// Python runs signal handlers only on its main thread, so no two threads have this at once.
struct MutedInterrupt(SigAction);

impl MutedInterrupt {
    fn new() -> Option<MutedInterrupt> {
        extern "C" fn do_nothing(_: libc::c_int) {}
        let action = SigAction::new(SigHandler::Handler(do_nothing), SaFlags::empty(), SigSet::empty());
        // SAFETY: the handler does nothing, and the previous one is only installed again.
        unsafe { sigaction(Signal::SIGINT, &action) }.ok().map(MutedInterrupt)
    }
}

impl Drop for MutedInterrupt {
    fn drop(&mut self) {
        // SAFETY: this is the action that the process had before.
        let _ = unsafe { sigaction(Signal::SIGINT, &self.0) };
    }
}
