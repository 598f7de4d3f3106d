//! Saves what a successor needs of one open file, after each step of its state machine.
//!
//! Not here: reading the records (`take_over.rs`).
//! Invariant: the reply to a commit is not acknowledged while a record names that commit.

use std::borrow::Cow;
use std::sync::Arc;

use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_metaclient::sent_commit::SentCommit;
use pando_types::{FileRange, InodeId};
use serde::{Deserialize, Serialize};

use crate::file::base_records::BaseRecords;
use crate::file::part_records::{InheritedParts, PartList, PartRecords};
use crate::file::state::FileState;
use crate::file::state::base_map::BaseRole;
use crate::file::state::buffered::ChangesHeader;
use crate::file::state::phase::{AcceptedAppend, Fencing};
use crate::file::state::uncommitted::{StoredChanges, UncommittedSummary};

/// What a successor learns of a file with uncommitted changes.
#[derive(Serialize, Deserialize)]
pub(crate) struct UncommittedFile<'a> {
    pub(crate) inode: InodeId,
    pub(crate) summary: UncommittedSummary,
    pub(crate) changes: SavedChanges<'a>,
}

#[derive(Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a box would cost each write an allocation")]
pub(crate) enum SavedChanges<'a> {
    Missing,
    /// For a hand-over. Release 0.3.0 knows only the variants up to this one.
    Stored(Box<StoredChanges>),
    Buffered(Cow<'a, ChangesHeader>, PartList<'a>),
}

impl Saved for UncommittedFile<'_> {
    const KIND: StateKind = StateKind::UncommittedFile;
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedFencing(pub(crate) InodeId, pub(crate) Fencing);

impl Saved for SavedFencing {
    const KIND: StateKind = StateKind::Fencing;
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedPages {
    pub(crate) inode: InodeId,
    /// See [`FileState::version_of_pages`].
    pub(crate) version: u64,
    /// See [`FileState::witnessed_version`].
    pub(crate) witnessed_version: u64,
    /// See [`FileState::bypassed_span`].
    pub(crate) bypassed: Option<FileRange>,
}

impl Saved for SavedPages {
    const KIND: StateKind = StateKind::MappedPages;
}

impl Saved for AcceptedAppend {
    const KIND: StateKind = StateKind::Append;
}

/// The fields are dropped in their order, so a crash never finds changes without their parts.
pub(super) struct FileRecord {
    inode: InodeId,
    mount_state: MountState,
    mode: RecordMode,
    record: StateRecord,
    summary: Option<UncommittedSummary>,
    /// The commit in `summary`. A step drops its own reference before its result is saved.
    commit: Option<Arc<SentCommit>>,
    header: Option<ChangesHeader>,
    parts: PartRecords,
    fencing_record: StateRecord,
    fencing: Option<Fencing>,
    pages_record: StateRecord,
    pages: Option<SavedPages>,
    bases: BaseRecords,
    replaced: BaseRecords,
    append_record: StateRecord,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordMode {
    /// The record follows each step.
    Current,
    /// It has stored changes, which an older release can take back. A new summary ends that.
    Inherited,
    /// It has stored changes, and nothing is written or committed.
    HandedOver,
}

impl FileRecord {
    pub(super) fn new(inode: InodeId, mount_state: MountState) -> FileRecord {
        FileRecord {
            inode,
            parts: PartRecords::new(&mount_state),
            bases: BaseRecords::new(&mount_state, BaseRole::KernelPages),
            replaced: BaseRecords::new(&mount_state, BaseRole::UncommittedBytes),
            mount_state,
            mode: RecordMode::Current,
            record: StateRecord::default(),
            summary: None,
            commit: None,
            header: None,
            fencing_record: StateRecord::default(),
            fencing: None,
            pages_record: StateRecord::default(),
            pages: None,
            append_record: StateRecord::default(),
        }
    }

    /// Whether a file that has had no record so far needs one.
    pub(super) fn is_needed(state: &FileState) -> bool {
        state.has_changed_parts()
            || state.uncommitted().is_some()
            || state.fencing_to_save().is_some()
            || state.has_mapped_pages()
    }

    pub(super) fn save_step(&mut self, state: &mut FileState) {
        // Before the changes, so that the end of a commit leaves no outdated one.
        self.replaced.update(&self.mount_state, self.inode, state);
        let has_new_parts = state.has_changed_parts();
        if has_new_parts {
            self.parts.update(&self.mount_state, self.inode, state);
        }
        // A successor must never find changes without their fence.
        if let fencing @ Some(_) = state.fencing_to_save() {
            self.save_fencing(fencing);
        }
        self.save_pages(state);
        // The saved bases may refer to changes that this step commits or overwrites.
        if state.take_settled_bases() {
            self.bases.update(&self.mount_state, self.inode, state);
        }
        let summary = state.uncommitted();
        if self.mode == RecordMode::Inherited && summary != self.summary {
            self.mode = RecordMode::Current;
        }
        if self.mode == RecordMode::Current {
            let header = state.changes_header();
            if has_new_parts || summary != self.summary || header != self.header {
                self.summary = summary;
                self.header = header;
                self.save_changes(state);
            }
        }
        self.parts.remove_outdated();
        // After the changes, because a base may refer to them.
        self.bases.update(&self.mount_state, self.inode, state);
        self.save_fencing(state.fencing_to_save());
    }

    fn save_changes(&mut self, state: &FileState) {
        let _replaced = std::mem::replace(&mut self.commit, state.sent_commit().map(|sent| sent.command.clone()));
        let inode = self.inode;
        let Some(summary) = self.summary else {
            // Until here, only the header has named it.
            self.save_append(state);
            return std::mem::take(&mut self.record).remove_at_once();
        };
        if let Some((header, parts)) = self.header.as_ref().zip(self.parts.list()) {
            let changes = SavedChanges::Buffered(Cow::Borrowed(header), parts);
            return self.mount_state.save(&mut self.record, || UncommittedFile { inode, summary, changes });
        }
        self.mount_state.save(&mut self.record, || UncommittedFile { inode, summary, changes: SavedChanges::Missing });
        self.save_append(state);
    }

    fn save_append(&mut self, state: &FileState) {
        if let Some(append) = state.last_append() {
            self.mount_state.save(&mut self.append_record, || append);
        }
    }

    fn save_fencing(&mut self, fencing: Option<Fencing>) {
        if self.fencing != fencing {
            self.fencing.clone_from(&fencing);
            match fencing {
                Some(fencing) => self.mount_state.save(&mut self.fencing_record, || SavedFencing(self.inode, fencing)),
                None => self.fencing_record.remove(),
            }
        }
    }

    fn save_pages(&mut self, state: &FileState) {
        let Some((version, witnessed_version)) = state.version_of_pages().zip(state.witnessed_version()) else {
            return;
        };
        let pages = SavedPages { inode: self.inode, version, witnessed_version, bypassed: state.bypassed_span() };
        if self.pages.replace(pages) != Some(pages) {
            self.mount_state.save(&mut self.pages_record, || pages);
        }
    }

    /// Whether a successor would get all changes that this process could still commit.
    pub(super) fn has_all_changes(&self) -> bool {
        self.header.is_none() || self.parts.list().is_some()
    }

    /// Returns false unless all bytes are stored.
    pub(super) fn save_stored_changes(&mut self, state: &FileState) -> bool {
        let Some(stored) = state.stored_changes() else { return false };
        if let Some(summary) = state.uncommitted() {
            let saved = UncommittedFile { inode: self.inode, summary, changes: SavedChanges::Stored(Box::new(stored)) };
            self.mount_state.save(&mut self.record, || saved);
        }
        self.mode = RecordMode::HandedOver;
        true
    }

    pub(super) fn withdraw_stored_changes(&mut self, state: &FileState) {
        if std::mem::replace(&mut self.mode, RecordMode::Current) != RecordMode::Current {
            self.summary = state.uncommitted();
            self.header = state.changes_header();
            self.save_changes(state);
        }
    }

    /// Takes the record of a predecessor's stored changes, which `state` has now.
    pub(super) fn inherit_stored(&mut self, record: StateRecord, state: &FileState) {
        self.record = record;
        self.summary = state.uncommitted();
        self.mode = RecordMode::Inherited;
    }

    /// Takes the records of a predecessor's buffered changes. The next step replaces them.
    pub(super) fn inherit_buffered(&mut self, record: StateRecord, parts: InheritedParts) {
        self.record = record;
        self.parts.supersede(parts);
    }
}
