//! Runs tasks: supervises background work, keeps the steps of a request on one thread, and keeps
//! blocking work off the runtime's threads.
//!
//! `docs/internals/background-work.md` explains the supervisor, and `docs/internals/threads.md` the
//! threads that a request meets. Not here: anything about requests or files.
//! Invariant: running a task inline changes only where and when it is polled, never its result. On
//! a runtime with one thread, as in the simulation, it changes nothing.

mod address_cache;
mod blocking;
mod burst_reader;
mod faults;
mod health;
mod inline_task;
mod lazy_task;
mod machine_sizes;
mod outage_waits;
mod panics;
mod process;
mod registry;
mod run_queue;
mod supervisor;
mod suspension;
mod worker;
mod worker_kind;

pub use address_cache::AddressCache;
pub use blocking::run_blocking;
pub use burst_reader::BurstReader;
pub use faults::WorkerFault;
pub use health::{WorkerCondition, WorkerProblem};
pub use inline_task::inline;
pub use lazy_task::spawn_when_woken;
pub use machine_sizes::MachineLimits;
pub use outage_waits::{Dependency, Outage, OutageWait, OutageWaits};
pub use panics::{critical, run_critical, spawn_critical};
pub use process::{WorkerCounts, supervise_process, worker_counts};
pub use run_queue::{after_woken_tasks, with_woken_tasks, yield_if_late};
pub use supervisor::{Supervisor, WorkerGroup};
pub use worker::Worker;
pub use worker_kind::WorkerKind;
