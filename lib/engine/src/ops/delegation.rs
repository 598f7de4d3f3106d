//! Delegations: adopting, reserving inode ids, delivering a client's changes, and revoking.
//!
//! Not here: recalls (metaserver).
//! Invariants: an id that a client assigns was reserved for it and is used once. A refused change
//! in a delivery has no effect, and the other changes are applied.

use pando_types::command::{Create, NewNode, Rename, RenameMode};
use pando_types::delegation::{Delivered, Delivery, LocalChange, conflict_name};
use pando_types::limits::{CHANGES_PER_DELIVERY_MAX, INODES_PER_RESERVE_MAX};
use pando_types::{Errno, FeatureLevel, FileKind, FileName, InodeId, ProjectId, Reply, SessionId};

use super::commit::growth::{self, Part};
use super::names::DentryPosition;
use super::{
    OpError, commit, create, late_removal, logged, names, removed_trees, rename, reservation, setattr, unlink,
};
use crate::error::EngineError;
use crate::keys::delegation::Delegation;
use crate::keys::inode::{ADOPTED, DELEGATED, Head, IS_FRAGMENT, IS_FRAGMENTED, Inode};
use crate::keys::reservation::Reservation;
use crate::kv::View;
use crate::read;
use crate::txn::Txn;

/// The holder of an active delegation on a directory of this shard.
pub(super) fn holder<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    head: &Head,
) -> Result<Option<SessionId>, EngineError> {
    if head.flags & DELEGATED == 0 || !txn.owns(id.slot()) {
        return Ok(None);
    }
    Ok(load(txn, id)?.map(|delegation| delegation.holder))
}

fn load<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Option<Delegation>, EngineError> {
    Ok(txn.inode(id)?.map(Inode::delegation).transpose()?.flatten())
}

/// Whether a directory has a delegation, even a revoked one, whose holder may still deliver.
pub(super) fn may_be_delivered<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<bool, EngineError> {
    match load(txn, id)? {
        Some(delegation) => super::session::may_return(txn, delegation.holder),
        None => Ok(false),
    }
}

/// The directory of a command that only its holder may send. A recall helps no other sender.
fn own_directory<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Head, OpError> {
    match names::directory(txn, id) {
        Err(OpError::Held { .. }) if txn.level() >= FeatureLevel::RESUMED_DELEGATIONS => Err(Errno::ESTALE.into()),
        found => found,
    }
}

/// Delegates an existing directory. ENOENT, ENOTDIR, EBUSY.
pub(super) fn adopt<V: View>(txn: &mut Txn<'_, V>, session: SessionId, id: InodeId) -> Result<Reply, OpError> {
    let head = names::head(txn, id)?.ok_or(Errno::ENOENT)?;
    if !head.is_dir() {
        return Err(Errno::ENOTDIR.into());
    }
    let has_holder = may_be_delivered(txn, id)?;
    let is_plain = head.xattrs == 0 && head.flags & (DELEGATED | IS_FRAGMENT | IS_FRAGMENTED) == 0;
    if has_holder || !is_plain || txn.locks().has_names_in(id) || session == SessionId::LEADER {
        return Err(Errno::EBUSY.into());
    }
    let inode = txn.inode_mut(id)?;
    inode.head.flags |= DELEGATED | ADOPTED;
    inode.tail = Delegation::new(session).encode();
    Ok(Reply::Adopted(head.attr(id), txn.now()))
}

/// ENOENT, ESTALE (the directory has no delegation), EBUSY (its holder's session is still open).
pub(super) fn resume<V: View>(txn: &mut Txn<'_, V>, session: SessionId, id: InodeId) -> Result<Reply, OpError> {
    if !names::head(txn, id)?.ok_or(Errno::ENOENT)?.is_dir() {
        return Err(Errno::ENOTDIR.into());
    }
    let mut delegation = load(txn, id)?.ok_or(Errno::ESTALE)?;
    if delegation.holder != session && txn.session_alive(delegation.holder)? {
        return Err(Errno::EBUSY.into());
    }
    delegation.holder = session;
    txn.inode_mut(id)?.tail = delegation.encode();
    Ok(Reply::Done)
}

/// Refuses a directory that another client has adopted. Call it before a change that needs only
/// the directory's inode id, which the sender may have learned before the delegation began.
pub(super) fn refuse_adopted<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<(), OpError> {
    match txn.head(id)? {
        Some(head) if head.flags & ADOPTED != 0 => names::refuse_delegated(txn, id, &head),
        _ => Ok(()),
    }
}

/// ENOENT, ESTALE (the session has no active delegation), ENOSPC, EDQUOT. A quota may lower the
/// count.
pub(super) fn reserve<V: View>(
    txn: &mut Txn<'_, V>,
    session: SessionId,
    id: InodeId,
    count: u32,
) -> Result<Reply, OpError> {
    let head = own_directory(txn, id)?;
    if head.flags & DELEGATED == 0 || count == 0 || count > INODES_PER_RESERVE_MAX {
        return Err(Errno::ESTALE.into());
    }
    let mut delegation = load(txn, id)?.filter(|delegation| delegation.holder == session).ok_or(Errno::ESTALE)?;
    let count = reservation::affordable(txn, head.project, count)?;
    let first = txn.next_inodes(id.slot(), count)?.ok_or(Errno::ENOSPC)?;
    if !delegation.reserve(first, count) {
        return Err(Errno::ENOSPC.into());
    }
    txn.inode_mut(id)?.tail = delegation.encode();
    reservation::add(txn, id, head.project, count)?;
    Ok(Reply::Reserved { first, count })
}

/// ENOENT (the directory was removed), ESTALE (the session is not the recorded holder), EINVAL.
pub(super) fn deliver<V: View>(
    txn: &mut Txn<'_, V>,
    session: SessionId,
    delivery: &Delivery,
) -> Result<Reply, OpError> {
    let Delivery { directory, changes, last } = delivery;
    let is_revoked = own_directory(txn, *directory)?.flags & DELEGATED == 0;
    let mut delegation =
        load(txn, *directory)?.filter(|delegation| delegation.holder == session).ok_or(Errno::ESTALE)?;
    if changes.len() > CHANGES_PER_DELIVERY_MAX || !changes.iter().all(|delivered| is_within(*directory, delivered)) {
        return Err(Errno::EINVAL.into());
    }
    if changes.iter().any(|delivered| is_locked(txn, delivered)) {
        return Err(OpError::Busy);
    }
    let mut paid = reservation::load(txn, *directory)?;
    growth::require(txn, parts(changes, paid))?;
    let now = txn.now();
    let mut replies = Vec::with_capacity(changes.len());
    for Delivered { time, change } in changes {
        txn.set_now((*time).min(now));
        let done = execute(txn, (&mut delegation, &mut paid), change, is_revoked);
        txn.set_now(now);
        replies.push(match done {
            Ok(reply) => reply,
            Err(OpError::Refused(errno)) => Reply::Refused(errno),
            // Locks were checked above, and all inodes are in this shard.
            Err(OpError::Busy | OpError::Wants(_) | OpError::Held { .. } | OpError::NeedsMove { .. }) => {
                Reply::Refused(Errno::EINVAL)
            }
            // The allowance was checked above to be all that the quota has left.
            Err(OpError::Short(_)) => Reply::Refused(Errno::EDQUOT),
            // The delegation was revoked, and the directory has been fragmented since.
            Err(OpError::Fragmented(..)) => Reply::Refused(Errno::EAGAIN),
            Err(error @ OpError::Engine(_)) => return Err(error),
        });
    }
    reservation::store(txn, *directory, if *last { Reservation::default() } else { paid })?;
    let inode = txn.inode_mut(*directory)?;
    inode.tail = if *last { Vec::new() } else { delegation.encode() };
    if *last {
        inode.head.flags &= !(DELEGATED | ADOPTED);
    }
    Ok(Reply::Delivered(replies))
}

/// The changes that may grow a project.
fn parts(changes: &[Delivered], mut paid: Reservation) -> impl Iterator<Item = Part<'_>> + Clone {
    changes.iter().filter_map(move |delivered| match &delivered.change {
        LocalChange::Create { create, inode } | LocalChange::CreateGuarded { create, inode } => {
            Some(Part::Create { parent: create.parent, inode: *inode, payer: paid.take() })
        }
        LocalChange::Commit(commit) | LocalChange::CommitLogged(commit, _) | LocalChange::CommitGuarded(commit, ..) => {
            Some(Part::Commit(commit))
        }
        LocalChange::SetAttr { .. }
        | LocalChange::Remove { .. }
        | LocalChange::RemoveGuarded { .. }
        | LocalChange::Rename { .. } => None,
    })
}

/// Whether all inodes of a change are in the directory's slot, and so in this shard.
fn is_within(directory: InodeId, delivered: &Delivered) -> bool {
    let slot = directory.slot();
    match &delivered.change {
        LocalChange::Create { create, inode } | LocalChange::CreateGuarded { create, inode } => {
            let children_slot = if let NewNode::Directory { slot } = &create.node { *slot } else { slot };
            [create.parent.slot(), inode.slot(), children_slot].iter().all(|other| *other == slot)
        }
        LocalChange::SetAttr { inode, .. } => inode.slot() == slot,
        LocalChange::Remove { parent, inode, .. } | LocalChange::RemoveGuarded { parent, inode, .. } => {
            parent.slot() == slot && inode.slot() == slot
        }
        LocalChange::Rename { rename, inode } => {
            [rename.parent, rename.new_parent, *inode].iter().all(|other| other.slot() == slot)
        }
        LocalChange::Commit(commit) | LocalChange::CommitLogged(commit, _) | LocalChange::CommitGuarded(commit, ..) => {
            commit.files.iter().all(|file| file.inode.slot() == slot)
        }
    }
}

fn is_locked<V: View>(txn: &Txn<'_, V>, delivered: &Delivered) -> bool {
    let locked = |parent: InodeId, name: &FileName| {
        txn.locks().is_inode_locked(parent) || txn.locks().is_name_locked(parent, name)
    };
    let is_held = |inode: InodeId| txn.locks().is_inode_locked(inode) || txn.locks().is_position_locked(inode);
    match &delivered.change {
        LocalChange::Create { create, .. } | LocalChange::CreateGuarded { create, .. } => {
            locked(create.parent, &create.name)
        }
        LocalChange::Remove { parent, name, inode } | LocalChange::RemoveGuarded { parent, name, inode, .. } => {
            locked(*parent, name) || is_held(*inode)
        }
        LocalChange::Rename { rename: Rename { parent, name, new_parent, new_name, .. }, inode } => {
            locked(*parent, name) || locked(*new_parent, new_name) || is_held(*inode)
        }
        LocalChange::SetAttr { .. }
        | LocalChange::Commit(_)
        | LocalChange::CommitLogged(..)
        | LocalChange::CommitGuarded(..) => false,
    }
}

fn execute<V: View>(
    txn: &mut Txn<'_, V>,
    (delegation, paid): (&mut Delegation, &mut Reservation),
    change: &LocalChange,
    is_revoked: bool,
) -> Result<Reply, OpError> {
    match change {
        LocalChange::Create { create, inode } => {
            create_with_reserved_id(txn, delegation, create, *inode, paid.take()).map(|_| Reply::Done)
        }
        LocalChange::CreateGuarded { create, inode } => create_guarded(txn, delegation, create, *inode, paid.take()),
        LocalChange::SetAttr { inode, change } => setattr::setattr(txn, *inode, change, None).map(|_| Reply::Done),
        LocalChange::Commit(commit) => commit::commit_within_allowance(txn, commit),
        LocalChange::CommitLogged(files, object) => logged::commit(txn, files, object, commit::commit_within_allowance),
        LocalChange::CommitGuarded(files, object, guards) => {
            // Before the revocation no other client could reach the files.
            let guards = if is_revoked { &guards[..] } else { &[] };
            let holder = delegation.holder;
            match object {
                Some(object) => {
                    logged::commit(txn, files, object, |txn, files| commit::commit_files(txn, files, guards, holder))
                }
                None => commit::commit_files(txn, files, guards, holder),
            }
        }
        LocalChange::RemoveGuarded { inode, version, .. } if is_revoked && has_changed(txn, *inode, *version)? => {
            Err(Errno::ESTALE.into())
        }
        LocalChange::Remove { parent, name, inode } | LocalChange::RemoveGuarded { parent, name, inode, .. } => {
            let (name, kind) = &find_entry(txn, *parent, name, *inode)?;
            match kind {
                // The directory that holds this delivery's delegation must outlive it.
                FileKind::Directory if load(txn, *inode)?.is_some() => Err(Errno::EBUSY.into()),
                FileKind::Directory => unlink::rmdir(txn, *parent, name),
                FileKind::File if is_revoked && matches!(change, LocalChange::RemoveGuarded { .. }) => {
                    late_removal::unlink(txn, *parent, name, *inode)
                }
                _ => unlink::unlink(txn, SessionId::LEADER, *parent, name, None).map(|_| Reply::Done),
            }
        }
        // Only a file without data is renamed locally. Its client would overwrite that of another.
        LocalChange::Rename { inode, .. }
            if is_revoked && txn.level() >= FeatureLevel::GUARDED_CREATES && is_written(txn, *inode)? =>
        {
            Err(Errno::ESTALE.into())
        }
        LocalChange::Rename { rename, inode } => match find_entry(txn, rename.parent, &rename.name, *inode)? {
            (_, FileKind::Directory) => Err(Errno::EINVAL.into()),
            (name, _) => {
                let rename = Rename { name, mode: RenameMode::NoReplace, ..rename.clone() };
                rename::rename(txn, SessionId::LEADER, &rename).map(|_| Reply::Done)
            }
        },
    }
}

fn has_changed<V: View>(txn: &mut Txn<'_, V>, id: InodeId, version: u64) -> Result<bool, EngineError> {
    Ok(txn.head(id)?.is_some_and(|head| !read::has_same_content(&head, version)))
}

fn is_written<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<bool, EngineError> {
    Ok(txn.head(id)?.is_some_and(|head| head.kind == FileKind::File && head.size > 0))
}

/// The name or conflict name that refers to this inode. ENOENT if there is none: after a revocation
/// others may have changed it.
fn find_entry<V: View>(
    txn: &mut Txn<'_, V>,
    parent: InodeId,
    name: &FileName,
    id: InodeId,
) -> Result<(FileName, FileKind), OpError> {
    if let Some(kind) = kind_at(txn, DentryPosition { parent, name }, id)? {
        return Ok((name.clone(), kind));
    }
    if txn.level() < FeatureLevel::GUARDED_CREATES {
        return Err(Errno::ENOENT.into());
    }
    let name = conflict_name(name, id);
    let kind = kind_at(txn, DentryPosition { parent, name: &name }, id)?.ok_or(Errno::ENOENT)?;
    Ok((name, kind))
}

fn kind_at<V: View>(
    txn: &mut Txn<'_, V>,
    position: DentryPosition<'_>,
    id: InodeId,
) -> Result<Option<FileKind>, OpError> {
    Ok(names::entry(txn, position)?.filter(|(found, _)| *found == id).map(|(_, kind)| kind))
}

fn create_guarded<V: View>(
    txn: &mut Txn<'_, V>,
    delegation: &mut Delegation,
    create: &Create,
    id: InodeId,
    payer: ProjectId,
) -> Result<Reply, OpError> {
    match create_with_reserved_id(txn, delegation, create, id, payer) {
        Err(OpError::Refused(Errno::EEXIST)) => {
            let create = Create { name: conflict_name(&create.name, id), ..create.clone() };
            create::create_as(txn, &create, create::Identity::Given { id, payer })
        }
        created => created.map(|_| Reply::Done),
    }
}

fn create_with_reserved_id<V: View>(
    txn: &mut Txn<'_, V>,
    delegation: &mut Delegation,
    create: &Create,
    id: InodeId,
    payer: ProjectId,
) -> Result<Reply, OpError> {
    if !delegation.take(id) {
        return Err(Errno::EINVAL.into());
    }
    removed_trees::refuse_delivered(txn, create.parent)?;
    create::create_as(txn, create, create::Identity::Given { id, payer })
}

/// Revokes a delegation, unless another session holds it.
pub(super) fn revoke<V: View>(txn: &mut Txn<'_, V>, id: InodeId, holder: SessionId) -> Result<Reply, OpError> {
    // A split may have moved the directory to another shard.
    if !txn.owns(id.slot()) {
        return Ok(Reply::Elsewhere);
    }
    if load(txn, id)?.is_some_and(|delegation| delegation.holder == holder) {
        txn.inode_mut(id)?.head.flags &= !(DELEGATED | ADOPTED);
        reservation::end(txn, id)?;
    }
    Ok(Reply::Done)
}
