//! The staging disk: segments that wait on a local disk for their upload.
//!
//! A *staged* segment is committed before its upload, so that `close` and `fsync` need not wait for
//! the store. A *spilled* segment is only here to free memory, and is committed after its upload.
//!
//! Not here: which blocks are staged or spilled (`file/write/upload.rs`), opening the folder
//! (`staging/folder.rs`), the servers' records (`staging/registration.rs`), and second copies in a
//! cache group (`staging/copies.rs`).
//!
//! Invariants:
//! - A session is registered with the servers from before its first staged segment is committed
//!   until its last one is uploaded.
//! - Segments that an earlier process has staged are uploaded by this one.
//! - The size limit holds. If the disk is full or fails, segments go directly to the store.

mod copies;
mod count;
mod folder;
mod index;
mod registration;
mod saved;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use pando_metrics::Page;
use pando_segments::{SegmentError, Store};
use pando_tasks::{Worker, WorkerGroup, WorkerKind};
use pando_types::limits::{SEGMENT_BYTES_MAX, STORE_REQUESTS_MAX};
use pando_types::{FsError, InodeId, SegmentId, SessionId, ShardId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

pub use self::folder::Staging;
pub(crate) use self::folder::StagingDisk;
use self::index::{CopyState, DiskIndex, DiskSegment, SecondCopy};
use crate::memory::budget::{Budget, MemoryGrant, Purpose};
use crate::segments::metadata::SegmentMetadata;
use crate::segments::traffic::{Traffic, count};
use crate::segments::transfers::{NEAR_UPLOADS, TransferWindow};

const LOG_TARGET: &str = "pando_client::file::segments::staging";
/// The budget divided by this is reserved for segments that are copied from the disk to the store.
const COPY_SHARE: u64 = 8;
/// The most copies for which memory is reserved. Further ones use free memory.
const RESERVED_COPIES_MAX: u64 = 8;
/// A session is unregistered only after this long without new segments, because each change costs a
/// log entry. While segments are staged, the registration is also verified at this interval.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// When a mount ends, it waits for uploads until none has finished for this long.
const FLUSH_STALL_MAX: Duration = Duration::from_secs(20);
/// How often an ending mount checks the progress of uploads.
const FLUSH_INTERVAL: Duration = Duration::from_millis(20);

/// A staging disk in use, with its background uploads.
pub(crate) struct StagingArea {
    disk: StagingDisk,
    store: Store,
    traffic: Arc<Traffic>,
    metadata: Arc<dyn SegmentMetadata>,
    index: Mutex<DiskIndex>,
    /// The sessions that the servers know to have segments on this disk.
    registered: tokio::sync::Mutex<HashSet<SessionId>>,
    added: Notify,
    window: Arc<TransferWindow>,
    budget: Arc<Budget>,
    /// One permit for each segment that `memory` holds.
    copies: Semaphore,
    /// Memory for copies, reserved at the start. Copies free memory, so they must not wait for it.
    memory: Option<MemoryGrant>,
    second_copies: CopyState,
    workers: WorkerGroup,
}

/// The memory of one copy.
struct CopyMemory<'a> {
    _reserved: Option<SemaphorePermit<'a>>,
    _free: Option<MemoryGrant>,
}

impl StagingArea {
    /// Needs a tokio runtime for the background tasks. They end when the result is dropped.
    pub(crate) fn start(
        mut disk: StagingDisk,
        store: Store,
        traffic: Arc<Traffic>,
        metadata: Arc<dyn SegmentMetadata>,
        budget: &Arc<Budget>,
    ) -> Arc<StagingArea> {
        let segment = SEGMENT_BYTES_MAX as u64;
        let copies = (budget.limit_for(Purpose::Buffer) / COPY_SHARE / segment).clamp(1, RESERVED_COPIES_MAX);
        let missing = disk.missing.unwrap_or(0);
        let files = std::mem::take(&mut disk.inherited);
        let mut index = DiskIndex { files, missing, missing_total: missing, ..DiskIndex::default() };
        for (id, bytes, age) in disk.left.iter().copied() {
            let since = Instant::now().checked_sub(age).unwrap_or_else(Instant::now);
            index.insert(id, DiskSegment { bytes, since, is_staged: true, is_complete: true, copy: SecondCopy::None });
        }
        let area = Arc::new(StagingArea {
            window: TransferWindow::for_store(&store, budget.limit() / 2, NEAR_UPLOADS),
            budget: budget.clone(),
            second_copies: CopyState::new(&disk),
            workers: metadata.supervisor().group(),
            disk,
            store,
            traffic,
            metadata,
            index: Mutex::new(index),
            registered: tokio::sync::Mutex::default(),
            added: Notify::new(),
            copies: Semaphore::new(copies as usize),
            memory: budget.try_take(Purpose::Buffer, copies * segment),
        });
        area.workers.start(WorkerKind::StagedUploads, |worker| store_staged(worker, Arc::downgrade(&area)));
        area.start_registration();
        area
    }

    /// Stages a segment and uploads it in the background. Returns false if it cannot be staged.
    pub(crate) async fn stage(&self, id: SegmentId, object: Vec<Bytes>, files: Vec<InodeId>) -> bool {
        if self.metadata.staging_outage().now_or_never().is_some() || !self.prepare_group(id.session) {
            return false;
        }
        // The last worker has named all segments of a session that goes on.
        self.lock().sessions_in_doubt.remove(&id.session);
        let registration = async {
            tokio::select! {
                registered = self.register(id.session) => registered,
                () = self.metadata.staging_outage() => Err(FsError::shard_down(ShardId(0))),
            }
        };
        // The steps run concurrently: each only has to come before the commit.
        let written = self.write(id, object.clone(), true, SecondCopy::None);
        let (written, registered, is_copied) = futures::join!(written, registration, self.send_copy(id, &object));
        if let (true, Err(error)) = (written, &registered) {
            tracing::warn!(target: LOG_TARGET, %error, "cannot register the staging disk with the servers; uploading directly");
        }
        let is_staged = written && registered.is_ok() && is_copied;
        if is_staged {
            self.complete(id, files).await;
            self.added.notify_one();
        } else {
            self.delete(id).await;
        }
        is_staged
    }

    /// Spills a segment. It must not be committed before [`StagingArea::finish`]. Returns false if
    /// it cannot be spilled.
    pub(crate) async fn spill(&self, id: SegmentId, object: Vec<Bytes>) -> bool {
        self.write(id, object, false, SecondCopy::None).await
    }

    /// Takes over a segment that the last worker has spilled. Returns false if it is not here.
    pub(crate) fn keep_spilled(&self, id: SegmentId) -> bool {
        let Some(&(_, bytes, _)) = self.disk.left_spilled.iter().find(|(left, ..)| *left == id) else { return false };
        let segment =
            DiskSegment { bytes, since: Instant::now(), is_staged: false, is_complete: false, copy: SecondCopy::None };
        self.lock().insert(id, segment);
        true
    }

    /// Deletes the last worker's spilled segments that no file needs.
    pub(crate) async fn delete_left_spilled(&self) {
        for (id, ..) in &self.disk.left_spilled {
            if !self.lock().segments.contains_key(id) {
                // The next start deletes what is left.
                self.disk.store(false).delete(*id).await.ok();
            }
        }
    }

    async fn write(&self, id: SegmentId, object: Vec<Bytes>, is_staged: bool, copy: SecondCopy) -> bool {
        // The local store would wait for its folder to return.
        if self.is_folder_gone() {
            return false;
        }
        let bytes = object.iter().map(|part| part.len() as u64).sum();
        {
            let mut index = self.lock();
            if index.bytes + bytes > self.disk.bytes_max || index.segments.contains_key(&id) || self.must_spare_memory()
            {
                return false;
            }
            index.insert(id, DiskSegment { bytes, since: Instant::now(), is_staged, is_complete: false, copy });
        }
        let written = self.disk.store(is_staged).put(id, object).await;
        if let Err(error) = &written {
            tracing::warn!(target: LOG_TARGET, %error, "cannot write to the staging disk; uploading directly");
            self.delete(id).await;
        }
        written.is_ok()
    }

    async fn complete(&self, id: SegmentId, files: Vec<InodeId>) {
        self.lock().complete(id, |bytes| (!files.is_empty()).then(|| self.disk.saved.save_segment(id, bytes, files)));
        self.save_count().await;
    }

    fn save_count(&self) -> impl Future<Output = ()> {
        let index = self.lock();
        self.disk.count.save(index.completed + index.missing)
    }

    /// The memory that is reserved for copies.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory.as_ref().map_or(0, MemoryGrant::bytes)
    }

    /// The size of all segments on the disk.
    pub(crate) fn bytes(&self) -> u64 {
        self.lock().bytes
    }

    pub(crate) fn add_metrics(&self, page: &mut Page) {
        let index = self.lock();
        let oldest = index.staged().map(|(_, segment)| segment.since).min();
        let missing = index.missing_total;
        drop(index);
        let age = oldest.map_or(Duration::ZERO, |since| since.elapsed());
        page.seconds("staging_oldest_seconds", "Age of the oldest staged bytes that wait for upload", age);
        page.number("staging_lost_segments_total", "Staged segments that were found missing or damaged", missing);
    }

    /// The folder of staged segments.
    pub(crate) fn folder(&self) -> &Path {
        &self.disk.folder
    }

    /// Whether there is room for another segment.
    pub(crate) fn has_room(&self) -> bool {
        self.lock().bytes + SEGMENT_BYTES_MAX as u64 <= self.disk.bytes_max && !self.must_spare_memory()
    }

    /// The local store that holds the segment, if it is on this disk.
    pub(crate) fn find(&self, id: SegmentId) -> Option<&Store> {
        let segment = *self.lock().segments.get(&id)?;
        if self.is_lost_here(segment.copy) { None } else { Some(self.disk.store(segment.is_staged)) }
    }

    /// Whether the segment waits for its upload, or is being uploaded.
    pub(crate) fn may_upload(&self, id: SegmentId) -> bool {
        let index = self.lock();
        index.segments.contains_key(&id) || index.uploading.contains(&id)
    }

    /// Records that a lost segment had bytes of these files.
    pub(crate) fn note_lost(&self, id: SegmentId, files: Vec<InodeId>) {
        let mut index = self.lock();
        index.lost.entry(id).or_default().extend(files);
        index.sessions_with_losses.insert(id.session);
    }

    /// Takes the segments that were lost since the last call, with their files.
    pub(crate) fn take_lost(&self) -> BTreeMap<SegmentId, Vec<InodeId>> {
        std::mem::take(&mut self.lock().lost)
    }

    /// Uploads a segment and deletes it from the disk.
    pub(crate) async fn finish(&self, id: SegmentId) -> Result<(), SegmentError> {
        let Some(bytes) = self.lock().segments.get(&id).map(|segment| segment.bytes) else { return Ok(()) };
        let permit = self.window.acquire(bytes).await;
        let _memory = self.copy_memory(bytes).await;
        // The segment may have been deleted during the wait.
        let segment = self.lock().segments.get(&id).copied();
        if let Some(segment) = segment {
            self.disk.store(segment.is_staged).copy_to(id, &self.store).await?;
            permit.finish();
            count(&self.traffic.stored, segment.bytes as usize);
            self.delete(id).await;
        }
        Ok(())
    }

    /// Reserved memory if some is unused, or else free memory, or else waits for reserved memory.
    async fn copy_memory(&self, bytes: u64) -> CopyMemory<'_> {
        if let Ok(permit) = self.copies.try_acquire() {
            return CopyMemory { _reserved: Some(permit), _free: None };
        }
        match self.budget.try_take(Purpose::Buffer, bytes) {
            Some(grant) => CopyMemory { _reserved: None, _free: Some(grant) },
            None => CopyMemory { _reserved: self.copies.acquire().await.ok(), _free: None },
        }
    }

    /// Deletes a segment from the disk.
    pub(crate) async fn delete(&self, id: SegmentId) {
        let Some(segment) = self.lock().remove(id) else { return };
        self.release_copy(id, segment.copy);
        self.save_count().await;
        if let Err(error) = self.disk.store(segment.is_staged).delete(id).await {
            tracing::debug!(target: LOG_TARGET, %error, "a segment is left on the staging disk until the next start");
        }
    }

    /// Waits for the uploads of staged segments while they make progress. Returns the bytes that
    /// are left.
    pub(crate) async fn flush(&self) -> u64 {
        self.stop_keeping_copies();
        let (mut left, mut since) = (u64::MAX, Instant::now());
        loop {
            let now = self.lock().staged().map(|(_, segment)| segment.bytes).sum();
            if now < left {
                (left, since) = (now, Instant::now());
            }
            if left == 0 || since.elapsed() > pando_metaclient::time_scale::scaled(FLUSH_STALL_MAX) {
                self.unregister_stored().await;
                return left;
            }
            tokio::time::sleep(FLUSH_INTERVAL).await;
        }
    }

    /// Uploads staged segments, including those that are staged meanwhile. Fails if an upload must
    /// be retried.
    async fn store_all(&self, worker: &Worker) -> Result<(), SegmentError> {
        self.lock().uploading.clear();
        let mut queue = VecDeque::new();
        let mut running = FuturesUnordered::new();
        let mut stored = Ok(());
        loop {
            if queue.is_empty() && stored.is_ok() {
                let index = self.lock();
                let complete = index.staged().filter(|(_, segment)| segment.is_complete).map(|(id, _)| id);
                queue.extend(complete.filter(|id| !index.uploading.contains(id)));
            }
            while running.len() < STORE_REQUESTS_MAX
                && let Some(id) = queue.pop_front()
            {
                self.lock().uploading.insert(id);
                running.push(async move { (id, self.upload_either_copy(id).await) });
            }
            tokio::select! {
                ended = running.next() => {
                    let Some((id, result)) = ended else { return stored };
                    self.lock().uploading.remove(&id);
                    stored = stored.and(self.note_upload(id, result));
                    if stored.is_ok() {
                        worker.note_progress();
                    }
                }
                () = self.added.notified() => {}
            }
        }
    }

    /// Fails if the upload must be retried.
    fn note_upload(&self, id: SegmentId, result: Result<(), SegmentError>) -> Result<(), SegmentError> {
        match result {
            Ok(()) => Ok(()),
            Err(error @ (SegmentError::Corrupt { .. } | SegmentError::Missing { .. })) => {
                // The file stays on the disk, so that an operator can try to recover data from it.
                tracing::error!(target: LOG_TARGET, %error, "staged bytes are lost; the file ranges that need them cannot be read");
                let files = self.lock().files.remove(&id).map(|files| files.inodes).unwrap_or_default();
                self.note_lost(id, files);
                let mut index = self.lock();
                if index.remove(id).is_some() {
                    index.missing += 1;
                    index.missing_total += 1;
                }
                Ok(())
            }
            Err(error) => {
                tracing::warn!(target: LOG_TARGET, %error, "staged bytes cannot be stored yet");
                Err(error)
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, DiskIndex> {
        self.index.lock()
    }
}

async fn store_staged(worker: Worker, area: Weak<StagingArea>) {
    while let Some(staging) = area.upgrade() {
        if worker.round(staging.store_all(&worker)).await.is_none() {
            drop(staging);
            worker.back_off().await;
        } else if let Some(Err(_quiet)) = worker.wait(tokio::time::timeout(QUIET_TIME, staging.added.notified())).await
        {
            worker.infallible_round(staging.unregister_stored()).await;
        }
    }
}
