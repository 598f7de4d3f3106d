//! Removes a whole tree: its name at once, and its inodes step by step.
//!
//! A purge removes files like unlink and detaches subdirectories, so no step recurses. Not here:
//! repeating the steps (metaserver). Invariant: a tree stays charged to its project until it is
//! gone.

use pando_types::fragments::MovedName;
use pando_types::intent::Step;
use pando_types::limits::ENTRIES_PER_PURGE_MAX;
use pando_types::{Errno, FeatureLevel, FileKind, FileName, InodeId, Reply, SessionId, Timestamp};

use super::names::{self, DentryPosition};
use super::{OpError, fragment, removed_trees, retag, unlink};
use crate::effect::Effect;
use crate::error::EngineError;
use crate::keys::inode::{DETACHED, Head};
use crate::keys::{after, dentry, detached};
use crate::kv::View;
use crate::txn::Txn;

/// ENOENT, ENOTDIR; ENOTEMPTY if the tree has snapshots; EBUSY if it has a tenant's root; E2BIG.
pub(super) fn detach<V: View>(
    txn: &mut Txn<'_, V>,
    parent: InodeId,
    name: &FileName,
    id: InodeId,
) -> Result<Reply, OpError> {
    let position = DentryPosition { parent, name };
    names::directory(txn, parent)?;
    let (_, kind) = names::entry(txn, position)?.filter(|(found, _)| *found == id).ok_or(Errno::ENOENT)?;
    if kind != FileKind::Directory {
        return Err(Errno::ENOTDIR.into());
    }
    check_entry(txn, position, id)?;
    if txn.snapshots().include_directory(id) {
        return Err(Errno::ENOTEMPTY.into());
    }
    let head = names::linked(txn, id)?;
    removed_trees::refuse_kept_directories(txn, id, &head)?;
    remove_subdirectory(txn, position, id, txn.now())?;
    Ok(Reply::Done)
}

/// Checks that a name can be removed in this command.
fn check_entry<V: View>(txn: &mut Txn<'_, V>, position: DentryPosition<'_>, id: InodeId) -> Result<(), OpError> {
    names::entry(txn, position)?;
    let head = names::linked(txn, id)?;
    if head.is_dir() {
        retag::refuse_tenant_root(txn, id)?;
        names::refuse_delegated(txn, id, &head)?;
    }
    Ok(())
}

fn remove_subdirectory<V: View>(
    txn: &mut Txn<'_, V>,
    position: DentryPosition<'_>,
    id: InodeId,
    removed_at: Timestamp,
) -> Result<(), EngineError> {
    names::remove_dentry(txn, position);
    names::touch(txn, position.parent, -1, -1)?;
    mark(txn, id, removed_at)
}

/// Puts a directory without a name, or a fragment of one, on the list of its shard.
pub(super) fn mark<V: View>(txn: &mut Txn<'_, V>, id: InodeId, removed_at: Timestamp) -> Result<(), EngineError> {
    if !txn.owns(id.slot()) {
        txn.remote.step(Step::Detach { inode: id });
        return Ok(());
    }
    if names::existing_head(txn, id)?.directory(id) == id {
        let head = &mut txn.inode_mut(id)?.head;
        head.parent = InodeId::ROOT;
        head.flags |= DETACHED;
    }
    record_removal_time(txn, id, removed_at)?;
    if !is_detached(txn, id)? {
        txn.put(detached::key(id), detached::encode(None));
        txn.detached_count += 1;
    }
    txn.effect(Effect::Detached);
    Ok(())
}

/// The ctime of a detached directory is the time at which its tree lost its name.
fn record_removal_time<V: View>(txn: &mut Txn<'_, V>, id: InodeId, time: Timestamp) -> Result<(), EngineError> {
    if txn.level() >= FeatureLevel::REMOVED_TREES {
        txn.inode_mut(id)?.head.ctime = time;
    }
    Ok(())
}

pub(super) fn is_detached<V: View>(txn: &Txn<'_, V>, id: InodeId) -> Result<bool, EngineError> {
    Ok(txn.get(&detached::key(id))?.is_some())
}

/// Takes a directory off the list.
pub(super) fn forget<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<(), EngineError> {
    if is_detached(txn, id)? {
        txn.delete(detached::key(id));
        debug_assert!(txn.detached_count > 0, "directory {id} was detached, and not counted");
        txn.detached_count = txn.detached_count.saturating_sub(1);
    }
    Ok(())
}

/// Takes one step. Does nothing for a directory that is not detached.
pub(super) fn purge<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Reply, OpError> {
    let Some(record) = txn.get(&detached::key(id))?.filter(|_| txn.owns(id.slot())) else {
        return Ok(Reply::Reclaimed { inodes: 0 });
    };
    let head = names::directory(txn, id)?;
    let inodes = match head.size {
        0 => remove_empty(txn, id, &head)?,
        _ => remove_entries(txn, id, &head, detached::decode(&record)?)?,
    };
    Ok(Reply::Reclaimed { inodes })
}

fn remove_empty<V: View>(txn: &mut Txn<'_, V>, id: InodeId, head: &Head) -> Result<u64, OpError> {
    // A fragment goes with its directory.
    if head.directory(id) != id {
        forget(txn, id)?;
        return Ok(1);
    }
    let mut parts = fragment::parts(txn, id, head)?;
    parts.retain(|(_, part)| part.size > 0);
    if !parts.is_empty() {
        parts.into_iter().try_for_each(|(part, _)| mark(txn, part, head.ctime))?;
        return Ok(0);
    }
    names::linked(txn, id)?;
    let all = unlink::removable_directories(txn, id, head)?;
    all.into_iter().try_for_each(|part| unlink::remove_directory(txn, part))?;
    Ok(1)
}

fn remove_entries<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    head: &Head,
    done_upto: Option<FileName>,
) -> Result<u64, OpError> {
    // The scan resumes after the removed names, because passing over them is slow.
    let prefix = dentry::prefix(id);
    let mut entries = Vec::new();
    for from in done_upto.map(|name| dentry::key(id, &name)).into_iter().chain([prefix.clone()]) {
        if entries.is_empty() {
            entries = txn.scan(&from, &after(&prefix), ENTRIES_PER_PURGE_MAX, dentry::moved)?;
        }
    }
    // An entry that needs another shard or has to wait comes first in the next step.
    for (index, MovedName { name, inode, .. }) in entries.iter().enumerate() {
        match check_entry(txn, DentryPosition { parent: id, name }, *inode) {
            Ok(()) => {}
            Err(error) if index == 0 || matches!(error, OpError::Engine(_)) => return Err(error),
            Err(_) => {
                entries.truncate(index);
                break;
            }
        }
    }
    txn.keeps_orphans = true;
    for MovedName { name, inode, kind } in &entries {
        let position = DentryPosition { parent: id, name };
        if *kind == FileKind::Directory {
            remove_subdirectory(txn, position, *inode, head.ctime)?;
        } else {
            names::remove_dentry(txn, position);
            names::touch(txn, id, -1, 0)?;
            names::drop_link(txn, *inode, position.as_link(head), SessionId::LEADER, None)?;
        }
    }
    record_removal_time(txn, id, head.ctime)?;
    txn.put(detached::key(id), detached::encode(entries.last().map(|entry| &entry.name)));
    Ok(entries.len() as u64)
}
