//! The supervisor of a node's or a client's background work, and the owners of its workers.
//!
//! Invariant: the number of reported problems does not grow with the shards.

use std::cmp::Reverse;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinHandle};

use crate::faults::WorkerFault;
use crate::health::WorkerProblem;
use crate::outage_waits::OutageWaits;
use crate::panics::{PanicGuard, has_any_panicked};
use crate::process;
use crate::registry::WorkerRegistry;
use crate::worker::Worker;
use crate::worker_kind::WorkerKind;

/// Knows the health of all workers of one node or one client. Clones share it.
#[derive(Clone)]
pub struct Supervisor {
    registry: Arc<WorkerRegistry>,
    shard: Option<u32>,
}

impl Default for Supervisor {
    fn default() -> Supervisor {
        let registry = Arc::default();
        process::register(&registry);
        Supervisor { registry, shard: None }
    }
}

impl Supervisor {
    /// The same supervisor, whose new workers name this shard in their problems.
    pub fn for_shard(&self, shard: u32) -> Supervisor {
        Supervisor { registry: self.registry.clone(), shard: Some(shard) }
    }

    /// How this client's calls wait through outages.
    pub fn waits(&self) -> &OutageWaits {
        &self.registry.waits
    }

    /// A new owner of workers.
    pub fn group(&self) -> WorkerGroup {
        WorkerGroup { supervisor: self.clone(), tasks: Mutex::default() }
    }

    /// A worker whose loop the caller runs and stops itself.
    pub fn worker(&self, kind: WorkerKind) -> Worker {
        Worker::new(self.registry.clone(), kind, self.shard)
    }

    /// Spawns a task that ends by itself, like one upload. Its panic counts like that of a worker.
    pub fn spawn<F>(&self, name: &'static str, work: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        tokio::spawn(self.guard(name, work))
    }

    /// Like [`Supervisor::spawn`], for a caller that spawns or awaits the work itself.
    pub fn guard<F: Future>(&self, name: &'static str, work: F) -> impl Future<Output = F::Output> + use<F> {
        PanicGuard { name, owner: Some(self.registry.owner.clone()), work }
    }

    /// Describes the first panic of a task. From then on, a library must fail every call.
    #[inline]
    pub fn first_panic(&self) -> Option<&str> {
        if has_any_panicked() { self.registry.owner.first_panic() } else { None }
    }

    /// The worst problem of each kind of worker: a stall before a failure, and then the oldest.
    pub fn problems(&self) -> Vec<WorkerProblem> {
        let mut problems = self.registry.problems();
        problems.sort_by_key(|it| (it.kind, !it.is_stalled(), Reverse(it.age)));
        problems.dedup_by_key(|problem| problem.kind);
        problems
    }

    /// Logs the problems that have begun or ended since the last call.
    pub fn log_changes(&self) {
        let present = self.problems();
        let before = std::mem::replace(&mut *self.registry.logged.lock(), present.clone());
        for problem in &present {
            if !before.iter().any(|old| old.kind == problem.kind && old.is_stalled() == problem.is_stalled()) {
                tracing::warn!("{problem}");
            }
        }
        for old in before {
            if !present.iter().any(|problem| problem.kind == old.kind) {
                tracing::warn!("the problem of the background worker {} has ended", old.kind);
            }
        }
    }

    /// Stops polling this supervisor's tasks, or resumes them. For tests.
    pub fn set_suspended(&self, is_suspended: bool) {
        self.registry.owner.suspension.set(is_suspended);
    }

    /// Replaces the faults of this supervisor's workers. For tests.
    pub fn inject(&self, faults: &[(WorkerKind, WorkerFault)]) {
        self.registry.faults.send_replace(faults.iter().copied().collect());
    }
}

/// Owns workers, and stops them when it is dropped.
pub struct WorkerGroup {
    supervisor: Supervisor,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl WorkerGroup {
    /// Starts the loop of a worker as a task.
    pub fn start<F>(&self, kind: WorkerKind, run: impl FnOnce(Worker) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn(kind.name(), run(self.supervisor.worker(kind)));
    }

    /// Spawns a task that ends with this group at the latest.
    pub fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(work));
    }

    /// Not generic, so that tokio's code for a task is compiled once for all workers.
    fn spawn_boxed(&self, name: &'static str, work: BoxFuture<'static, ()>) {
        let task = self.supervisor.spawn(name, work).abort_handle();
        let mut tasks = self.tasks.lock();
        if tasks.len() == tasks.capacity() {
            tasks.retain(|task| !task.is_finished());
        }
        tasks.push(task);
    }

    pub fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }
}

impl Drop for WorkerGroup {
    fn drop(&mut self) {
        self.tasks.get_mut().iter().for_each(AbortHandle::abort);
    }
}

#[cfg(test)]
mod supervisor_test;
