//! The files that lack bytes which a write has accepted, and the calls that fail because of that.
//!
//! Not here: dropping the bytes (`state.rs`), and failures after which the bytes are still in
//! memory (`open_file.rs`).
//!
//! Invariant: reporting a loss does not end it. It ends when each lost range has been truncated or
//! written again, when the file is gone, or when its user accepts it.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::{Attr, Errno, FsError, InodeId, SegmentId, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::file::Files;
use crate::file::handle::{FileHandle, HandleId};
use crate::range_set::RangeSet;

/// The limit of remembered files, at about 400 bytes each. Beyond it the oldest half is forgotten.
const FILES_MAX: usize = 64 << 10;
/// A file with more lost ranges than this counts as lost from the first of them to the last.
const RANGES_MAX: usize = 64;

/// The bytes that one file lacks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Loss {
    pub(super) ranges: RangeSet,
    pub(super) error: FsError,
    /// When bytes were last dropped.
    #[serde(skip, default = "Instant::now")]
    pub(super) time: Instant,
    pub(super) committed: CommittedState,
    /// The directory that has the file's name, if it is known.
    pub(crate) directory: Option<InodeId>,
    /// `close` had returned before the commit, so that only the directory can report the loss.
    pub(crate) is_after_close: bool,
}

/// A file after this client's last commit. A difference shows that another client has written it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct CommittedState {
    version: u64,
    mtime: Timestamp,
    size: u64,
}

impl CommittedState {
    pub(super) fn of(attr: &Attr) -> CommittedState {
        CommittedState { version: attr.version, mtime: attr.mtime, size: attr.size }
    }

    /// Repacking changes only the version, and `touch` only the time.
    fn is_rewritten(self, attr: &Attr) -> bool {
        attr.version != self.version && attr.mtime != self.mtime
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct FileLoss {
    inode: InodeId,
    loss: Loss,
    /// A handle that was opened after this one has not written the lost bytes.
    last_handle: HandleId,
}

impl Saved for FileLoss {
    const KIND: StateKind = StateKind::Loss;
}

type LossTable = HashMap<InodeId, (FileLoss, StateRecord)>;

/// The losses of all files of a client, open or closed.
#[derive(Default)]
pub(crate) struct Losses {
    files: Mutex<LossTable>,
    /// The length of `files`, so that calls take no lock while nothing is lost.
    count: AtomicUsize,
    state: MountState,
    /// The id of the client's newest handle.
    last_handle: Arc<AtomicU64>,
}

impl Losses {
    pub(super) fn new(state: MountState, last_handle: Arc<AtomicU64>) -> Losses {
        Losses { state, last_handle, ..Losses::default() }
    }

    /// Takes the losses of a predecessor.
    pub(super) fn inherit(&self) -> Result<(), FsError> {
        let mut files = self.files.lock();
        for (file, record) in self.state.inherit::<FileLoss>()? {
            files.insert(file.inode, (file, record));
        }
        self.count.store(files.len(), Ordering::Release);
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Adds to the loss of a file.
    pub(super) fn record(&self, inode: InodeId, mut loss: Loss) {
        let mut files = self.files.lock();
        let mut record = StateRecord::default();
        if let Some((FileLoss { loss: earlier, .. }, earlier_record)) = files.remove(&inode) {
            record = earlier_record;
            for (from, to) in earlier.ranges.iter() {
                loss.ranges.insert(from, to);
            }
            loss.is_after_close |= earlier.is_after_close;
        }
        if !loss.ranges.is_empty() {
            if files.len() >= FILES_MAX {
                forget_older_half(&mut files);
            }
            limit_ranges(&mut loss.ranges);
            let file = FileLoss { inode, loss, last_handle: HandleId(self.last_handle.load(Ordering::Relaxed)) };
            self.state.save(&mut record, || file.clone());
            files.insert(inode, (file, record));
        }
        self.count.store(files.len(), Ordering::Release);
    }

    /// Records that `[from, to)` of a file was written again or truncated.
    pub(crate) fn replace_range(&self, inode: InodeId, from: u64, to: u64) {
        self.update(inode, |loss| {
            loss.ranges.remove(from, to);
            limit_ranges(&mut loss.ranges);
        });
    }

    /// Records the result of this client's commit.
    pub(super) fn note_commit(&self, attr: &Attr) {
        self.update(attr.inode, |loss| loss.committed = CommittedState::of(attr));
    }

    /// Records in which directory a file was found, since another client may have moved it.
    pub(crate) fn note_found(&self, attr: &Attr, directory: InodeId) {
        if attr.nlink == 1 {
            self.update(attr.inode, |loss| loss.directory = Some(directory));
        }
    }

    pub(super) fn forget(&self, inode: InodeId) {
        self.replace_range(inode, 0, u64::MAX);
    }

    fn update(&self, inode: InodeId, change: impl FnOnce(&mut Loss)) {
        if self.is_empty() {
            return;
        }
        let mut files = self.files.lock();
        let Some((file, record)) = files.get_mut(&inode) else { return };
        change(&mut file.loss);
        if file.loss.ranges.is_empty() {
            files.remove(&inode);
            self.count.store(files.len(), Ordering::Release);
        } else {
            self.state.save(record, || file.clone());
        }
    }

    fn find(&self, inode: InodeId) -> Option<Loss> {
        if self.is_empty() {
            return None;
        }
        self.files.lock().get(&inode).map(|(file, _)| file.loss.clone())
    }

    /// The files whose loss `is_wanted` selects, each with its directory.
    pub(crate) fn select(&self, is_wanted: impl Fn(&Loss) -> bool) -> Vec<(InodeId, Option<InodeId>)> {
        if self.is_empty() {
            return Vec::new();
        }
        let files = self.files.lock();
        let wanted = files.values().filter(|(file, _)| is_wanted(&file.loss));
        wanted.map(|(file, _)| (file.inode, file.loss.directory)).collect()
    }

    /// Fails if bytes are lost that were written while this handle was open.
    pub(super) fn check_writer(&self, handle: &FileHandle) -> Result<(), FsError> {
        if self.is_empty() {
            return Ok(());
        }
        match self.files.lock().get(&handle.file.inode) {
            Some((file, _)) if handle.id <= file.last_handle => Err(file.loss.error.clone()),
            _ => Ok(()),
        }
    }
}

fn limit_ranges(ranges: &mut RangeSet) {
    if ranges.len() > RANGES_MAX
        && let (Some(first), Some((_, end))) = (ranges.first(), ranges.iter().last())
    {
        ranges.insert(first, end);
    }
}

fn forget_older_half(files: &mut LossTable) {
    let mut times: Vec<Instant> = files.values().map(|(file, _)| file.loss.time).collect();
    let middle = *times.select_nth_unstable(files.len() / 2).1;
    files.retain(|_, (file, _)| file.loss.time > middle);
    tracing::error!("over {FILES_MAX} files have lost bytes; the older half of them can be renamed again");
}

/// The error of a file whose bytes were dropped for another reason than a quota.
pub(super) fn lost_bytes() -> FsError {
    FsError::unavailable("bytes written to this file were lost; truncate it and write them again")
}

impl Files {
    /// The error of a file that still lacks bytes. Asks the servers only if this client has lost
    /// some of the file, because another client may have written or removed it since.
    pub(crate) async fn loss_of(&self, inode: InodeId) -> Result<Option<FsError>, FsError> {
        if self.losses.find(inode).is_none() {
            return Ok(None);
        }
        // A running commit of this client would look like that of another.
        let file = self.table.find(inode);
        if file.as_ref().is_some_and(|file| file.with(|state| state.is_abandoned())) {
            return Ok(Some(lost_bytes()));
        }
        let _commit_lock = match &file {
            Some(file) => Some(file.committing.lock().await),
            None => None,
        };
        let Some(loss) = self.losses.find(inode) else { return Ok(None) };
        match self.is_superseded(inode, &loss).await {
            Ok(false) => return Ok(Some(loss.error)),
            Ok(true) => {}
            Err(error) if matches!(error.errno, Errno::ENOENT | Errno::ESTALE) => {}
            Err(error) => return Err(error),
        }
        // The handles that wrote the bytes go on failing.
        if !self.table.is_open(inode) {
            self.losses.forget(inode);
        }
        Ok(None)
    }

    /// Fails if a file lacks bytes, so that no call publishes it or reports it as durable.
    pub(crate) async fn refuse_lost(&self, inode: InodeId) -> Result<(), FsError> {
        let Some(error) = self.loss_of(inode).await? else { return Ok(()) };
        let file = self.metadata.path(inode);
        tracing::warn!(file, "a call fails because this file has lost bytes; write it again or remove it");
        Err(error)
    }

    /// Whether the file has no name, or another client has written or truncated the lost ranges.
    async fn is_superseded(&self, inode: InodeId, loss: &Loss) -> Result<bool, FsError> {
        let first = loss.ranges.first().unwrap_or(0);
        let mut page = self.metadata.content(inode, first).await?;
        if page.attr.nlink == 0 {
            return Ok(true);
        }
        if !loss.committed.is_rewritten(&page.attr) {
            return Ok(false);
        }
        let mut missing = loss.ranges.clone();
        let size = page.attr.size;
        // If neither holds, the other client may have written only its own part of a shared file.
        if size < loss.committed.size || size > first {
            missing.remove(size, u64::MAX);
        }
        missing.remove(0, page.inline.len() as u64);
        loop {
            for extent in &page.extents {
                missing.remove(extent.offset, extent.end());
            }
            match (page.extents.last(), missing.first()) {
                (Some(last), Some(next)) if page.more && next >= last.end() => {
                    page = self.metadata.content(inode, next).await?;
                }
                _ => return Ok(missing.is_empty()),
            }
        }
    }

    /// Records the losses of the files whose segments the staging disk has lost.
    pub(super) async fn record_staging_losses(&self) {
        let Some(staging) = &self.segments.staging else { return };
        for (segment, inodes) in staging.take_lost() {
            for inode in inodes {
                if let Err(error) = self.record_lost_segment(inode, segment).await {
                    tracing::warn!(%inode, %error, "cannot find out whether a file needs a lost segment");
                    if !matches!(error.errno, Errno::ENOENT | Errno::ESTALE) {
                        staging.note_lost(segment, vec![inode]);
                    }
                }
            }
        }
    }

    async fn record_lost_segment(&self, inode: InodeId, segment: SegmentId) -> Result<(), FsError> {
        // The open file comes first, because a commit moves its ranges from there to the servers.
        let uncommitted = self.table.with(inode, |file| file.with(|state| state.ranges_in(segment)));
        let mut ranges = uncommitted.unwrap_or_default();
        let mut page = self.metadata.content(inode, 0).await?;
        loop {
            for extent in page.extents.iter().filter(|extent| extent.segment == segment) {
                ranges.insert(extent.offset, extent.end());
            }
            match page.extents.last() {
                Some(last) if page.more => page = self.metadata.content(inode, last.end()).await?,
                _ => break,
            }
        }
        if !ranges.is_empty() {
            let loss = Loss {
                ranges,
                error: lost_bytes(),
                time: Instant::now(),
                committed: CommittedState::of(&page.attr),
                directory: self.metadata.directory(inode),
                is_after_close: false,
            };
            self.losses.record(inode, loss);
        }
        Ok(())
    }

    /// See [`crate::Client::record_loss`].
    pub(crate) fn record_unwritten(&self, inode: InodeId, range: Range<u64>, error: Option<&FsError>) {
        let error = error.filter(|error| matches!(error.errno, Errno::EDQUOT | Errno::ENOSPC));
        let error = error.cloned().unwrap_or_else(lost_bytes);
        let mut ranges = RangeSet::default();
        ranges.insert(range.start, range.end);
        self.table.with(inode, |file| file.with(|state| state.record_ranges(ranges, error)));
        // The kernel still shows the bytes in its pages.
        self.kernel_versions.remove(&inode);
    }

    /// See [`crate::Client::accept_loss`].
    pub(crate) fn accept_loss(&self, inode: InodeId) -> Result<(), FsError> {
        self.losses.find(inode).ok_or(Errno::ENODATA)?;
        tracing::warn!(file = self.metadata.path(inode), "a user has accepted this file without its lost bytes");
        self.losses.forget(inode);
        Ok(())
    }

    /// Records the directory into which a file was renamed.
    pub(crate) fn note_directory(&self, inode: InodeId, directory: InodeId) {
        self.table.with(inode, |file| file.with(|state| state.directory = Some(directory)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::testing::attr;

    fn loss(ranges: impl IntoIterator<Item = (u64, u64)>) -> Loss {
        let mut set = RangeSet::default();
        ranges.into_iter().for_each(|(from, to)| set.insert(from, to));
        let committed = CommittedState::of(&attr(InodeId(1)));
        Loss {
            ranges: set,
            error: lost_bytes(),
            time: Instant::now(),
            committed,
            directory: None,
            is_after_close: false,
        }
    }

    #[test]
    fn loss_ends_when_all_its_ranges_are_replaced() {
        let losses = Losses::default();
        losses.record(InodeId(1), loss([]));
        assert!(losses.is_empty());
        losses.record(InodeId(1), loss([(10, 20)]));
        losses.record(InodeId(1), loss([(30, 40)]));
        losses.replace_range(InodeId(2), 0, 100);
        losses.replace_range(InodeId(1), 15, 100);
        assert_eq!(losses.find(InodeId(1)).unwrap().ranges.iter().collect::<Vec<_>>(), [(10, 15)]);
        losses.replace_range(InodeId(1), 0, 15);
        assert!(losses.is_empty());
    }

    #[test]
    fn files_and_ranges_are_bounded_and_the_newest_loss_stays() {
        let losses = Losses::default();
        losses.record(InodeId(0), loss((0..=RANGES_MAX as u64).map(|n| (2 * n, 2 * n + 1))));
        assert_eq!(losses.find(InodeId(0)).unwrap().ranges.len(), 1);
        let newest = InodeId(FILES_MAX as u64);
        (1..=newest.0).for_each(|inode| losses.record(InodeId(inode), loss([(0, 1)])));
        assert!(losses.select(|_| true).len() <= FILES_MAX / 2 + 1);
        assert!(losses.find(newest).is_some());
    }
}
