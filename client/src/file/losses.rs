//! The data that this client has dropped: for its writers' errors, and until the shards know of it.
//!
//! Not here: dropping the data (`state/lost.rs`), and telling the shards (`damage.rs`).
//! Invariant: an error that reports a loss does not end it. It ends when each lost range has been
//! truncated or written again, when the file is gone, or when its user accepts it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::damage::LOST_RANGES_MAX;
use pando_types::{Attr, FsError, InodeId, RangeSet, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::file::handle::HandleId;

/// The limit of remembered files, at about 400 bytes each. Beyond it half are forgotten.
const FILES_MAX: usize = 64 << 10;

/// The bytes that one file lacks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Loss {
    pub(super) ranges: RangeSet,
    pub(super) error: FsError,
    /// Only release 0.3.0 reads this.
    pub(super) padding: (u64, Timestamp, u64),
    /// The directory that has the file's name, if it is known.
    pub(crate) directory: Option<InodeId>,
    /// `close` had returned before the commit, so that only the directory can report the loss.
    pub(crate) is_after_close: bool,
    /// Older changes are uncommitted. The shard would take their commit for a repair.
    #[serde(skip)]
    pub(super) precedes_commit: bool,
}

impl Loss {
    pub(super) fn new(ranges: RangeSet, directory: Option<InodeId>) -> Loss {
        let padding = Default::default();
        Loss { ranges, error: lost_bytes(), padding, directory, is_after_close: false, precedes_commit: false }
    }
}

pub(crate) enum LossEvent {
    Dropped(Loss),
    /// The range was written again or truncated.
    Replaced(Range<u64>),
    Committed {
        is_clean: bool,
    },
    /// A user takes the file as it is.
    Accepted,
    /// The shard has taken this report.
    Reported(LossReport),
}

/// What a file's shard has yet to learn, in the order of the fields.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct LossReport {
    pub(super) is_accepted: bool,
    pub(super) ranges: RangeSet,
    /// Counts the reasons to report, so that one which arises during a report is kept.
    revision: u64,
}

impl LossReport {
    fn is_empty(&self) -> bool {
        !self.is_accepted && self.ranges.is_empty()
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

/// Keeps a successor from reporting a loss that another client may have repaired since.
#[derive(Serialize, Deserialize)]
struct ReportedLoss(InodeId);

impl Saved for ReportedLoss {
    const KIND: StateKind = StateKind::ReportedLoss;
}

struct LossEntry {
    file: FileLoss,
    unreported: LossReport,
    record: StateRecord,
    reported_record: StateRecord,
}

impl LossEntry {
    fn new(file: FileLoss, record: StateRecord) -> LossEntry {
        let unreported = LossReport { ranges: file.loss.ranges.clone(), ..LossReport::default() };
        LossEntry { file, unreported, record, reported_record: StateRecord::default() }
    }

    fn apply(&mut self, event: LossEvent, revision: u64) {
        let loss = &mut self.file.loss;
        match event {
            LossEvent::Dropped(mut new) => {
                self.unreported.ranges.merge(&new.ranges);
                self.unreported.revision = revision;
                new.ranges.merge(&loss.ranges);
                new.is_after_close |= loss.is_after_close;
                *loss = new;
            }
            LossEvent::Replaced(range) => {
                loss.ranges.remove(range.start, range.end);
                self.unreported.ranges.remove(range.start, range.end);
            }
            LossEvent::Committed { is_clean } if loss.precedes_commit => {
                loss.precedes_commit = !is_clean;
                self.unreported.ranges = loss.ranges.clone();
                self.unreported.revision = revision;
            }
            LossEvent::Accepted => {
                loss.ranges = RangeSet::default();
                self.unreported = LossReport { is_accepted: true, ranges: RangeSet::default(), revision };
            }
            LossEvent::Reported(report) if report.revision == self.unreported.revision => {
                self.unreported = LossReport { revision: report.revision, ..LossReport::default() };
            }
            LossEvent::Committed { .. } | LossEvent::Reported(_) => {}
        }
        loss.ranges.coarsen(LOST_RANGES_MAX);
        self.unreported.ranges.coarsen(LOST_RANGES_MAX);
    }
}

/// The losses of all files of a client, open or closed.
#[derive(Default)]
pub(crate) struct Losses {
    files: Mutex<BTreeMap<InodeId, LossEntry>>,
    /// The length of `files`, so that calls take no lock while nothing is lost.
    count: AtomicUsize,
    added: Notify,
    revisions: AtomicU64,
    /// Held during a report, which no other change of the file may overtake.
    reporting: Mutex<BTreeMap<InodeId, Weak<tokio::sync::Mutex<()>>>>,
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
        for (file, record) in
            self.state.inherit::<FileLoss>()?.into_iter().filter(|(file, _)| !file.loss.ranges.is_empty())
        {
            files.insert(file.inode, LossEntry::new(file, record));
        }
        for (ReportedLoss(inode), record) in self.state.inherit()? {
            if let Some(entry) = files.get_mut(&inode) {
                entry.unreported = LossReport::default();
                entry.reported_record = record;
            }
        }
        self.publish_count(files.len());
        Ok(())
    }

    fn publish_count(&self, count: usize) {
        if self.count.swap(count, Ordering::AcqRel) == 0 {
            self.added.notify_one();
        }
    }

    pub(super) async fn wait_for_entry(&self) {
        while self.is_empty() {
            self.added.notified().await;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    pub(crate) fn apply(&self, inode: InodeId, event: LossEvent) {
        if self.is_empty() && !matches!(event, LossEvent::Dropped(_)) {
            return;
        }
        let mut files = self.files.lock();
        if let LossEvent::Dropped(loss) = &event {
            if files.len() >= FILES_MAX {
                forget_half(&mut files);
            }
            let last_handle = HandleId(self.last_handle.load(Ordering::Relaxed));
            let new = || LossEntry::new(FileLoss { inode, loss: loss.clone(), last_handle }, StateRecord::default());
            files.entry(inode).or_insert_with(new).file.last_handle = last_handle;
        }
        let Some(entry) = files.get_mut(&inode) else { return };
        entry.apply(event, self.revisions.fetch_add(1, Ordering::Relaxed) + 1);
        if entry.file.loss.ranges.is_empty() && entry.unreported.is_empty() {
            files.remove(&inode);
        } else {
            if entry.unreported.is_empty() && !entry.file.loss.precedes_commit {
                self.state.save(&mut entry.reported_record, || ReportedLoss(inode));
            } else {
                entry.reported_record.remove();
            }
            self.state.save(&mut entry.record, || entry.file.clone());
        }
        self.publish_count(files.len());
    }

    /// Records in which directory a file was found, since another client may have moved it.
    pub(crate) fn note_found(&self, attr: &Attr, directory: InodeId) {
        if !self.is_empty()
            && attr.nlink == 1
            && let Some(entry) = self.files.lock().get_mut(&attr.inode)
        {
            entry.file.loss.directory = Some(directory);
            self.state.save(&mut entry.record, || entry.file.clone());
        }
    }

    pub(crate) fn forget(&self, inode: InodeId) {
        self.apply(inode, LossEvent::Replaced(0..u64::MAX));
    }

    fn look<T>(&self, inode: InodeId, look: impl FnOnce(&LossEntry) -> Option<T>) -> Option<T> {
        if self.is_empty() { None } else { look(self.files.lock().get(&inode)?) }
    }

    /// The error of a file that has lost bytes through this client.
    pub(super) fn error_of(&self, inode: InodeId) -> Option<FsError> {
        self.check_writer(inode, HandleId(0)).err()
    }

    /// Fails if bytes are lost that were written while this handle was open.
    pub(super) fn check_writer(&self, inode: InodeId, handle: HandleId) -> Result<(), FsError> {
        let is_affected = |file: &FileLoss| handle <= file.last_handle && !file.loss.ranges.is_empty();
        self.look(inode, |entry| is_affected(&entry.file).then(|| entry.file.loss.error.clone())).map_or(Ok(()), Err)
    }

    /// The files whose loss `is_wanted` selects, each with its directory.
    pub(crate) fn select(&self, is_wanted: impl Fn(&Loss) -> bool) -> Vec<(InodeId, Option<InodeId>)> {
        let files = self.files.lock();
        let wanted = files.values().filter(|entry| is_wanted(&entry.file.loss));
        wanted.map(|entry| (entry.file.inode, entry.file.loss.directory)).collect()
    }

    pub(super) fn unreported(&self, inode: InodeId) -> Option<LossReport> {
        self.look(inode, |entry| (!entry.unreported.is_empty()).then(|| entry.unreported.clone()))
    }

    pub(super) fn unreported_files(&self) -> Vec<InodeId> {
        self.files.lock().iter().filter(|(_, entry)| !entry.unreported.is_empty()).map(|(inode, _)| *inode).collect()
    }

    /// The lock of a file's reports. `None` if none is due or running.
    pub(super) fn report_lock(&self, inode: InodeId) -> Option<Arc<tokio::sync::Mutex<()>>> {
        let mut reporting = self.reporting.lock();
        reporting.get(&inode).and_then(Weak::upgrade).or_else(|| {
            self.unreported(inode)?;
            let lock = Arc::default();
            reporting.retain(|_, other| other.strong_count() > 0);
            reporting.insert(inode, Arc::downgrade(&lock));
            Some(lock)
        })
    }
}

/// Forgets first the losses that the shards know, and among those the oldest.
fn forget_half(files: &mut BTreeMap<InodeId, LossEntry>) {
    let worth = |entry: &LossEntry| (!entry.unreported.is_empty(), entry.unreported.revision, entry.file.inode);
    let mut all: Vec<_> = files.values().map(worth).collect();
    let middle @ (is_unreported, ..) = *all.select_nth_unstable(files.len() / 2).1;
    files.retain(|_, entry| worth(entry) > middle);
    if is_unreported {
        tracing::error!("over {FILES_MAX} files have lost bytes; some of them can be renamed again");
    }
}

/// The error of a file whose bytes were dropped for another reason than a quota.
pub(crate) fn lost_bytes() -> FsError {
    FsError::unavailable("bytes written to this file were lost; truncate it and write them again")
}

#[cfg(test)]
mod table_test;
