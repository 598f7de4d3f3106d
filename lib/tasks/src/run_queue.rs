//! A thread's queue of the inline tasks that it has woken, and will run itself.
//!
//! Not here: the tasks (`inline_task.rs`).
//! Invariants: the queue is empty unless it is open. A task that leaves it has either run or was
//! handed over to the runtime. No task starts from it after [`OPEN_TIME_MAX`].

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

/// A thread runs the tasks that it wakes for this long: a few times what one change needs. More
/// work than that is worth the wake-up of other threads.
const OPEN_TIME_MAX: Duration = Duration::from_micros(500);

/// A task that was woken.
pub(crate) trait Runnable: Send + Sync {
    /// Polls it on this thread.
    fn run(self: Arc<Self>);

    /// Leaves it to the runtime's workers.
    fn hand_over(self: Arc<Self>);
}

struct RunQueue {
    /// `None` while the queue is closed.
    open_until: Option<Instant>,
    tasks: VecDeque<Arc<dyn Runnable>>,
    /// Woken when `tasks` is empty.
    last: Vec<Waker>,
}

thread_local! {
    static QUEUE: RefCell<RunQueue> =
        const { RefCell::new(RunQueue { open_until: None, tasks: VecDeque::new(), last: Vec::new() }) };
}

/// Queues a task on this thread, or hands it over if the queue is closed.
pub(crate) fn schedule(task: Arc<dyn Runnable>) {
    if is_open() {
        QUEUE.with_borrow_mut(|queue| queue.tasks.push_back(task));
    } else {
        task.hand_over();
    }
}

/// A thread that ends may wake tasks after its queue is gone.
fn is_open() -> bool {
    QUEUE.try_with(|queue| queue.borrow().open_until.is_some()).unwrap_or(false)
}

/// Hands all queued tasks over, and so all that this thread wakes until it opens the queue again.
pub(crate) fn close() {
    if !is_open() {
        return;
    }
    QUEUE.with_borrow_mut(|queue| queue.open_until = None);
    while let Some(task) = QUEUE.with_borrow_mut(|queue| queue.tasks.pop_front()) {
        task.hand_over();
    }
    while let Some(waker) = QUEUE.with_borrow_mut(|queue| queue.last.pop()) {
        waker.wake();
    }
}

/// Closes the queue also after a panic.
struct CloseOnDrop;

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        close();
    }
}

/// Calls `wake`, then runs the [inline](crate::inline) tasks that it has woken on this thread, and
/// those that they wake. One of them may block the thread in [`run_blocking`](crate::run_blocking).
pub fn with_woken_tasks(wake: impl FnOnce()) {
    with_woken_tasks_for(OPEN_TIME_MAX, wake);
}

pub(crate) fn with_woken_tasks_for(time_max: Duration, wake: impl FnOnce()) {
    if is_open() {
        return wake();
    }
    let _open = CloseOnDrop;
    QUEUE.with_borrow_mut(|queue| queue.open_until = Some(Instant::now() + time_max));
    wake();
    // Without budget, tokio's channels and sockets would tell each task that they are not ready.
    while !is_late() && tokio::task::coop::has_budget_remaining() {
        if let Some(task) = QUEUE.with_borrow_mut(|queue| queue.tasks.pop_front()) {
            task.run();
        } else if let Some(waker) = QUEUE.with_borrow_mut(|queue| queue.last.pop()) {
            waker.wake();
        } else {
            break;
        }
    }
}

fn is_late() -> bool {
    QUEUE.with_borrow(|queue| queue.open_until.is_none_or(|until| Instant::now() >= until))
}

/// For an inline task that can stay busy without waiting: after half a millisecond it lets
/// other tasks and threads in.
pub async fn yield_if_late() {
    let mut must_yield = is_open() && is_late();
    poll_fn(|context| {
        if !std::mem::take(&mut must_yield) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Waits until this thread has run the other tasks that it has woken.
pub async fn after_woken_tasks() {
    let mut has_waited = false;
    poll_fn(|context| {
        if has_waited || !is_open() {
            return Poll::Ready(());
        }
        has_waited = true;
        QUEUE.with_borrow_mut(|queue| queue.last.push(context.waker().clone()));
        Poll::Pending
    })
    .await;
}
