//! Finds the history records that no snapshot needs.
//!
//! A snapshot needs a record if the version was current in its generation and the inode was below
//! its directory. The caller asks other shards about the ancestors there, and the record stays
//! until it has their answers.
//! Invariant: the records of all inodes in a snapshot's tree, including their ancestors in it, are
//! kept.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{ControlFlow, RangeInclusive};

use pando_types::limits::ANCESTORS_PER_RENAME_MAX;
use pando_types::request::PastPlace;
use pando_types::{Errno, Generation, InodeId, ShardId, Snapshot, Snapshots};

use super::SnapshotView;
use super::admin::{each_slot, slots, snapshots};
use super::links::parents;
use crate::error::{Corrupt, ReadError};
use crate::keys::inode::{self, Head};
use crate::keys::slots::Slots;
use crate::keys::{dentry, history, owner};
use crate::kv::View;

/// Keys of the history index.
type Keys = Vec<Vec<u8>>;

/// Most records examined in one call, which cannot be interrupted: a few seconds of work.
const RECORDS_PER_CALL_MAX: usize = 100_000;

/// For directories of other shards, whether they were in the tree of a snapshot.
pub type KnownPlaces = BTreeMap<(Snapshot, InodeId), bool>;

/// One page of the search for unneeded history.
#[derive(Debug, Default)]
pub struct UnneededHistory {
    /// Keys for [`pando_types::Command::DropHistory`].
    pub records: Keys,
    /// Where the search goes on, if there may be more.
    pub cursor: Option<Vec<u8>>,
    /// Records were kept because the places of these directories are not known.
    pub unknown: BTreeSet<(Snapshot, InodeId)>,
}

/// Up to `limit` unneeded versions that ended in the generations `[from, to)`, after `cursor`.
pub fn unneeded_history(
    view: &impl View,
    shard: ShardId,
    (from, to): (Generation, Generation),
    cursor: Option<&[u8]>,
    limit: usize,
    known: &KnownPlaces,
) -> Result<UnneededHistory, ReadError> {
    let mut needs = SnapshotNeeds::new(view, shard, snapshots(view, shard)?)?;
    needs.known.clone_from(known);
    let mut page = UnneededHistory::default();
    let mut looked = 0;
    each_change(view, shard, (from, to), cursor, |key| {
        if !needs.has(key)? {
            page.records.push(key.to_vec());
        }
        looked += 1;
        let continues = page.records.len() < limit && needs.unknown.len() < limit && looked < RECORDS_PER_CALL_MAX;
        page.cursor = (!continues).then(|| key.to_vec());
        Ok(continues)
    })?;
    Ok(UnneededHistory { unknown: needs.unknown, ..page })
}

/// Where directories of this shard were. EAGAIN if it has not ended the generation of a snapshot.
pub fn past_places(
    view: &impl View,
    shard: ShardId,
    directories: &[(Snapshot, InodeId)],
) -> Result<Vec<PastPlace>, ReadError> {
    let mut needs = SnapshotNeeds::new(view, shard, snapshots(view, shard)?)?;
    if directories.iter().any(|(snapshot, _)| snapshot.generation > needs.snapshots.upto) {
        return Err(Errno::EAGAIN.into());
    }
    directories.iter().map(|(snapshot, directory)| needs.place(*snapshot, *directory)).collect()
}

/// Calls `visit` with each index key of the generations `[from, to)` after `cursor`, until it
/// returns false.
pub(super) fn each_change(
    view: &impl View,
    shard: ShardId,
    (from, to): (Generation, Generation),
    cursor: Option<&[u8]>,
    mut visit: impl FnMut(&[u8]) -> Result<bool, ReadError>,
) -> Result<(), ReadError> {
    each_slot(view, shard, |slot| {
        let (mut from, to) = history::index_range(slot, from, to);
        if let Some(cursor) = cursor.filter(|cursor| from.as_slice() <= *cursor) {
            from = [cursor, &[0]].concat();
        }
        if from >= to {
            return Ok(true);
        }
        let mut continues = Ok(true);
        view.scan(&from, &to, &mut |key, _| {
            continues = visit(key);
            if let Ok(true) = continues { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        continues
    })
}

/// Decides which history records the snapshots need.
pub(super) struct SnapshotNeeds<'v, V: View> {
    view: &'v V,
    slots: Slots,
    snapshots: Snapshots,
    /// The cached results of `place`.
    within: HashMap<(Generation, InodeId), PastPlace>,
    known: KnownPlaces,
    has_guessed: bool,
    unknown: BTreeSet<(Snapshot, InodeId)>,
}

impl<'v, V: View> SnapshotNeeds<'v, V> {
    pub fn new(view: &'v V, shard: ShardId, snapshots: Snapshots) -> Result<Self, ReadError> {
        Ok(SnapshotNeeds {
            view,
            slots: slots(view, shard)?,
            snapshots,
            within: HashMap::new(),
            known: KnownPlaces::new(),
            unknown: BTreeSet::new(),
            has_guessed: false,
        })
    }

    /// The newest snapshot of these generations that has a file in its tree.
    pub fn newest_with(
        &mut self,
        inode: InodeId,
        generations: RangeInclusive<Generation>,
    ) -> Result<Option<Snapshot>, ReadError> {
        let first = self.snapshots.live.partition_point(|snapshot| snapshot.generation < *generations.start());
        let end = self.snapshots.live.partition_point(|snapshot| snapshot.generation <= *generations.end());
        for index in (first..end).rev() {
            let snapshot = self.snapshots.live[index];
            if self.was_in(snapshot, inode)? {
                return Ok(Some(snapshot));
            }
        }
        Ok(None)
    }

    /// Whether a snapshot needs the history record with this index key.
    fn has(&mut self, key: &[u8]) -> Result<bool, ReadError> {
        let (record, last) = history::parse_index(key)?;
        let value = self.view.get(&history::key(&record, last))?;
        let value = value.ok_or_else(|| Corrupt("history is in the index but has no record".into()))?;
        let (_, old_value) = history::decode(&value)?;
        let birth = history::birth(&record, old_value);
        // Generations after the end of the list may have snapshots that this shard does not know.
        if last > self.snapshots.upto || !self.snapshots.cover(birth, last.next()) {
            return Ok(last > self.snapshots.upto);
        }
        let (inode, _) = owner(&record)?;
        let first = self.snapshots.live.partition_point(|snapshot| snapshot.generation < birth);
        let covering: Vec<Snapshot> =
            self.snapshots.live[first..].iter().take_while(|snapshot| snapshot.generation <= last).copied().collect();
        let mut may_be_needed = false;
        for snapshot in covering {
            self.has_guessed = false;
            let was_in = match dentry::is_key(&record) {
                true => self.was_within(snapshot, inode)?,
                false => self.was_in(snapshot, inode)?,
            };
            // After a guess it goes on, so that the caller asks about all snapshots at once.
            if was_in && !self.has_guessed {
                return Ok(true);
            }
            may_be_needed |= was_in;
        }
        Ok(may_be_needed)
    }

    /// Whether one of a file's names was in a snapshot's directory, or below it.
    fn was_in(&mut self, snapshot: Snapshot, inode: InodeId) -> Result<bool, ReadError> {
        let past = SnapshotView::new(self.view, snapshot.generation);
        let Some(value) = past.get(&inode::key(inode))? else { return Ok(false) };
        let (head, _) = Head::decode(&value)?;
        if head.is_dir() {
            return self.was_within(snapshot, inode);
        }
        for parent in parents(&past, inode, &head)? {
            if self.was_within(snapshot, parent)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a directory was the snapshot's directory or below it. True if this shard cannot
    /// tell.
    fn was_within(&mut self, snapshot: Snapshot, directory: InodeId) -> Result<bool, ReadError> {
        Ok(match self.place(snapshot, directory)? {
            PastPlace::Inside => true,
            PastPlace::Outside => false,
            // Only a removed tree is outside a snapshot of the root.
            PastPlace::Below(_) if snapshot.directory == InodeId::ROOT => true,
            PastPlace::Below(ancestor) => self.known.get(&(snapshot, ancestor)).copied().unwrap_or_else(|| {
                self.unknown.insert((snapshot, ancestor));
                self.has_guessed = true;
                true
            }),
        })
    }

    fn place(&mut self, snapshot: Snapshot, directory: InodeId) -> Result<PastPlace, ReadError> {
        let (past, mut at, mut path) = (SnapshotView::new(self.view, snapshot.generation), directory, Vec::new());
        let found = loop {
            if at == snapshot.directory {
                break PastPlace::Inside;
            }
            // The parent of a file without a name is 0.
            if at == InodeId::ROOT || at == InodeId(0) {
                break PastPlace::Outside;
            }
            if !self.slots.has(at.slot()) {
                break PastPlace::Below(at);
            }
            if path.len() >= ANCESTORS_PER_RENAME_MAX {
                break PastPlace::Inside;
            }
            if let Some(known) = self.within.get(&(snapshot.generation, at)) {
                break *known;
            }
            path.push(at);
            let Some(value) = past.get(&inode::key(at))? else { break PastPlace::Outside };
            let (head, _) = Head::decode(&value)?;
            // A detached directory names the root as its parent, but is in no tree.
            if head.is_dir() && head.flags & inode::DETACHED != 0 {
                break PastPlace::Outside;
            }
            at = head.parent;
        };
        self.within.extend(path.into_iter().map(|at| ((snapshot.generation, at), found)));
        Ok(found)
    }
}
