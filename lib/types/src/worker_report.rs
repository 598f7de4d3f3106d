//! What a client tells the cluster of its background workers, for the status.
//!
//! These values are sent and never stored. A healthy client sends nothing. Errors stay in the
//! client's log, because they may name a tenant's files.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How often a process looks at its workers, and a client repeats its report.
pub const WATCHDOG_INTERVAL: Duration = Duration::from_secs(5);

/// A background worker that keeps failing, or does not finish its round.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StuckWorker {
    /// Or the name of a dependency for which the client's calls wait.
    pub name: String,
    pub is_stalled: bool,
    pub age_seconds: u64,
}

/// Replaces a client's last report at the leader of shard 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportWorkers {
    pub stuck: Vec<StuckWorker>,
}
