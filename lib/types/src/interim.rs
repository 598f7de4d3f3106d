//! Snapshots that are made or deleted while shard 0 is down.
//!
//! The **home** of a snapshot is the shard of its directory. It decides such an **interim change**.
//! Each shard applies the change to its own list, until shard 0 has **adopted** it.
//! Invariant: shard 0 adopts the changes of one slot in the order of their generations.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::epoch::Generation;
use crate::ids::{InodeId, OpId, ShardId, SlotId};
use crate::slot_blocks::USED_SLOT_BITS;
use crate::snapshot::{NamedSnapshot, Snapshot, Snapshots};

/// Generations come in periods. Shard 0 makes snapshots in the first half of each, and each slot
/// has one generation of the second half. So no two snapshots get the same.
const PERIOD: u64 = 2 << USED_SLOT_BITS;

/// The first generation from `current` on in which shard 0 may make a snapshot.
pub fn generation_of_root(current: Generation) -> Generation {
    if current.0 % PERIOD < PERIOD / 2 { current } else { Generation(current.0.next_multiple_of(PERIOD)) }
}

/// The same for the home of a slot. `None` for a slot that is not in use.
pub fn generation_of_slot(current: Generation, slot: SlotId) -> Option<Generation> {
    let offset = PERIOD / 2 + u64::from(slot.0);
    (offset < PERIOD).then(|| Generation(current.0.saturating_sub(offset).next_multiple_of(PERIOD) + offset))
}

/// For each slot, the generation up to which shard 0 has adopted its snapshots.
pub type AdoptedGenerations = BTreeMap<SlotId, Generation>;

/// What a shard knows of snapshots beyond the last list of shard 0.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct InterimSnapshots {
    /// With the ordinary user who is charged, which only the home knows.
    pub made: BTreeMap<Snapshot, Option<u32>>,
    pub deleted: BTreeSet<Snapshot>,
    pub adopted: AdoptedGenerations,
    /// In shard 0: the new snapshots that are not acknowledged, and may have half of a change.
    pub unconfirmed: BTreeSet<Snapshot>,
    /// See [`crate::intent::OverdueChanges::finished`].
    pub overdue_finished: Generation,
}

impl InterimSnapshots {
    /// Forgets the changes that a list of shard 0 has. `adopted` must be of the same list.
    pub fn settle(&mut self, list: &Snapshots) {
        let adopted = &self.adopted;
        self.made.retain(|snapshot, _| !is_adopted(adopted, *snapshot));
        self.deleted.retain(|snapshot| !is_adopted(adopted, *snapshot) || list.include(*snapshot));
    }

    /// Applies the changes to a list.
    pub fn amend(&self, mut list: Snapshots) -> Snapshots {
        if !self.made.is_empty() {
            list.live.extend(self.made.keys());
            list.live.sort_unstable();
            list.live.dedup();
        }
        list.live.retain(|snapshot| !self.deleted.contains(snapshot));
        list
    }

    /// Takes over what another shard knows, for a merge.
    pub fn absorb(&mut self, other: InterimSnapshots) {
        for (slot, generation) in other.adopted {
            self.mark_adopted(slot, generation);
        }
        for (snapshot, uid) in other.made {
            let known = self.made.entry(snapshot).or_default();
            *known = known.or(uid);
        }
        self.deleted.extend(other.deleted);
        self.overdue_finished = self.overdue_finished.max(other.overdue_finished);
        self.made.retain(|snapshot, _| !is_adopted(&self.adopted, *snapshot) && !self.deleted.contains(snapshot));
    }

    /// Returns false if this generation was adopted before.
    pub fn mark_adopted(&mut self, slot: SlotId, generation: Generation) -> bool {
        let known = self.adopted.entry(slot).or_default();
        let is_new = generation > *known;
        *known = generation.max(*known);
        is_new
    }
}

fn is_adopted(adopted: &AdoptedGenerations, snapshot: Snapshot) -> bool {
    adopted.get(&snapshot.directory.slot()).is_some_and(|upto| snapshot.generation <= *upto)
}

/// What a home hands to shard 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum InterimChange {
    Made { named: NamedSnapshot, uid: Option<u32> },
    Deleted(Snapshot),
}

impl InterimChange {
    pub fn snapshot(&self) -> Snapshot {
        match self {
            InterimChange::Made { named, .. } => named.snapshot,
            InterimChange::Deleted(snapshot) => *snapshot,
        }
    }
}

/// See [`crate::Command::AmendSnapshots`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotAmendment {
    /// At the home: ends a generation for a snapshot that has no name yet. ENOSPC, EDQUOT. Reply:
    /// [`crate::Reply::Snapshot`].
    Begin { directory: InodeId, uid: Option<u32> },
    /// At the other shards: the same. EAGAIN if the history for it may have been dropped.
    Add(Snapshot),
    /// Takes a snapshot from the shard's list.
    Remove(Snapshot),
    /// At the home: the same for an unfinished one. EEXIST if it has got a name after all.
    Abandon(Snapshot),
    /// At the home: keeps names that shard 0 has given. EEXIST if the home has given one itself.
    CopyNames(Vec<NamedSnapshot>),
    /// At shard 0.
    Adopt(Vec<InterimChange>),
    /// As `SetSnapshots`, once shard 0 has adopted anything.
    SetList { list: Snapshots, adopted: AdoptedGenerations },
    /// At shard 0: a new snapshot is whole, and its home has the name. ENOENT if it is deleted.
    Confirm(Snapshot),
    /// At any shard: lets the generation advance past the prepared changes of this coordinator.
    MarkOverdue(ShardId),
    /// At the home: as `CopyNames` for a new snapshot. Also EEXIST if the client has given up the
    /// operation that made it, because it may have made and deleted that name here since.
    GiveName { named: NamedSnapshot, op: OpId },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_makers_get_the_same_generation() {
        let mut makers = BTreeMap::new();
        for current in (1..3 * PERIOD).map(Generation) {
            let of_slots = [0, 1, 2047].map(|slot| (generation_of_slot(current, SlotId(slot)).unwrap(), Some(slot)));
            for (generation, maker) in of_slots.into_iter().chain([(generation_of_root(current), None)]) {
                assert!((current.0..current.0 + PERIOD).contains(&generation.0));
                assert_eq!(*makers.entry(generation).or_insert(maker), maker);
            }
        }
        assert_eq!(generation_of_slot(Generation::FIRST, SlotId(2048)), None);
    }

    #[test]
    fn merge_with_a_late_shard_brings_no_snapshot_back() {
        let [old, gone, new] = [1, 2, 3].map(|at| Snapshot { generation: Generation(at), directory: InodeId::ROOT });
        let mut late = InterimSnapshots { made: [(old, None), (gone, None), (new, None)].into(), ..Default::default() };
        let adopted = [(SlotId(0), old.generation)].into();
        late.absorb(InterimSnapshots {
            made: [(new, Some(7))].into(),
            deleted: [gone].into(),
            adopted,
            ..Default::default()
        });
        assert_eq!(late.amend(Snapshots::default()).live, [new]);
        assert_eq!(late.made[&new], Some(7));
    }
}
