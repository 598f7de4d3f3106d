//! The two rules that keep a removed tree apart from everything that must stay.
//!
//! Not here: detaching and purging (`detach.rs`), and a tree whose top is in another shard than
//! the changed directory (metaserver).
//! Invariants: no directory with a snapshot, and no tenant's root, is in a detached tree. Nothing
//! gets a name below a detached directory of this shard.

use std::collections::BTreeSet;

use pando_types::intent::Want;
use pando_types::limits::{ANCESTORS_PER_RENAME_MAX, PATHS_PER_DETACH_MAX};
use pando_types::request::Ancestry;
use pando_types::{Command, Errno, FeatureLevel, InodeId, Timestamp};

use super::OpError;
use crate::error::EngineError;
use crate::keys::inode::{DETACHED, Head};
use crate::keys::snapshots;
use crate::kv::View;
use crate::read;
use crate::txn::Txn;

/// ENOENT if the command needs a directory of a detached tree.
pub(super) fn refuse_command<V: View>(txn: &mut Txn<'_, V>, command: &Command) -> Result<(), OpError> {
    for directory in command.attached_directories() {
        if removed_at(txn, directory)?.is_some() {
            return Err(Errno::ENOENT.into());
        }
    }
    Ok(())
}

/// ENOENT for a delivered create that its client has made after the removal. An earlier one is
/// applied, because its file may be open.
pub(super) fn refuse_delivered<V: View>(txn: &mut Txn<'_, V>, directory: InodeId) -> Result<(), OpError> {
    match removed_at(txn, directory)? {
        Some(time) if time < txn.now() => Err(Errno::ENOENT.into()),
        _ => Ok(()),
    }
}

/// The time at which the tree of a directory was detached, as far as this shard knows.
fn removed_at<V: View>(txn: &mut Txn<'_, V>, directory: InodeId) -> Result<Option<Timestamp>, EngineError> {
    if txn.detached_count == 0 || txn.level() < FeatureLevel::REMOVED_TREES {
        return Ok(None);
    }
    match read::ancestry(txn, txn.slots(), txn.projects(), directory)? {
        Ancestry::Removed(top) => Ok(txn.head(top)?.map(|head| head.ctime)),
        Ancestry::Attached | Ancestry::Continues(_) => Ok(None),
    }
}

/// ENOTEMPTY if a directory below `top` has a snapshot, and EBUSY if it is a tenant's root. E2BIG
/// if too many such directories are in other shards.
pub(super) fn refuse_kept_directories<V: View>(txn: &mut Txn<'_, V>, top: InodeId, head: &Head) -> Result<(), OpError> {
    let has_subdirectories = head.nlink > 2 || head.is_fragmented();
    if !has_subdirectories || txn.level() < FeatureLevel::REMOVED_TREES {
        return Ok(());
    }
    let mut outside = BTreeSet::from([InodeId::ROOT]);
    let mut unknown = BTreeSet::new();
    for (directory, errno) in kept_directories(txn, head)? {
        match locate(txn, directory, top, &mut outside)? {
            Location::Inside => return Err(errno.into()),
            Location::Outside => {}
            Location::Unknown(ancestor) => _ = unknown.insert(ancestor),
        }
    }
    match unknown.len() {
        0 => Ok(()),
        1..=PATHS_PER_DETACH_MAX => Err(OpError::Wants(unknown.into_iter().map(Want::Path).collect())),
        _ => Err(Errno::E2BIG.into()),
    }
}

/// The directories that must not be below a directory with this head, each with its refusal.
fn kept_directories<V: View>(txn: &Txn<'_, V>, head: &Head) -> Result<Vec<(InodeId, Errno)>, EngineError> {
    // Read from the record, because the transaction of a dry run has no list.
    let list = txn.get(&snapshots::key(txn.shard()))?.map(|value| snapshots::decode(&value)).transpose()?;
    let mut kept: Vec<_> =
        list.unwrap_or_default().live.iter().map(|snapshot| (snapshot.directory, Errno::ENOTEMPTY)).collect();
    // Tenants are never nested.
    if txn.projects().tenant_of(head.project).is_none() {
        let tenants = txn.projects().rows.iter().filter(|(_, row)| row.tenant.is_some());
        kept.extend(tenants.map(|(id, _)| (id.directory(), Errno::EBUSY)));
    }
    Ok(kept)
}

/// The place of a directory in relation to a tree.
enum Location {
    Inside,
    Outside,
    /// The shard of this ancestor must report its path.
    Unknown(InodeId),
}

/// Walks up from a directory. `outside` has the directories that earlier walks have found outside.
fn locate<V: View>(
    txn: &mut Txn<'_, V>,
    directory: InodeId,
    top: InodeId,
    outside: &mut BTreeSet<InodeId>,
) -> Result<Location, OpError> {
    let mut path = Vec::new();
    let mut at = directory;
    while !outside.contains(&at) {
        if at == top {
            return Ok(Location::Inside);
        }
        if path.len() >= ANCESTORS_PER_RENAME_MAX {
            return Err(Errno::ELOOP.into());
        }
        path.push(at);
        let head = if txn.owns(at.slot()) {
            // A prepared change may be moving it into the tree.
            if txn.locks().is_inode_locked(at) {
                return Err(OpError::Busy);
            }
            txn.head(at)?
        } else {
            let Some(reported) = txn.remote.inode(at) else { return Ok(Location::Unknown(at)) };
            reported
        };
        match head {
            Some(head) if head.is_dir() && head.flags & DETACHED == 0 => at = head.parent,
            _ => break,
        }
    }
    outside.extend(path);
    Ok(Location::Outside)
}
