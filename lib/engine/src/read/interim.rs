//! What the home of a snapshot knows of it, and what it must exchange with shard 0.

use pando_types::intent::OverdueChanges;
use pando_types::interim::{InterimChange, InterimSnapshots, SnapshotAmendment};
use pando_types::limits::SNAPSHOTS_MAX;
use pando_types::{Command, InodeId, NamedSnapshot, ShardId, Snapshot};

use super::{collect, named_snapshots, slots, snapshots};
use crate::error::{EngineError, ReadError};
use crate::intent_locks::IntentLocks;
use crate::keys::{after, home_snapshot, interim_snapshots as record};
use crate::kv::View;

pub fn interim_snapshots(view: &impl View, shard: ShardId) -> Result<InterimSnapshots, EngineError> {
    Ok(view.get(&record::key(shard))?.map(|value| record::decode(&value)).transpose()?.unwrap_or_default())
}

pub fn overdue_changes(view: &impl View, shard: ShardId) -> Result<OverdueChanges, ReadError> {
    let waiting = IntentLocks::open(view, shard)?.overdue_slots();
    Ok(OverdueChanges { waiting, finished: interim_snapshots(view, shard)?.overdue_finished })
}

/// The snapshots that shard 0 has made, and has neither confirmed nor deleted.
pub fn unconfirmed_snapshots(view: &impl View) -> Result<Vec<NamedSnapshot>, ReadError> {
    let mut found = Vec::new();
    for snapshot in interim_snapshots(view, ShardId(0))?.unconfirmed {
        let all = named_snapshots(view, &[snapshot.directory])?;
        found.extend(all.into_iter().find(|named| named.snapshot == snapshot));
    }
    Ok(found)
}

/// As [`named_snapshots`], without those that may be rolled back.
pub fn confirmed_snapshots(view: &impl View, directories: &[InodeId]) -> Result<Vec<NamedSnapshot>, ReadError> {
    let unconfirmed = interim_snapshots(view, ShardId(0))?.unconfirmed;
    let mut named = named_snapshots(view, directories)?;
    named.retain(|named| !unconfirmed.contains(&named.snapshot));
    Ok(named)
}

/// The snapshots of a directory, by name; in the state of its own shard.
pub fn home_snapshots(view: &impl View, directory: InodeId) -> Result<Vec<NamedSnapshot>, ReadError> {
    let prefix = home_snapshot::prefix(directory);
    let mut named = collect(view, &prefix, &after(&prefix), SNAPSHOTS_MAX, home_snapshot::decode)?;
    named.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(named)
}

/// The snapshots whose home is this shard, and whose names it does not have.
pub fn unnamed_snapshots(view: &impl View, shard: ShardId) -> Result<Vec<Snapshot>, ReadError> {
    let owned = slots(view, shard)?;
    let mut unnamed = Vec::new();
    for snapshot in snapshots(view, shard)?.live {
        if owned.has(snapshot.directory.slot()) && view.get(&home_snapshot::key(snapshot))?.is_none() {
            unnamed.push(snapshot);
        }
    }
    Ok(unnamed)
}

/// The changes of a home that shard 0 can adopt now.
#[derive(Debug, Default)]
pub struct AdoptableChanges {
    /// The oldest first. They end before a snapshot that has no name.
    pub changes: Vec<InterimChange>,
    /// Further changes follow that snapshot.
    pub is_blocked: bool,
}

/// The oldest changes whose home is this shard.
pub fn interim_changes(view: &impl View, shard: ShardId, limit: usize) -> Result<AdoptableChanges, ReadError> {
    let interim = interim_snapshots(view, shard)?;
    let owned = slots(view, shard)?;
    let mut changed = Vec::from_iter(interim.made.keys().chain(&interim.deleted).copied());
    changed.retain(|snapshot| owned.has(snapshot.directory.slot()));
    changed.sort_unstable();
    let mut changes = Vec::new();
    for snapshot in changed.iter().copied().take(limit) {
        let key = home_snapshot::key(snapshot);
        changes.push(match (interim.made.get(&snapshot), view.get(&key)?) {
            (None, _) => InterimChange::Deleted(snapshot),
            (Some(uid), Some(value)) => InterimChange::Made { named: home_snapshot::decode(&key, &value)?, uid: *uid },
            (Some(_), None) => return Ok(AdoptableChanges { changes, is_blocked: changed.last() != Some(&snapshot) }),
        });
    }
    Ok(AdoptableChanges { changes, is_blocked: false })
}

/// The command that gives another shard the list of shard 0; in the state of that.
pub fn list_command(view: &impl View) -> Result<Command, ReadError> {
    let list = snapshots(view, ShardId(0))?;
    let adopted = interim_snapshots(view, ShardId(0))?.adopted;
    if adopted.is_empty() {
        return Ok(Command::SetSnapshots(Box::new(list)));
    }
    Ok(Command::AmendSnapshots(Box::new(SnapshotAmendment::SetList { list, adopted })))
}
