//! Tests on which threads inline tasks run, and that they end like other tasks.

use std::sync::mpsc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::sync::{mpsc as channel, oneshot};
use tokio::task::JoinHandle;

use super::*;
use crate::blocking::run_blocking;
use crate::run_queue::{after_woken_tasks, with_woken_tasks_for};

const WAIT_MAX: Duration = Duration::from_secs(60);

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// An inline task that waits for the returned sender, and then runs `work`.
fn waiting<F>(runtime: &Runtime, work: F) -> (oneshot::Sender<()>, JoinHandle<F::Output>)
where
    F: Future<Output: Send> + Send + 'static,
{
    let (wake, woken) = oneshot::channel();
    let (start, has_started) = mpsc::channel();
    let task = runtime.spawn(inline(async move {
        start.send(()).unwrap();
        woken.await.unwrap();
        work.await
    }));
    has_started.recv_timeout(WAIT_MAX).unwrap();
    // The only worker has left the task when it runs the next one.
    runtime.block_on(runtime.spawn(async {})).unwrap();
    (wake, task)
}

async fn thread_id() -> ThreadId {
    thread::current().id()
}

#[test]
fn chain_of_tasks_runs_on_the_thread_that_wakes_the_first() {
    let runtime = runtime();
    let (mut wake, last) = waiting(&runtime, thread_id());
    for _ in 0..10 {
        wake = waiting(&runtime, async move { wake.send(()).unwrap() }).0;
    }
    with_woken_tasks_for(WAIT_MAX, || wake.send(()).unwrap());
    assert_eq!(runtime.block_on(last).unwrap(), thread::current().id());
}

#[test]
fn workers_run_a_task_that_is_woken_late_or_without_a_queue() {
    let runtime = runtime();
    let (wake, task) = waiting(&runtime, thread_id());
    with_woken_tasks_for(Duration::ZERO, || wake.send(()).unwrap());
    assert_ne!(runtime.block_on(task).unwrap(), thread::current().id());

    let (wake, task) = waiting(&runtime, thread_id());
    wake.send(()).unwrap();
    assert_ne!(runtime.block_on(task).unwrap(), thread::current().id());
}

#[test]
fn blocking_work_does_not_hold_up_the_tasks_behind_it() {
    let runtime = runtime();
    let (release, released) = mpsc::channel();
    let (wake_blocking, blocking) = waiting(&runtime, async move { run_blocking(|| released.recv_timeout(WAIT_MAX)) });
    let (wake_other, _) = waiting(&runtime, async move { release.send(()).unwrap() });
    with_woken_tasks_for(WAIT_MAX, || {
        wake_blocking.send(()).unwrap();
        wake_other.send(()).unwrap();
    });
    assert_eq!(runtime.block_on(blocking).unwrap(), Ok(()));
}

#[test]
fn blocking_work_does_not_hold_up_the_task_that_has_woken_it() {
    let runtime = runtime();
    let (release, released) = mpsc::channel();
    let (block, is_blocking) = oneshot::channel();
    let (wake_blocking, blocking) = waiting(&runtime, async move {
        run_blocking(|| {
            block.send(()).unwrap();
            released.recv_timeout(WAIT_MAX)
        })
    });
    let (wake, _) = waiting(&runtime, async move {
        wake_blocking.send(()).unwrap();
        is_blocking.await.unwrap();
        release.send(()).unwrap();
    });
    wake.send(()).unwrap();
    assert_eq!(runtime.block_on(blocking).unwrap(), Ok(()));
}

#[test]
fn task_can_let_a_whole_chain_go_first() {
    let runtime = runtime();
    let (step, steps) = mpsc::channel();
    let early = step.clone();
    let (wake_second, _) = waiting(&runtime, async move { early.send("chain").unwrap() });
    let (wake_first, _) = waiting(&runtime, async move { wake_second.send(()).unwrap() });
    let (wake, _) = waiting(&runtime, async move {
        wake_first.send(()).unwrap();
        after_woken_tasks().await;
        step.send("after").unwrap();
    });
    with_woken_tasks_for(WAIT_MAX, || wake.send(()).unwrap());
    assert_eq!(steps.try_iter().collect::<Vec<_>>(), ["chain", "after"]);
}

#[test]
fn panic_reaches_the_owner_and_not_the_thread_that_polled() {
    let runtime = runtime();
    let (wake, task) = waiting(&runtime, async { panic!("on purpose") });
    with_woken_tasks_for(WAIT_MAX, || wake.send(()).unwrap());
    assert!(runtime.block_on(task).unwrap_err().is_panic());
}

#[test]
fn abort_drops_the_future() {
    let runtime = runtime();
    let (wake, task) = waiting(&runtime, async {});
    task.abort();
    assert!(runtime.block_on(task).unwrap_err().is_cancelled());
    assert!(wake.is_closed());
}

#[test]
fn no_wake_is_lost_between_many_threads() {
    const THREADS: usize = 4;
    const ROUNDS: usize = 20_000;
    let runtime = Runtime::new().unwrap();
    let (ask, mut asked) = channel::unbounded_channel::<mpsc::Sender<()>>();
    runtime.spawn(inline(async move {
        while let Some(answer) = asked.recv().await {
            answer.send(()).unwrap();
        }
    }));
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                let (answer, answers) = mpsc::channel();
                for round in 0..ROUNDS {
                    let time_max = Duration::from_micros(round as u64 % 3 * 20);
                    with_woken_tasks_for(time_max, || ask.send(answer.clone()).unwrap());
                    answers.recv_timeout(WAIT_MAX).unwrap();
                }
            });
        }
    });
}
