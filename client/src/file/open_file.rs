//! One open file: runs the steps of its state machine, and saves what a successor needs of it.
//!
//! Invariants: the state is never locked across an await, and at most one commit is in progress.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_metaclient::{BootInstant, Moment};
use pando_types::InodeId;
use pando_types::request::Content;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::cache::admission::Admission;
use crate::cache::local::{ContentId, LocalCopy, PartialCopy};
use crate::file::journal_records::{JournalRecords, SavedEntry};
use crate::file::losses::Losses;
use crate::file::pinned::PinnedSegments;
use crate::file::read::prefetch::ReadStreams;
use crate::file::state::FileState;
use crate::file::state::journal::Replay;
use crate::file::state::phase::{AcceptedAppend, Fencing};
use crate::file::state::strides::Strides;
use crate::file::state::uncommitted::{StoredChanges, UncommittedSummary};

/// The shared part of all handles of an inode.
pub(crate) struct OpenFile {
    pub(crate) inode: InodeId,
    state: Mutex<FileState>,
    /// Held while a commit is prepared and submitted.
    pub(crate) committing: Arc<tokio::sync::Mutex<()>>,
    /// Shared while mapped pages are merged into the file. A recall of its lease waits for that.
    pub(crate) merging: tokio::sync::RwLock<()>,
    /// Held while a range is asked for, because its grant may cover the next writes too.
    pub(crate) acquiring: tokio::sync::Mutex<Strides>,
    /// The requests for a write lease that have no answer yet.
    pub(crate) lease_requests: AtomicUsize,
    /// Set with the first mapped page, and held while the pins change.
    pub(crate) pinned: OnceLock<Arc<tokio::sync::Mutex<PinnedSegments>>>,
    /// The leader may not know those pins.
    pub(crate) has_lost_pins: AtomicBool,
    /// No store into a mapping has waited through another client's change in an earlier silence.
    pub(crate) stores_checked: Mutex<Option<BootInstant>>,
    /// The file has had all writes of other clients at some time after this moment.
    refreshed: Mutex<Moment>,
    pub(crate) streams: Mutex<ReadStreams>,
    pub(crate) local: Mutex<Option<CachedCopy>>,
    /// Set at the first miss in the local cache.
    pub(crate) admission: Mutex<Option<Admission>>,
    /// The file may have bytes in an imported object, which a write must copy first.
    pub(crate) is_imported: AtomicBool,
    /// The blocks that a read fetches stay in spare memory.
    pub(crate) keeps_blocks: bool,
    /// Whether this file is counted in `uncommitted`.
    counted: AtomicBool,
    /// The number of the client's files that have uncommitted changes.
    uncommitted: Arc<AtomicUsize>,
    mount_state: MountState,
    losses: Arc<Losses>,
    /// Locked after `state`.
    record: Mutex<FileRecord>,
}

/// The copy of an open file in the local cache.
pub(crate) enum CachedCopy {
    Partial(Arc<PartialCopy>),
    Complete(ContentId, Arc<LocalCopy>),
}

/// What a successor learns of a file with uncommitted changes.
#[derive(Serialize, Deserialize)]
pub(crate) struct UncommittedFile {
    pub(crate) inode: InodeId,
    pub(crate) summary: UncommittedSummary,
    pub(crate) stored: Option<StoredChanges>,
}

impl Saved for UncommittedFile {
    const KIND: StateKind = StateKind::UncommittedFile;
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedFencing(pub(crate) InodeId, pub(crate) Fencing);

impl Saved for SavedFencing {
    const KIND: StateKind = StateKind::Fencing;
}

/// See [`FileState::version_of_pages`].
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedPages(pub(crate) InodeId, pub(crate) u64);

impl Saved for SavedPages {
    const KIND: StateKind = StateKind::MappedPages;
}

#[derive(Default)]
struct FileRecord {
    record: StateRecord,
    summary: Option<UncommittedSummary>,
    fencing_record: StateRecord,
    fencing: Option<Fencing>,
    pages_record: StateRecord,
    version_of_pages: Option<u64>,
    journal: JournalRecords,
    append_record: StateRecord,
    last_append: Option<AcceptedAppend>,
    /// The record no longer follows the state: the file is closed, or being handed over.
    is_final: bool,
}

impl OpenFile {
    pub(crate) fn new(
        inode: InodeId,
        state: FileState,
        uncommitted: Arc<AtomicUsize>,
        mount_state: MountState,
        losses: Arc<Losses>,
    ) -> OpenFile {
        OpenFile {
            inode,
            state: Mutex::new(state),
            committing: Arc::default(),
            merging: tokio::sync::RwLock::default(),
            acquiring: tokio::sync::Mutex::default(),
            lease_requests: AtomicUsize::new(0),
            pinned: OnceLock::new(),
            has_lost_pins: AtomicBool::new(false),
            stores_checked: Mutex::default(),
            refreshed: Mutex::default(),
            streams: Mutex::default(),
            local: Mutex::default(),
            admission: Mutex::default(),
            is_imported: AtomicBool::new(false),
            keeps_blocks: false,
            counted: AtomicBool::new(false),
            uncommitted,
            mount_state,
            losses,
            record: Mutex::default(),
        }
    }

    /// Keeps a journal, if the mount can have a successor. `mount_bytes` counts all journals.
    pub(crate) fn with_journal(mut self, mount_bytes: &Arc<AtomicU64>) -> OpenFile {
        if self.mount_state.is_enabled() {
            self.state.get_mut().enable_journal(self.mount_state.first_number());
            self.record.get_mut().journal = JournalRecords::new(mount_bytes.clone());
        }
        self
    }

    /// Looks at the state, without a step.
    pub(crate) fn query<T>(&self, look: impl FnOnce(&FileState) -> T) -> T {
        look(&self.lock())
    }

    /// Runs one step of the state machine, and records its result for this client and a successor.
    pub(crate) fn with<T>(&self, act: impl FnOnce(&mut FileState) -> T) -> T {
        let mut state = self.lock();
        let result = state.step(act, |event| self.losses.apply(self.inode, event));
        let uncommitted = !state.is_clean() || state.is_lost();
        if self.counted.swap(uncommitted, Ordering::Relaxed) != uncommitted {
            match uncommitted {
                true => self.uncommitted.fetch_add(1, Ordering::Relaxed),
                false => self.uncommitted.fetch_sub(1, Ordering::Relaxed),
            };
        }
        if self.mount_state.is_enabled() {
            let mut record = self.record.lock();
            if self.save_entries(&mut record, &mut state) && record.journal.is_full() {
                state.end_journal();
            }
            self.save_step(&mut record, &state);
        }
        result
    }

    /// Returns whether there were any. They count only once the summary names them.
    fn save_entries(&self, record: &mut FileRecord, state: &mut FileState) -> bool {
        let mut has_any = false;
        for (number, entry) in state.take_journal_entries() {
            record.journal.add(&self.mount_state, SavedEntry { inode: self.inode, number, entry });
            has_any = true;
        }
        has_any
    }

    fn save_step(&self, record: &mut FileRecord, state: &FileState) {
        let summary = state.uncommitted();
        // A successor must never find changes without their fence.
        if let fencing @ Some(_) = state.fencing_to_save() {
            self.save_fencing(record, fencing);
        }
        self.save_pages(record, state.version_of_pages());
        if summary != record.summary && !record.is_final {
            self.save(record, summary, None);
        }
        self.save_fencing(record, state.fencing_to_save());
        // Until here, the journal's last entry names this append.
        if let Some(append) = state.last_append()
            && record.last_append.replace(append) != Some(append)
        {
            self.mount_state.save(&mut record.append_record, || append);
        }
        record.journal.remove_below(state.journal_header().map_or(u64::MAX, |header| header.first));
    }

    pub(crate) fn has_long_journal(&self) -> bool {
        self.record.lock().journal.needs_commit()
    }

    /// Copies all uncommitted bytes into the journal, and keeps every other thread from the file.
    /// `None` if the file cannot have a journal now.
    pub(crate) fn freeze_in_journal(&self) -> Option<MutexGuard<'_, FileState>> {
        let mut state = self.lock();
        state.restart_journal(u64::MAX);
        let mut record = self.record.lock();
        self.save_entries(&mut record, &mut state);
        self.save_step(&mut record, &state);
        (state.is_clean() || state.journal_header().is_some()).then_some(state)
    }

    /// Continues the journal of a predecessor, whose entries are in order.
    pub(crate) fn replay(
        &self,
        (summary, summary_record): (UncommittedSummary, StateRecord),
        saved: Vec<(SavedEntry, StateRecord)>,
        context: Replay<'_>,
    ) {
        let mut state = self.lock();
        let mut record = self.record.lock();
        record.summary = Some(summary);
        record.record = summary_record;
        let mut entries = Vec::with_capacity(saved.len());
        for (saved, entry_record) in saved {
            record.journal.inherit(&saved, entry_record);
            entries.push(saved.entry);
        }
        state.replay(summary.journal().expect("the file has a journal"), entries, context);
    }

    fn save_fencing(&self, record: &mut FileRecord, fencing: Option<Fencing>) {
        if std::mem::replace(&mut record.fencing, fencing) != fencing {
            match fencing {
                Some(fencing) => {
                    self.mount_state.save(&mut record.fencing_record, || SavedFencing(self.inode, fencing))
                }
                None => record.fencing_record.remove(),
            }
        }
    }

    fn save_pages(&self, record: &mut FileRecord, version: Option<u64>) {
        if std::mem::replace(&mut record.version_of_pages, version) != version
            && let Some(version) = version
        {
            self.mount_state.save(&mut record.pages_record, || SavedPages(self.inode, version));
        }
    }

    fn save(&self, record: &mut FileRecord, summary: Option<UncommittedSummary>, stored: Option<StoredChanges>) {
        record.summary = summary;
        match summary {
            Some(summary) => {
                self.mount_state.save(&mut record.record, || UncommittedFile { inode: self.inode, summary, stored })
            }
            None => record.record.remove(),
        }
    }

    /// Saves the changes for a successor. Returns false unless all their bytes are stored. Nothing
    /// may be written or committed until [`Self::withdraw_stored_changes`].
    pub(crate) fn save_stored_changes(&self) -> bool {
        let state = self.lock();
        let Some(stored) = state.stored_changes() else { return false };
        let mut record = self.record.lock();
        self.save(&mut record, state.uncommitted().map(UncommittedSummary::without_journal), Some(stored));
        record.is_final = true;
        true
    }

    /// Saves only the summary again, which stays true when the file is written.
    pub(crate) fn withdraw_stored_changes(&self) {
        let state = self.lock();
        let mut record = self.record.lock();
        self.save(&mut record, state.uncommitted(), None);
        record.is_final = false;
    }

    /// Continues the changes of a predecessor. Its record stays until a commit begins, or until
    /// [`Self::withdraw_stored_changes`].
    pub(crate) fn inherit(&self, record: StateRecord, restore: impl FnOnce(&mut FileState)) {
        self.with(|state| {
            restore(state);
            let mut own = self.record.lock();
            own.record = record;
            own.summary = state.uncommitted();
        });
    }

    /// Adds the first page of the content map, which shows whether the file is imported.
    pub(crate) fn insert_first_page(&self, page: &Content) {
        if page.extents.iter().any(|extent| extent.segment.is_foreign()) {
            self.is_imported.store(true, Ordering::Release);
        }
        self.with(|state| state.insert_page(0, page));
    }

    /// Whether there is nothing to commit, and nothing was lost.
    pub(crate) fn is_clean(&self) -> bool {
        !self.counted.load(Ordering::Relaxed)
    }

    pub(crate) fn refreshed(&self) -> Moment {
        *self.refreshed.lock()
    }

    pub(crate) fn note_refreshed(&self, since: Moment) {
        let mut refreshed = self.refreshed.lock();
        *refreshed = since.max(*refreshed);
    }

    pub(crate) fn is_committing(&self) -> bool {
        self.committing.try_lock().is_err()
    }

    /// The last handle is closed, so the changes that are still uncommitted are lost.
    pub(crate) fn close(&self, has_name: bool) {
        if !has_name {
            self.losses.forget(self.inode);
        } else if !self.is_clean() {
            self.with(|state| state.record_loss(state.last_failure()));
        }
        *self.record.lock() = FileRecord { is_final: true, ..FileRecord::default() };
    }

    fn lock(&self) -> MutexGuard<'_, FileState> {
        self.state.lock()
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if self.counted.load(Ordering::Relaxed) {
            self.uncommitted.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
