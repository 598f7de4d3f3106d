//! What this client knows of outages: failed requests, and reports of shards without a majority.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use pando_types::request::{FileRequest, Request};
use pando_types::{FsError, ShardId};
use parking_lot::Mutex;

/// A report is believed for this long. A waiting call gets the next one after two silent replicas.
const VALID_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct ShardOutages {
    /// When each shard was last reported as down, unless it has answered since.
    down: DashMap<ShardId, Instant>,
    /// When a call last had to wait for such a shard, and the sentence that names it.
    last_wait: Mutex<Option<(Instant, String)>>,
    failed_attempts: AtomicU64,
}

impl ShardOutages {
    /// Records an [`FsError::shard_down`]. It may name another shard than the one that was `asked`.
    pub(crate) fn note(&self, asked: ShardId, request: &Request, error: &FsError) {
        if *error == FsError::shard_down(asked) {
            self.down.insert(asked, Instant::now());
        }
        self.note_wait(request, error);
    }

    /// Records an attempt without an answer. Other calls may have found out why.
    pub(crate) fn note_silence(&self, asked: ShardId, request: &Request) {
        if self.is_down(asked) {
            self.note_wait(request, &FsError::shard_down(asked));
        }
    }

    fn note_wait(&self, request: &Request, error: &FsError) {
        let Some(cause) = error.quoted_outage().filter(|_| !is_background(request)) else { return };
        let earlier = self.last_wait.lock().replace((Instant::now(), cause.to_owned()));
        if !is_recent(earlier.map(|(at, _)| at)) {
            tracing::warn!("calls wait, because {cause}");
        }
    }

    pub(crate) fn note_failed_attempt(&self) {
        self.failed_attempts.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn failed_attempts(&self) -> u64 {
        self.failed_attempts.load(Ordering::Relaxed)
    }

    pub(crate) fn note_answer(&self, shard: ShardId) {
        self.down.remove(&shard);
    }

    pub(crate) fn is_down(&self, shard: ShardId) -> bool {
        is_recent(self.down.get(&shard).map(|at| *at))
    }

    /// Returns once the shard is reported as down.
    pub(crate) async fn wait_until_down(&self, shard: ShardId) {
        while !self.is_down(shard) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Why a call has lately had to wait, if one has.
    pub(crate) fn cause_of_delay(&self) -> Option<String> {
        self.last_wait.lock().clone().filter(|(at, _)| is_recent(Some(*at))).map(|(_, cause)| cause)
    }
}

fn is_recent(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time.elapsed() < VALID_TIME)
}

/// Whether no program depends on the answer.
pub(crate) fn is_background(request: &Request) -> bool {
    matches!(
        request,
        Request::File(
            FileRequest::KeepAlive(_)
                | FileRequest::PollRecalls(_)
                | FileRequest::TakeBandwidth(_)
                | FileRequest::PollCacheGroup(_)
                | FileRequest::SendMountSummary(_)
                | FileRequest::ReportWorkers(_)
                | FileRequest::CloseSession(_)
        )
    )
}
