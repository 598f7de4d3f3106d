//! Keeps the parts of a file's buffered changes in the memory that outlives this process.
//!
//! A step adds records, then saves a [`PartList`] in the file's own record, then removes records.
//! Not here: their meaning (`state/buffered.rs`).
//! Invariants: one store makes a step visible. What a visible part names is not freed.

use std::borrow::Cow;
use std::collections::HashMap;

use ahash::RandomState;
use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::InodeId;
use serde::{Deserialize, Serialize};

use crate::file::state::FileState;
use crate::file::state::buffered::{ChangePart, PagePart, PartHolds, PartKey, PartUpdate};

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedPart {
    pub(crate) inode: InodeId,
    number: u64,
    part: ChangePart,
}

impl Saved for SavedPart {
    const KIND: StateKind = StateKind::UncommittedPart;
}

/// Says which of a file's records count.
#[derive(Serialize, Deserialize)]
pub(crate) struct PartList<'a> {
    /// Those from this number on belong to a step that has not ended.
    end: u64,
    /// These may still exist, in ascending order.
    outdated: Vec<u64>,
    count: usize,
    open_page: Option<Cow<'a, PagePart>>,
}

struct PartRecord {
    number: u64,
    record: StateRecord,
    _holds: PartHolds,
}

/// The records of one file.
#[derive(Default)]
pub(crate) struct PartRecords {
    /// `None` for a part whose bytes end with this process.
    current: HashMap<PartKey, Option<PartRecord>, RandomState>,
    private_count: usize,
    /// The page of the last small write. It stands in the list, so the next one adds no record.
    open_page: Option<(PagePart, PartHolds)>,
    outdated: Vec<PartRecord>,
    outdated_page: Option<PartHolds>,
    next_number: u64,
}

impl PartRecords {
    pub(crate) fn new(state: &MountState) -> PartRecords {
        PartRecords { next_number: state.first_number(), ..PartRecords::default() }
    }

    /// Follows the parts that a step has changed.
    pub(crate) fn update(&mut self, mount_state: &MountState, inode: InodeId, state: &mut FileState) {
        if self.open_page.as_mut().is_some_and(|(page, _)| state.take_change_within(page)) {
            return;
        }
        if let Some(only_page) = state.take_only_page() {
            let only_key = PartKey::Page(only_page.0.number);
            self.close_page(mount_state, inode, &[only_key]);
            self.open_page = Some(only_page);
            return self.remove(only_key);
        }
        let changed = state.take_changed_parts();
        self.close_page(mount_state, inode, &changed);
        for key in changed {
            match state.part(key) {
                PartUpdate::Removed => self.remove(key),
                PartUpdate::Private => {
                    self.private_count += 1;
                    let old = self.current.insert(key, None);
                    self.retire(old);
                }
                PartUpdate::Shared(part, holds) => self.add(mount_state, inode, key, part, holds),
            }
        }
    }

    /// Gives the open page a record of its own, unless it has changed.
    fn close_page(&mut self, mount_state: &MountState, inode: InodeId, changed: &[PartKey]) {
        let Some((page, holds)) = self.open_page.take() else { return };
        let key = PartKey::Page(page.number);
        if changed.contains(&key) {
            self.outdated_page = Some(holds);
        } else {
            self.add(mount_state, inode, key, ChangePart::Page(page), holds);
        }
    }

    fn add(&mut self, mount_state: &MountState, inode: InodeId, key: PartKey, part: ChangePart, holds: PartHolds) {
        let number = self.next_number;
        self.next_number += 1;
        let record = mount_state.add(|| SavedPart { inode, number, part });
        let old = self.current.insert(key, Some(PartRecord { number, record, _holds: holds }));
        self.retire(old);
    }

    fn remove(&mut self, key: PartKey) {
        let old = self.current.remove(&key);
        self.retire(old);
    }

    /// Takes what has left `current`.
    fn retire(&mut self, old: Option<Option<PartRecord>>) {
        match old {
            Some(Some(old)) => self.outdated.push(old),
            Some(None) => self.private_count -= 1,
            None => {}
        }
    }

    /// Keeps the valid records of a predecessor until this process has saved its own.
    pub(crate) fn supersede(&mut self, inherited: InheritedParts) {
        let hold = |(number, record)| PartRecord { number, record, _holds: PartHolds::default() };
        self.outdated.extend(inherited.0.into_iter().map(hold));
    }

    /// `None` if a successor would lack some bytes.
    pub(crate) fn list(&self) -> Option<PartList<'_>> {
        let mut outdated = Vec::from_iter(self.outdated.iter().map(|part| part.number));
        outdated.sort_unstable();
        let open_page = self.open_page.as_ref().map(|(page, _)| Cow::Borrowed(page));
        let list = PartList { end: self.next_number, outdated, count: self.current.len(), open_page };
        (self.private_count == 0).then_some(list)
    }

    /// Call it once the list is saved.
    pub(crate) fn remove_outdated(&mut self) {
        self.outdated.drain(..).for_each(|part| part.record.remove_at_once());
        self.outdated_page = None;
    }
}

/// The valid records of a predecessor's file, with their numbers.
#[derive(Default)]
pub(crate) struct InheritedParts(Vec<(u64, StateRecord)>);

impl PartList<'_> {
    /// Removes the other records, because no later list names them. `None` if a part is missing.
    pub(crate) fn select(self, saved: Vec<(SavedPart, StateRecord)>) -> Option<(Vec<ChangePart>, InheritedParts)> {
        let mut parts = Vec::new();
        let mut records = InheritedParts::default();
        for (SavedPart { number, part, .. }, record) in saved {
            if number < self.end && self.outdated.binary_search(&number).is_err() {
                parts.push(part);
                records.0.push((number, record));
            } else {
                record.remove_at_once();
            }
        }
        parts.extend(self.open_page.map(|page| ChangePart::Page(page.into_owned())));
        (records.0.len() == self.count).then_some((parts, records))
    }
}
