//! Logs the problems of a client's background workers, and reports them and its outages to the
//! cluster.
//!
//! Invariant: a healthy client sends nothing, except for one empty report after a problem.

use std::sync::{Arc, Weak};
use std::time::Instant;

use pando_tasks::{Outage, Worker, WorkerKind, WorkerProblem};
use pando_types::worker_report::{ReportWorkers, StuckWorker, WATCHDOG_INTERVAL};

use crate::connection::{ClusterConnection, ROOT_SLOT};

pub(crate) fn start(connection: &Arc<ClusterConnection>) {
    connection.workers.start(WorkerKind::Watchdog, |worker| run(worker, Arc::downgrade(connection)));
}

async fn run(worker: Worker, connection: Weak<ClusterConnection>) {
    let mut had_problems = false;
    loop {
        worker.pause(pando_rpc::time_scale::scaled(WATCHDOG_INTERVAL)).await;
        let Some(connection) = connection.upgrade() else { return };
        had_problems = worker.infallible_round(report(&connection, had_problems)).await;
    }
}

/// Returns whether there are problems.
async fn report(connection: &ClusterConnection, had_problems: bool) -> bool {
    let supervisor = &connection.router.supervisor;
    supervisor.log_changes();
    let mut stuck = Vec::from_iter(supervisor.problems().iter().map(describe));
    stuck.extend(supervisor.waits().outages().iter().map(describe_outage));
    let has_problems = !stuck.is_empty();
    if has_problems || had_problems {
        let deadline = Instant::now() + WATCHDOG_INTERVAL / 2;
        // The servers may be away, or too old for this request. The log has the problems anyway.
        if let Err(error) = connection.call(ROOT_SLOT, ReportWorkers { stuck }, deadline).await {
            tracing::debug!(%error, "cannot report this client's background workers");
        }
    }
    has_problems
}

fn describe(problem: &WorkerProblem) -> StuckWorker {
    StuckWorker {
        name: problem.kind.name().into(),
        is_stalled: problem.is_stalled(),
        age_seconds: problem.age.as_secs(),
    }
}

fn describe_outage(outage: &Outage) -> StuckWorker {
    StuckWorker { name: outage.dependency.name().into(), is_stalled: true, age_seconds: outage.age.as_secs() }
}
