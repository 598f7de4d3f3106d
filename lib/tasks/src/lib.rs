//! Keeps the steps of a request on one thread, and blocking work off the runtime's workers.
//!
//! Waking another thread costs more than most steps take. `docs/internals/threads.md` shows the
//! threads that a request meets. Not here: anything about requests or files.
//! Invariant: this crate changes only where and when a future is polled, never its result. On a
//! runtime with one thread, as in the simulation, it changes nothing.

mod blocking;
mod inline_task;
mod lazy_task;
mod run_queue;

pub use blocking::run_blocking;
pub use inline_task::inline;
pub use lazy_task::spawn_when_woken;
pub use run_queue::{after_woken_tasks, with_woken_tasks, yield_if_late};
