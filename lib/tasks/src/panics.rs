//! A panic in background work ends the process. In a library it is recorded instead.
//!
//! Not here: a panic in a request, which fails that request alone, so that one bad request cannot
//! end all servers in turn.
//! Invariant: a process ends before the task unwinds. Destructors would erase the records from
//! which the next process of a mount learns what was not saved.

use std::any::Any;
use std::cell::Cell;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use tokio::task::JoinHandle;

use crate::suspension::Suspension;

/// The exit code after a panic in background work. Rust has the same for a panic in `main`.
const PANIC_EXIT_CODE: i32 = 101;

static ENDS_PROCESS: AtomicBool = AtomicBool::new(false);
/// Each call of a client asks for a panic, and this spares it two cache misses.
static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The background task that this thread polls. A panic hook takes no arguments.
    static CURRENT_TASK: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// What all tasks of one supervisor share.
#[derive(Default)]
pub(crate) struct TaskOwner {
    /// Describes the first panic among them.
    first_panic: OnceLock<String>,
    pub suspension: Suspension,
}

impl TaskOwner {
    pub fn first_panic(&self) -> Option<&str> {
        self.first_panic.get().map(String::as_str)
    }
}

/// Whether a background task of this process has panicked.
#[inline]
pub(crate) fn has_any_panicked() -> bool {
    HAS_PANICKED.load(Ordering::Acquire)
}

pub(crate) fn end_process_on_panic() {
    ENDS_PROCESS.store(true, Ordering::Relaxed);
    let print_location = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_location(panic);
        if let Some(name) = CURRENT_TASK.get() {
            exit(&describe(name, panic.payload()));
        }
    }));
}

fn exit(cause: &str) -> ! {
    // Not through the logger, which may filter the line, or hold a lock on this very thread.
    let line = format!("pando: {cause}; this process ends, please report the bug\n");
    std::io::stderr().write_all(line.as_bytes()).ok();
    // SAFETY: `_exit` takes no pointer. Unlike `exit`, it runs no destructors of C++ under the
    // threads of RocksDB.
    unsafe { libc::_exit(PANIC_EXIT_CODE) }
}

fn describe(name: &str, payload: &(dyn Any + Send)) -> String {
    let literal = payload.downcast_ref::<&str>().copied();
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    format!("the background task {name} has panicked: {:?}", literal.or(formatted).unwrap_or_default())
}

/// Runs `poll` as a part of this background task, or of none, and catches its panic.
pub(crate) fn catch_in_task<T>(name: Option<&'static str>, poll: impl FnOnce() -> T) -> std::thread::Result<T> {
    let outer = CURRENT_TASK.replace(name);
    let result = catch_unwind(AssertUnwindSafe(poll));
    CURRENT_TASK.set(outer);
    result
}

pin_project_lite::pin_project! {
    /// Background work whose panic does not go unnoticed.
    pub(crate) struct PanicGuard<F> {
        pub name: &'static str,
        pub owner: Option<Arc<TaskOwner>>,
        #[pin]
        pub work: F,
    }
}

impl<F: Future> Future for PanicGuard<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        if let Some(owner) = this.owner {
            ready!(owner.suspension.poll_running(context));
        }
        match catch_in_task(Some(this.name), || this.work.poll(context)) {
            Ok(polled) => polled,
            Err(payload) => report(this.name, this.owner.as_deref(), payload),
        }
    }
}

fn report(name: &str, owner: Option<&TaskOwner>, payload: Box<dyn Any + Send>) -> ! {
    let cause = describe(name, &*payload);
    // A panic that another thread has passed on does not call the hook again.
    if ENDS_PROCESS.load(Ordering::Relaxed) {
        exit(&cause);
    }
    HAS_PANICKED.store(true, Ordering::Release);
    if owner.is_none_or(|owner| owner.first_panic.set(cause.clone()).is_ok()) {
        tracing::error!("{cause}");
    }
    resume_unwind(payload)
}

/// Spawns a task that a process cannot serve without, where there is no supervisor. In a library
/// its panic is only logged, so use it for tasks whose end fails their callers, like a listener.
pub fn spawn_critical<F>(name: &'static str, work: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    tokio::spawn(critical(name, work))
}

/// Like [`spawn_critical`], for a caller that spawns the work itself.
pub fn critical<F: Future>(name: &'static str, work: F) -> impl Future<Output = F::Output> {
    PanicGuard { name, owner: None, work }
}

/// Like [`spawn_critical`], for the body of a thread.
pub fn run_critical<T>(name: &'static str, work: impl FnOnce() -> T) -> T {
    catch_in_task(Some(name), work).unwrap_or_else(|payload| report(name, None, payload))
}
