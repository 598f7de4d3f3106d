//! What requests, the status and the task of restore points (`backup.rs`) tell each other.

use std::time::Duration;

use pando_types::backup::{PointFigures, RestorePoint};
use pando_types::{FsError, Generation};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// Changes that wait for this many intervals are a problem.
const STALLED_INTERVALS: u32 = 3;
/// Long enough for one `pando gc` to hear the refusal in all shards.
const REFUSAL_TIME: Duration = Duration::from_secs(5);

pub(crate) struct BackupMemory {
    /// The time between two restore points.
    pub interval: Duration,
    pub state: Mutex<BackupState>,
    /// Notified when a request has left work in the state.
    pub wake: Notify,
}

/// It is empty unless this node leads shard 0.
#[derive(Default)]
pub(crate) struct BackupState {
    pub figures: Option<PointFigures>,
    /// Since when changes are known that no restore point has.
    pub behind_since: Option<Instant>,
    /// Why the last restore point has failed.
    pub failure: Option<String>,
    /// The points before this generation are given up.
    pub released: Generation,
    /// `pando gc` wants this generation released.
    pub wanted_release: Generation,
    /// At the last request of `pando gc`, the store lacked staged data.
    pub lacks_staged_data: bool,
    /// That request was dropped then: for this reason, or because no new point could be made.
    refused_at: Option<Instant>,
    pub pinned_until: Option<Instant>,
    pub requests: Vec<PointRequest>,
    /// A change should be in a point before the next one is due.
    pub is_point_urgent: bool,
}

/// Somebody waits for a restore point.
pub(crate) struct PointRequest {
    pub is_full: bool,
    pub answer: oneshot::Sender<Result<RestorePoint, FsError>>,
}

impl BackupMemory {
    pub fn new(interval: Duration) -> BackupMemory {
        BackupMemory { interval, state: Mutex::default(), wake: Notify::new() }
    }

    /// Has the next restore point made at once, without waiting for it.
    pub fn hurry(&self) {
        self.state.lock().is_point_urgent = true;
        self.wake.notify_one();
    }

    /// A sentence if the backup stalls.
    pub fn problem(&self) -> Option<String> {
        let state = self.state.lock();
        let limit = if state.failure.is_some() { self.interval } else { self.interval * STALLED_INTERVALS };
        let why = state.failure.as_deref().unwrap_or("images are still being stored");
        let seconds = state.lag().as_secs();
        (state.lag() > limit).then(|| {
            format!(
                "the changes of the last {seconds} s are in no backup ({why}); after a repair, run `pando backup create`"
            )
        })
    }
}

impl BackupState {
    /// For how long changes have waited for a restore point.
    pub fn lag(&self) -> Duration {
        self.behind_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub fn refuse_release(&mut self) {
        self.wanted_release = self.released;
        self.refused_at = Some(Instant::now());
    }

    pub fn refuses_release(&self) -> bool {
        let has_reason = self.failure.is_some() || self.lacks_staged_data;
        self.is_pinned() || (has_reason && self.refused_at.is_some_and(|at| at.elapsed() < REFUSAL_TIME))
    }

    pub fn is_pinned(&self) -> bool {
        self.pinned_until.is_some_and(|until| Instant::now() < until)
    }
}
