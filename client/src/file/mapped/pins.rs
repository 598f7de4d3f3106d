//! Has the leader keep the segments that are the bases of mapped pages.
//!
//! Invariant: a base is pinned before the kernel gets its page, or just after its own commit and
//! before this client returns the write lease.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use pando_metaclient::BootInstant;
use pando_types::limits::SEGMENTS_PER_REQUEST_MAX;
use pando_types::request::PinSegments;
use pando_types::{FsError, SegmentId};
use tokio::sync::Mutex;

use crate::file::Files;
use crate::file::open_file::OpenFile;
use crate::file::pinned::PinnedSegments;
use crate::file::state::FileState;

/// How often the pins follow the bases.
const UPDATE_INTERVAL: Duration = Duration::from_secs(5);
/// After this time a page fault keeps a copy instead.
const FAULT_WAIT_MAX: Duration = Duration::from_secs(1);

impl Files {
    /// Keeps the pins of a file up to date until it is closed.
    pub(in crate::file) fn start_pinning(self: &Arc<Self>, file: &Arc<OpenFile>) {
        file.pinned.get_or_init(|| {
            *file.stores_checked.lock() = Some(BootInstant::now());
            let holder = self.last_handle.fetch_add(1, Ordering::Relaxed) + 1;
            let pinned = Arc::new(Mutex::new(PinnedSegments::new(file.inode, holder)));
            let work = follow_bases(Arc::downgrade(self), Arc::downgrade(file), pinned.clone());
            self.workers.spawn("segment-pins", work);
            pinned
        });
    }

    /// Returns whether these new bases will last.
    pub(super) async fn pin_for_fault(&self, file: &OpenFile, segments: BTreeSet<SegmentId>) -> bool {
        if segments.is_empty() || !self.metadata.has_write_leases() {
            return true;
        }
        let pinned = file.pinned.get().expect("pinning starts with the first page");
        let pin = async { self.pin(&mut *pinned.lock().await, &segments).await };
        let wait = if self.metadata.is_confirmed(file.inode) { FAULT_WAIT_MAX } else { Duration::ZERO };
        matches!(tokio::time::timeout(wait, pin).await, Ok(Ok(true)))
    }

    /// Pins all bases of a file, and releases the other segments.
    pub(in crate::file) async fn update_pins(&self, file: &OpenFile) {
        let Some(pinned) = file.pinned.get().filter(|_| self.metadata.has_write_leases()) else { return };
        let mut pinned = pinned.lock().await;
        if file.has_lost_pins.swap(false, Ordering::AcqRel) {
            pinned.doubt_all();
        }
        let needed = file.query(FileState::base_segments);
        match self.pin(&mut pinned, &needed).await {
            Ok(_) => self.unpin(&mut pinned, &needed).await,
            Err(error) => tracing::debug!(inode = %file.inode, %error, "cannot pin the segments of a mapping yet"),
        }
    }

    /// A repack needs no lease, and may take a committed segment out of its file at any time.
    pub(in crate::file) fn pin_committed(self: &Arc<Self>, file: &OpenFile) {
        if file.pinned.get().is_some()
            && let Some(file) = self.table.find(file.inode)
        {
            let files = self.clone();
            self.workers.spawn("segment-pins", async move { files.update_pins(&file).await });
        }
    }

    /// Tells a new leader of a file's pins, which waits for that as for claims.
    pub(in crate::file) fn restore_pins(self: &Arc<Self>, file: Arc<OpenFile>) {
        if file.pinned.get().is_some() {
            file.has_lost_pins.store(true, Ordering::Release);
            let files = self.clone();
            let running = self.running_claims.subscribe();
            self.workers.spawn("segment-pins", async move {
                files.update_pins(&file).await;
                drop(running);
                files.check_late_stores(&file).await;
            });
        }
    }

    /// Returns false if a segment may be deleted all the same.
    async fn pin(&self, pinned: &mut PinnedSegments, needed: &BTreeSet<SegmentId>) -> Result<bool, FsError> {
        let now = Instant::now();
        let mut are_safe = true;
        for batch in pinned.due(needed, now).chunks(SEGMENTS_PER_REQUEST_MAX) {
            let safe = self.metadata.pin(pinned.request(batch)).await?;
            pinned.confirm(&safe, now);
            are_safe &= safe.len() == batch.len();
        }
        Ok(are_safe)
    }

    async fn unpin(&self, pinned: &mut PinnedSegments, needed: &BTreeSet<SegmentId>) {
        for batch in pinned.take_unneeded(needed).chunks(SEGMENTS_PER_REQUEST_MAX) {
            // A pin also ends by itself.
            self.metadata.pin(PinSegments { is_release: true, ..pinned.request(batch) }).await.ok();
        }
    }
}

async fn follow_bases(files: Weak<Files>, file: Weak<OpenFile>, pinned: Arc<Mutex<PinnedSegments>>) {
    loop {
        tokio::time::sleep(UPDATE_INTERVAL).await;
        let Some(files) = files.upgrade() else { return };
        let Some(file) = file.upgrade() else {
            return files.unpin(&mut *pinned.lock().await, &BTreeSet::new()).await;
        };
        files.update_pins(&file).await;
        files.check_late_stores(&file).await;
    }
}
