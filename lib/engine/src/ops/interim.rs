//! Snapshots while shard 0 is down: the steps of the home and the other shards, and the adoption.
//!
//! Invariants: a shard takes a snapshot only while it keeps all history of that generation. A
//! snapshot gets its name last, so one with a name is whole.

use pando_types::interim::{
    AdoptedGenerations, InterimChange, InterimSnapshots, SnapshotAmendment, generation_of_slot,
};
use pando_types::limits::{NAME_BYTES_MAX, SNAPSHOTS_MAX, SNAPSHOTS_RESERVED};
use pando_types::{Errno, FileName, Generation, InodeId, NamedSnapshot, OpId, Reply, ShardId, Snapshot, Snapshots};

use super::snapshots::{confirm, has_share, set};
use super::{OpError, intent};
use crate::error::EngineError;
use crate::keys::{PREFIX_BYTES, after, home_snapshot, interim_snapshots, snapshot_name, snapshot_owner};
use crate::kv::View;
use crate::read;
use crate::txn::Txn;

pub(super) fn amend<V: View>(txn: &mut Txn<'_, V>, amendment: &SnapshotAmendment) -> Result<Reply, OpError> {
    let is_right_shard = match amendment {
        SnapshotAmendment::MarkOverdue(_) => true,
        SnapshotAmendment::Adopt(_) | SnapshotAmendment::Confirm(_) => txn.shard() == ShardId(0),
        _ => txn.shard() != ShardId(0),
    };
    if !is_right_shard {
        return Err(Errno::EINVAL.into());
    }
    match amendment {
        SnapshotAmendment::Begin { directory, uid } => begin(txn, *directory, *uid),
        SnapshotAmendment::Add(snapshot) => add(txn, *snapshot, None),
        SnapshotAmendment::Remove(snapshot) => remove(txn, *snapshot),
        SnapshotAmendment::Abandon(snapshot) => abandon(txn, *snapshot),
        SnapshotAmendment::CopyNames(named) => copy_names(txn, named),
        SnapshotAmendment::GiveName { named, op } => give_name(txn, named, *op),
        SnapshotAmendment::Adopt(changes) => adopt(txn, changes),
        SnapshotAmendment::SetList { list, adopted } => set(txn, list, adopted),
        SnapshotAmendment::Confirm(snapshot) => confirm(txn, *snapshot),
        SnapshotAmendment::MarkOverdue(coordinator) => Ok(intent::mark_overdue(txn, *coordinator)),
    }
}

fn begin<V: View>(txn: &mut Txn<'_, V>, directory: InodeId, uid: Option<u32>) -> Result<Reply, OpError> {
    if !txn.owns(directory.slot()) {
        return Ok(Reply::Elsewhere);
    }
    let interim = load(txn)?;
    let generation = generation_of_slot(txn.generation(), directory.slot()).ok_or(Errno::EAGAIN)?;
    let total = txn.snapshots().live.len();
    // The reserve is for the snapshots that other homes make at the same time.
    if total + interim.deleted.len() >= SNAPSHOTS_MAX - SNAPSHOTS_RESERVED || generation >= Generation::LAST {
        return Err(Errno::ENOSPC.into());
    }
    let owners = Vec::from_iter(interim.made.values().copied().flatten());
    if uid.is_some_and(|uid| !has_share(uid, &owners, total)) {
        return Err(Errno::EDQUOT.into());
    }
    add(txn, Snapshot { generation, directory }, uid)?;
    Ok(Reply::Snapshot(generation))
}

fn add<V: View>(txn: &mut Txn<'_, V>, snapshot: Snapshot, uid: Option<u32>) -> Result<Reply, OpError> {
    if txn.snapshots().include(snapshot) {
        return Ok(Reply::Done);
    }
    let mut interim = load(txn)?;
    if snapshot.generation <= txn.snapshots().upto || interim.deleted.contains(&snapshot) {
        return Err(Errno::EAGAIN.into());
    }
    if !txn.advance_generation(snapshot.generation.next()) {
        return Err(OpError::Busy);
    }
    interim.made.insert(snapshot, uid);
    store(txn, txn.snapshots().clone(), &interim)
}

fn remove<V: View>(txn: &mut Txn<'_, V>, snapshot: Snapshot) -> Result<Reply, OpError> {
    let mut interim = load(txn)?;
    interim.made.remove(&snapshot);
    interim.deleted.insert(snapshot);
    store(txn, txn.snapshots().clone(), &interim)
}

fn abandon<V: View>(txn: &mut Txn<'_, V>, snapshot: Snapshot) -> Result<Reply, OpError> {
    if !txn.owns(snapshot.directory.slot()) {
        return Ok(Reply::Elsewhere);
    }
    if txn.get(&home_snapshot::key(snapshot))?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    // Shard 0 will adopt this slot up to that generation, so later snapshots must be newer.
    if !txn.advance_generation(snapshot.generation.next()) {
        return Err(OpError::Busy);
    }
    remove(txn, snapshot)
}

/// EEXIST, EXDEV; EAGAIN if the snapshot was given up.
pub(super) fn create<V: View>(
    txn: &mut Txn<'_, V>,
    directory: InodeId,
    name: &FileName,
    generation: Option<Generation>,
) -> Result<Reply, OpError> {
    if find(txn, directory, name)?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    let snapshot = Snapshot { generation: generation.ok_or(Errno::EXDEV)?, directory };
    let key = home_snapshot::key(snapshot);
    if !load(txn)?.made.contains_key(&snapshot) || txn.get(&key)?.is_some() {
        return Err(Errno::EAGAIN.into());
    }
    txn.put(key, home_snapshot::encode(&NamedSnapshot { snapshot, name: name.clone(), created: txn.now() }));
    Ok(Reply::Snapshot(snapshot.generation))
}

/// ENOENT, EXDEV.
pub(super) fn delete<V: View>(
    txn: &mut Txn<'_, V>,
    directory: InodeId,
    name: &FileName,
    generation: Option<Generation>,
) -> Result<Reply, OpError> {
    let snapshot = Snapshot { generation: generation.ok_or(Errno::EXDEV)?, directory };
    if find(txn, directory, name)? != Some(snapshot) {
        return Err(Errno::ENOENT.into());
    }
    remove(txn, snapshot)
}

fn find<V: View>(txn: &Txn<'_, V>, directory: InodeId, name: &FileName) -> Result<Option<Snapshot>, EngineError> {
    let prefix = home_snapshot::prefix(directory);
    let all = txn.scan(&prefix, &after(&prefix), SNAPSHOTS_MAX, home_snapshot::decode)?;
    Ok(all.iter().find(|named| named.name == *name).map(|named| named.snapshot))
}

fn give_name<V: View>(txn: &mut Txn<'_, V>, named: &NamedSnapshot, op: OpId) -> Result<Reply, OpError> {
    if !txn.owns(named.snapshot.directory.slot()) {
        return Ok(Reply::Elsewhere);
    }
    if txn.get(&home_snapshot::key(named.snapshot))?.is_none() && txn.is_acknowledged(op)? {
        return Err(Errno::EEXIST.into());
    }
    copy_names(txn, std::slice::from_ref(named))
}

/// Skips snapshots that are deleted meanwhile.
fn copy_names<V: View>(txn: &mut Txn<'_, V>, all: &[NamedSnapshot]) -> Result<Reply, OpError> {
    let live = Vec::from_iter(all.iter().filter(|named| txn.snapshots().include(named.snapshot)));
    let made = load(txn)?.made;
    for NamedSnapshot { snapshot, name, .. } in &live {
        if !txn.owns(snapshot.directory.slot()) {
            return Ok(Reply::Elsewhere);
        }
        // Shard 0 has compared the name with all that it knows.
        if !made.is_empty() && find(txn, snapshot.directory, name)?.is_some_and(|other| other != *snapshot) {
            return Err(Errno::EEXIST.into());
        }
    }
    for named in live {
        txn.put(home_snapshot::key(named.snapshot), home_snapshot::encode(named));
    }
    Ok(Reply::Done)
}

/// Always makes a new version of the list, from which the home learns that it is done.
fn adopt<V: View>(txn: &mut Txn<'_, V>, changes: &[InterimChange]) -> Result<Reply, OpError> {
    let mut list = txn.snapshots().clone();
    list.version = list.version.saturating_add(1);
    list.upto = changes.iter().map(|change| change.snapshot().generation).fold(list.upto, Ord::max);
    if !txn.advance_generation(list.upto.next()) {
        return Err(OpError::Busy);
    }
    let mut interim = load(txn)?;
    for change in changes {
        let snapshot = change.snapshot();
        let is_new = interim.mark_adopted(snapshot.directory.slot(), snapshot.generation);
        match (change, list.live.binary_search(&snapshot)) {
            (InterimChange::Made { named, uid }, Err(index)) if is_new => {
                list.live.insert(index, snapshot);
                adopt_name(txn, named, *uid)?;
            }
            (InterimChange::Deleted(_), Ok(index)) => {
                list.live.remove(index);
                drop_name(txn, snapshot)?;
            }
            _ => {}
        }
    }
    store(txn, list, &interim)
}

/// Shard 0 may have given the same name just before it failed. That snapshot becomes `NAME~1`.
fn adopt_name<V: View>(txn: &mut Txn<'_, V>, named: &NamedSnapshot, uid: Option<u32>) -> Result<(), OpError> {
    let Snapshot { generation, directory } = named.snapshot;
    let key = snapshot_name::key(directory, &named.name);
    if let Some(other) = txn.get(&key)? {
        txn.put(unused_key(txn, directory, &named.name)?, other);
    }
    txn.put(key, snapshot_name::encode(generation, named.created));
    if let Some(uid) = uid {
        txn.put(snapshot_owner::key(generation), snapshot_owner::encode(uid));
    }
    Ok(())
}

fn unused_key<V: View>(txn: &Txn<'_, V>, directory: InodeId, name: &FileName) -> Result<Vec<u8>, OpError> {
    let mut number = 1;
    loop {
        let suffix = format!("~{number}");
        let stem = name.as_bytes().iter().copied().take(NAME_BYTES_MAX - suffix.len());
        let key = snapshot_name::key(directory, &FileName::new(&Vec::from_iter(stem.chain(suffix.bytes())))?);
        if txn.get(&key)?.is_none() {
            return Ok(key);
        }
        number += 1;
    }
}

fn drop_name<V: View>(txn: &mut Txn<'_, V>, snapshot: Snapshot) -> Result<(), EngineError> {
    let prefix = snapshot_name::prefix(snapshot.directory);
    let decode = |key: &[u8], value: &[u8]| snapshot_name::decode(&key[PREFIX_BYTES..], value);
    let all = txn.scan(&prefix, &after(&prefix), SNAPSHOTS_MAX, decode)?;
    if let Some(named) = all.iter().find(|named| named.snapshot == snapshot) {
        txn.delete(snapshot_name::key(snapshot.directory, &named.name));
    }
    txn.delete(snapshot_owner::key(snapshot.generation));
    Ok(())
}

/// Stores a list of shard 0, with the changes that it does not have yet.
pub(super) fn receive_list<V: View>(
    txn: &mut Txn<'_, V>,
    list: &Snapshots,
    adopted: &AdoptedGenerations,
) -> Result<Reply, OpError> {
    let mut interim = InterimSnapshots { adopted: adopted.clone(), ..load(txn)? };
    interim.settle(list);
    store(txn, list.clone(), &interim)
}

fn load<V: View>(txn: &Txn<'_, V>) -> Result<InterimSnapshots, EngineError> {
    read::interim_snapshots(txn, txn.shard())
}

/// Changes a part of the record on which the list does not depend.
pub(super) fn update<V: View>(
    txn: &mut Txn<'_, V>,
    change: impl FnOnce(&mut InterimSnapshots),
) -> Result<(), EngineError> {
    let mut interim = load(txn)?;
    change(&mut interim);
    interim.unconfirmed.retain(|snapshot| txn.snapshots().include(*snapshot));
    txn.put(interim_snapshots::key(txn.shard()), interim_snapshots::encode(&interim));
    Ok(())
}

/// Also drops the names of the snapshots that leave the list.
fn store<V: View>(txn: &mut Txn<'_, V>, list: Snapshots, interim: &InterimSnapshots) -> Result<Reply, OpError> {
    let list = interim.amend(list);
    for gone in Vec::from_iter(txn.snapshots().live.iter().copied().filter(|snapshot| !list.include(*snapshot))) {
        let key = home_snapshot::key(gone);
        if txn.owns(gone.directory.slot()) && txn.get(&key)?.is_some() {
            txn.delete(key);
        }
    }
    if *interim != InterimSnapshots::default() {
        txn.put(interim_snapshots::key(txn.shard()), interim_snapshots::encode(interim));
    }
    txn.set_snapshots(list);
    Ok(Reply::Done)
}
