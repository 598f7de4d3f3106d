//! A replica's side of a comparison: a view of its state at one log index, hashed on request.
//!
//! Applying the entry only takes the view. Each request of the leader hashes one more part, so the
//! leader sets the pace and a replayed entry costs no scan. Not here: comparing
//! (`status/compare.rs`). Invariant: a replica keeps one such view, and only while the leader keeps
//! asking.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use pando_engine::digest::Digest;
use pando_engine::kv::any::AnyKv;
use pando_engine::{Kv, ReadError, View};
use pando_types::comparison::{Comparison, DigestProgress};
use pando_types::limits::DIGEST_STEP_BYTES;
use pando_types::{FeatureLevel, Format, FsError, Generation, LogEntry, ShardId, Timestamp, codec};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::warn;

use super::Replica;

/// An unused view is dropped after this time, because it keeps deleted records on the disk.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// The log entry at which replicas take their views. It has no command, and moves neither time,
/// generation nor level, so every release can apply it.
static ENTRY: std::sync::LazyLock<Bytes> = std::sync::LazyLock::new(|| {
    let (time, generation, level) = (Timestamp(i64::MIN), Generation::FIRST, FeatureLevel::FIRST);
    LogEntry { time, generation, level, commands: Vec::new() }.encode().into()
});

pub(super) fn is_entry(payload: &[u8]) -> bool {
    *ENTRY == payload
}

/// Lets one comparison of a shard run at a time; a requested one cancels a background one.
#[derive(Default)]
pub(crate) struct ComparisonLock {
    pub running: tokio::sync::Mutex<()>,
    pub requested: Notify,
}

/// A replica's latest view for a digest.
#[derive(Default)]
pub(crate) struct DigestSlot(Mutex<Option<HeldView>>);

#[derive(Clone)]
struct HeldView {
    index: u64,
    taken: Instant,
    worker: Arc<tokio::sync::Mutex<Worker>>,
}

impl DigestSlot {
    /// Takes a view of the state, which is at `index`. A failure costs this comparison only.
    pub(super) fn take_view(&self, kv: Arc<AnyKv>, shard: ShardId, index: u64) {
        match Worker::start(kv, shard) {
            Ok(worker) => {
                *self.lock() = Some(HeldView { index, taken: Instant::now(), worker: Arc::new(worker.into()) })
            }
            Err(error) => warn!(%shard, %error, "cannot start a thread for this replica's digest"),
        }
    }

    /// When the last comparison began, under any leader.
    pub fn last_taken(&self) -> Option<Instant> {
        self.lock().as_ref().map(|held| held.taken)
    }

    fn lock(&self) -> MutexGuard<'_, Option<HeldView>> {
        self.0.lock()
    }
}

impl Replica {
    /// The recorded difference between the shard's replicas, if any.
    pub(crate) async fn divergence(&self) -> Result<Option<Comparison>, FsError> {
        self.read(|view| pando_engine::digest::divergence(view, self.shard)).await
    }

    /// Makes every replica take a view at one log index, and returns the index.
    pub(crate) async fn prepare_digests(&self) -> Result<u64, FsError> {
        let answer = self.group.propose(ENTRY.clone()).await.map_err(|e| FsError::unavailable(e.to_string()))?;
        codec::decode(Format::Message, &answer).map_err(|error| FsError::bug(format!("the index of a digest: {error}")))
    }

    /// Hashes the next part of the view that was taken at `index`.
    pub(crate) async fn digest_step(&self, index: u64) -> Result<DigestProgress, FsError> {
        // Read first: the view is in the slot before its entry counts as applied.
        let applied = self.group.applied_index();
        let Some(held) = self.digests.lock().clone().filter(|held| held.index == index) else {
            return Ok(if applied < index { DigestProgress::Behind(applied) } else { DigestProgress::Missed });
        };
        let mut worker = held.worker.try_lock_owned().map_err(|_| FsError::unavailable("its disk is too slow"))?;
        let stepped = self.run_blocking(move || worker.step()).await;
        let stepped = stepped.map_err(|e| FsError::bug(e.to_string()))?;
        let stepped = stepped.inspect_err(|error| warn!(shard = %self.shard, %error, "the state cannot be read"));
        Ok(stepped.unwrap_or(DigestProgress::Unreadable))
    }
}

type Stepped = Result<Option<u64>, ReadError>;

/// A thread that holds the view, which borrows the store.
struct Worker {
    requests: Option<SyncSender<()>>,
    results: Receiver<Stepped>,
    thread: Option<JoinHandle<()>>,
    /// Kept for a request that is repeated because its answer was lost.
    digest: Option<u64>,
}

impl Worker {
    /// Returns once the view is taken.
    fn start(kv: Arc<AnyKv>, shard: ShardId) -> std::io::Result<Worker> {
        let ((requests, requested), (results_to, results)) = (sync_channel(1), sync_channel(1));
        let thread = std::thread::Builder::new().name("digest".into()).spawn(move || {
            let view = kv.view();
            let _ = results_to.send(Ok(None));
            serve(&view, shard, &requested, &results_to);
        })?;
        let _ = results.recv();
        Ok(Worker { requests: Some(requests), results, thread: Some(thread), digest: None })
    }

    fn step(&mut self) -> Result<DigestProgress, ReadError> {
        if self.digest.is_none() {
            let sent = self.requests.as_ref().and_then(|requests| requests.send(()).ok());
            let Some(stepped) = sent.and_then(|()| self.results.recv().ok()) else { return Ok(DigestProgress::Missed) };
            self.digest = stepped?;
        }
        Ok(self.digest.map_or(DigestProgress::Running, DigestProgress::Done))
    }
}

impl Drop for Worker {
    /// The thread is idle between steps and ends at once; it must not keep the store open.
    fn drop(&mut self) {
        self.requests = None;
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn serve(view: &impl View, shard: ShardId, requests: &Receiver<()>, results: &SyncSender<Stepped>) {
    let mut begun: Option<Digest> = None;
    while requests.recv_timeout(IDLE_MAX).is_ok() {
        let digest = begun.take().map_or_else(|| Digest::new(view, shard), Ok);
        let stepped = digest.and_then(|digest| begun.insert(digest).step(view, DIGEST_STEP_BYTES));
        let is_done = matches!(stepped, Ok(Some(_)));
        if results.send(stepped).is_err() || is_done {
            return;
        }
    }
}
