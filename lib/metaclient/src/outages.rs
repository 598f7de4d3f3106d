//! What servers have told this client about shards without a majority.

use std::time::{Duration, Instant};

use dashmap::DashMap;
use pando_types::request::{FileRequest, Request};
use pando_types::{FsError, ShardId};
use parking_lot::Mutex;

/// A report is believed for this long. A waiting call gets the next one after two silent replicas.
const VALID_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct ShardOutages {
    /// When each shard was last reported as down, unless it has answered since.
    down: DashMap<ShardId, Instant>,
    /// When a call last had to wait for such a shard.
    last_wait: Mutex<Option<Instant>>,
}

impl ShardOutages {
    /// Records an [`FsError::shard_down`]. It may name another shard than the one that was `asked`.
    pub(crate) fn note(&self, asked: ShardId, request: &Request, error: &FsError) {
        if *error == FsError::shard_down(asked) {
            self.down.insert(asked, Instant::now());
        }
        if !is_background(request) && !is_recent(self.last_wait.lock().replace(Instant::now())) {
            tracing::warn!("calls wait, because {}", error.detail);
        }
    }

    pub(crate) fn note_answer(&self, shard: ShardId) {
        self.down.remove(&shard);
    }

    pub(crate) fn is_down(&self, shard: ShardId) -> bool {
        is_recent(self.down.get(&shard).map(|at| *at))
    }

    pub(crate) fn has_delayed_call(&self) -> bool {
        is_recent(*self.last_wait.lock())
    }
}

fn is_recent(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time.elapsed() < VALID_TIME)
}

/// Whether no program depends on the answer.
fn is_background(request: &Request) -> bool {
    matches!(
        request,
        Request::File(FileRequest::KeepAlive(_) | FileRequest::PollRecalls(_) | FileRequest::TakeBandwidth(_))
    )
}
