//! One open file: runs the steps of its state machine, and has each recorded for a successor.
//!
//! Invariants: the state is never locked across an await, and at most one commit is in progress.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use pando_metaclient::mount_state::{MountState, StateRecord};
use pando_metaclient::{BootInstant, Moment};
use pando_types::request::Content;
use pando_types::{InodeId, RangeSet};
use parking_lot::{Mutex, MutexGuard};

use crate::cache::admission::Admission;
use crate::cache::local::{ContentId, LocalCopy, PartialCopy};
use crate::file::file_record::FileRecord;
use crate::file::grants::SpareLease;
use crate::file::losses::Losses;
use crate::file::part_records::InheritedParts;
use crate::file::pinned::PinnedSegments;
use crate::file::read::plan_table::SharedPlan;
use crate::file::read::prefetch::ReadStreams;
use crate::file::state::FileState;
use crate::file::state::strides::Strides;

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
    /// The lease for an append or a replacement, which may outlast the close. A recall voids it.
    pub(super) lasting_lease: Mutex<Option<SpareLease>>,
    /// Set with the first mapped page, and held while the pins change.
    pub(crate) pinned: OnceLock<Arc<tokio::sync::Mutex<PinnedSegments>>>,
    /// The leader may not know those pins.
    pub(crate) has_lost_pins: AtomicBool,
    /// The kernel may have stores from the time of a predecessor, which may have been cut off.
    pub(super) has_inherited_stores: AtomicBool,
    /// No store into a mapping has waited through another client's change in an earlier silence.
    pub(crate) stores_checked: Mutex<Option<BootInstant>>,
    /// The pages that the kernel has read since a moment. They have no store from before it.
    pub(super) fresh_pages: Mutex<Option<(BootInstant, RangeSet)>>,
    /// The file has had all writes of other clients at some time after this moment.
    refreshed: Mutex<Moment>,
    pub(crate) streams: Mutex<ReadStreams>,
    /// Set at the first read of a large file.
    pub(crate) plan: OnceLock<Arc<SharedPlan>>,
    pub(crate) other_shards: tokio::sync::OnceCell<Vec<OtherShard>>,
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
    losses: Arc<Losses>,
    /// Locked after `state`.
    record: Mutex<RecordSlot>,
}

/// Another file of the same model. It is only prefetched, and has no handle.
pub(crate) struct OtherShard {
    pub(crate) file: OpenFile,
    pub(crate) has_lower_number: bool,
}

enum RecordSlot {
    /// Most files are only read.
    Unneeded(MountState),
    Saved(Box<FileRecord>),
    /// After the last close, and in a client without a successor.
    Ended,
}

impl RecordSlot {
    fn saved(&mut self) -> Option<&mut FileRecord> {
        if let RecordSlot::Saved(record) = self { Some(record) } else { None }
    }

    fn begin(&mut self, inode: InodeId) -> &mut FileRecord {
        if let RecordSlot::Unneeded(mount_state) = self {
            *self = RecordSlot::Saved(Box::new(FileRecord::new(inode, std::mem::take(mount_state))));
        }
        self.saved().expect("the file is open, in a mount")
    }
}

/// The copy of an open file in the local cache.
pub(crate) enum CachedCopy {
    Partial(Arc<PartialCopy>),
    Complete(ContentId, Arc<LocalCopy>),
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
            lasting_lease: Mutex::default(),
            pinned: OnceLock::new(),
            has_lost_pins: AtomicBool::new(false),
            has_inherited_stores: AtomicBool::new(false),
            stores_checked: Mutex::default(),
            fresh_pages: Mutex::default(),
            refreshed: Mutex::default(),
            streams: Mutex::default(),
            plan: OnceLock::new(),
            other_shards: tokio::sync::OnceCell::new(),
            local: Mutex::default(),
            admission: Mutex::default(),
            is_imported: AtomicBool::new(false),
            keeps_blocks: false,
            counted: AtomicBool::new(false),
            uncommitted,
            losses,
            record: Mutex::new(if mount_state.is_enabled() {
                RecordSlot::Unneeded(mount_state)
            } else {
                RecordSlot::Ended
            }),
        }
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
        match &mut *self.record.lock() {
            RecordSlot::Unneeded(_) if !FileRecord::is_needed(&state) => {}
            RecordSlot::Ended => state.forget_changed_parts(),
            slot => slot.begin(self.inode).save_step(&mut state),
        }
        result
    }

    /// Keeps every other thread from the file. `None` if a successor would lack some of its bytes.
    pub(crate) fn freeze(&self) -> Option<MutexGuard<'_, FileState>> {
        let state = self.lock();
        self.record.lock().saved().is_none_or(|record| record.has_all_changes()).then_some(state)
    }

    /// Saves the changes for a successor. Returns false unless all their bytes are stored. Nothing
    /// may be written or committed until [`Self::withdraw_stored_changes`].
    pub(crate) fn save_stored_changes(&self) -> bool {
        let state = self.lock();
        self.record.lock().saved().is_none_or(|record| record.save_stored_changes(&state))
    }

    pub(crate) fn withdraw_stored_changes(&self) {
        let state = self.lock();
        self.record.lock().saved().into_iter().for_each(|record| record.withdraw_stored_changes(&state));
    }

    /// Continues the stored changes of a predecessor. Its record stays until a commit begins, or
    /// until [`Self::withdraw_stored_changes`].
    pub(crate) fn inherit_stored(&self, record: StateRecord, restore: impl FnOnce(&mut FileState)) {
        self.with(|state| {
            restore(state);
            self.record.lock().begin(self.inode).inherit_stored(record, state);
        });
    }

    /// Takes the records from which this file's state was restored, before its first step.
    pub(crate) fn inherit_buffered(&self, record: StateRecord, parts: InheritedParts) {
        self.record.lock().begin(self.inode).inherit_buffered(record, parts);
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
        *self.record.lock() = RecordSlot::Ended;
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
