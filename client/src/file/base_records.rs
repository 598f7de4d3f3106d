//! Keeps the bases of a file's mapped pages in the memory that outlives this process.
//!
//! Not here: their meaning (`state/page_bases.rs`).
//! Invariant: a range has its present base, none, or the one from before an unanswered request.
//! So a record is removed at once, also during a take-over.

use std::collections::BTreeMap;
use std::sync::Arc;

use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::{Extent, FileRange, InodeId};
use serde::{Deserialize, Serialize};

use crate::file::state::FileState;
use crate::file::state::base_map::{BaseRole, PageBase};
use crate::file::state::page_copies::{PageCopies, SavedRoom};

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedBase {
    pub(crate) inode: InodeId,
    /// After a crash within a step, two records may overlap. The higher number counts.
    pub(crate) number: u64,
    pub(crate) role: BaseRole,
    pub(crate) range: FileRange,
    source: SavedSource,
}

#[derive(Serialize, Deserialize)]
enum SavedSource {
    Zeros,
    Bytes(#[serde(with = "serde_bytes")] Vec<u8>),
    Stored(Extent),
    Current,
}

impl Saved for SavedBase {
    const KIND: StateKind = StateKind::PageBase;
}

impl SavedBase {
    pub(crate) fn restore(self, copies: &Arc<PageCopies>) -> PageBase {
        match self.source {
            SavedSource::Zeros => PageBase::Zeros,
            SavedSource::Bytes(bytes) => PageBase::Copied(copies.copy(self.inode, self.range.offset, &bytes)),
            SavedSource::Stored(extent) => PageBase::Stored(extent),
            SavedSource::Current => PageBase::Current,
        }
    }
}

/// The records of one file, by the starts of their ranges.
pub(super) struct BaseRecords {
    role: BaseRole,
    records: BTreeMap<u64, (StateRecord, SavedRoom)>,
    next_number: u64,
}

impl BaseRecords {
    pub(super) fn new(mount_state: &MountState, role: BaseRole) -> BaseRecords {
        BaseRecords { role, records: BTreeMap::new(), next_number: mount_state.first_number() }
    }

    /// Follows the bases that a step has changed. A crash in between leaves no range without one.
    pub(super) fn update(&mut self, mount_state: &MountState, inode: InodeId, state: &mut FileState) {
        let changes = state.take_changed_bases(self.role);
        let outdated = changes.iter().filter_map(|(start, _)| self.records.remove(start));
        let outdated = Vec::from_iter(outdated.map(|(record, _)| record));
        for (start, present) in changes {
            let with_room = |(end, base)| {
                let copied_bytes = if matches!(base, PageBase::Copied(_)) { end - start } else { 0 };
                Some((FileRange::between(start, end), base, state.take_room_to_save(copied_bytes)?))
            };
            let Some((range, base, room)) = present.and_then(with_room) else { continue };
            let source = match base {
                PageBase::Zeros => SavedSource::Zeros,
                PageBase::Copied(copy) => SavedSource::Bytes(copy.bytes_of(range).to_vec()),
                PageBase::Stored(extent) => SavedSource::Stored(extent),
                PageBase::Current => SavedSource::Current,
            };
            let saved = SavedBase { inode, number: self.next_number, role: self.role, range, source };
            self.next_number += 1;
            self.records.insert(start, (mount_state.add(|| saved), room));
        }
        outdated.into_iter().for_each(StateRecord::remove_at_once);
    }
}
