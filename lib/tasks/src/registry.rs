//! The state that a supervisor shares with its workers.
//!
//! Invariant: it lists exactly the workers that exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::faults::WorkerFaults;
use crate::health::{WorkerHealth, WorkerProblem};
use crate::outage_waits::OutageWaits;
use crate::panics::TaskOwner;
use crate::worker_kind::WorkerKind;

#[derive(Default)]
pub(crate) struct WorkerRegistry {
    workers: Mutex<BTreeMap<u64, Arc<Mutex<WorkerHealth>>>>,
    next_id: AtomicU64,
    /// The problems that are in the log, and whose end is not.
    pub logged: Mutex<Vec<WorkerProblem>>,
    pub owner: Arc<TaskOwner>,
    pub waits: OutageWaits,
    pub faults: watch::Sender<WorkerFaults>,
}

impl WorkerRegistry {
    pub fn add(&self, health: Arc<Mutex<WorkerHealth>>) -> u64 {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.workers.lock().insert(id, health);
        id
    }

    pub fn remove(&self, id: u64) {
        self.workers.lock().remove(&id).expect("a worker is removed once");
    }

    pub fn kinds(&self) -> BTreeSet<WorkerKind> {
        self.workers.lock().values().map(|health| health.lock().kind).collect()
    }

    pub fn problems(&self) -> Vec<WorkerProblem> {
        let now = Instant::now();
        self.workers.lock().values().filter_map(|health| health.lock().problem(now)).collect()
    }
}
