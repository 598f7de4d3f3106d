//! Delegations: reserving inode ids, delivering a client's local changes, and revoking.
//!
//! Not here: recalls (metaserver).
//! Invariants: an id that a client assigns was reserved for it and is used once. A refused change
//! in a delivery has no effect, and the other changes are applied.

use pando_types::command::{Create, NewNode};
use pando_types::delegation::{Delivered, Delivery, LocalChange};
use pando_types::limits::{CHANGES_PER_DELIVERY_MAX, INODES_PER_RESERVE_MAX};
use pando_types::{Errno, FileName, InodeId, ProjectId, Reply, SessionId};

use super::commit::growth::{self, Part};
use super::{OpError, commit, create, names, reservation, setattr};
use crate::error::EngineError;
use crate::keys::delegation::Delegation;
use crate::keys::inode::{DELEGATED, Head, Inode};
use crate::keys::reservation::Reservation;
use crate::kv::View;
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

/// ENOENT, ESTALE (the session has no active delegation), ENOSPC, EDQUOT. A quota may lower the
/// count.
pub(super) fn reserve<V: View>(
    txn: &mut Txn<'_, V>,
    session: SessionId,
    id: InodeId,
    count: u32,
) -> Result<Reply, OpError> {
    let head = names::directory(txn, id)?;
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
    names::directory(txn, *directory)?;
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
        let done = execute(txn, (&mut delegation, &mut paid), change);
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
        inode.head.flags &= !DELEGATED;
    }
    Ok(Reply::Delivered(replies))
}

/// The changes that may grow a project.
fn parts(changes: &[Delivered], mut paid: Reservation) -> impl Iterator<Item = Part<'_>> + Clone {
    changes.iter().filter_map(move |delivered| match &delivered.change {
        LocalChange::Create { create, inode } => {
            Some(Part::Create { parent: create.parent, inode: *inode, payer: paid.take() })
        }
        LocalChange::Commit(commit) => Some(Part::Commit(commit)),
        LocalChange::SetAttr { .. } => None,
    })
}

/// Whether all inodes of a change are in the directory's slot, and so in this shard.
fn is_within(directory: InodeId, delivered: &Delivered) -> bool {
    let slot = directory.slot();
    match &delivered.change {
        LocalChange::Create { create, inode } => {
            let children_slot = if let NewNode::Directory { slot } = &create.node { *slot } else { slot };
            [create.parent.slot(), inode.slot(), children_slot].iter().all(|other| *other == slot)
        }
        LocalChange::SetAttr { inode, .. } => inode.slot() == slot,
        LocalChange::Commit(commit) => commit.files.iter().all(|file| file.inode.slot() == slot),
    }
}

fn is_locked<V: View>(txn: &Txn<'_, V>, delivered: &Delivered) -> bool {
    let locked = |parent: InodeId, name: &FileName| {
        txn.locks().is_inode_locked(parent) || txn.locks().is_name_locked(parent, name)
    };
    matches!(&delivered.change, LocalChange::Create { create, .. } if locked(create.parent, &create.name))
}

fn execute<V: View>(
    txn: &mut Txn<'_, V>,
    (delegation, paid): (&mut Delegation, &mut Reservation),
    change: &LocalChange,
) -> Result<Reply, OpError> {
    match change {
        LocalChange::Create { create, inode } => create_with_reserved_id(txn, delegation, create, *inode, paid.take()),
        LocalChange::SetAttr { inode, change } => setattr::setattr(txn, *inode, change, None).map(|_| Reply::Done),
        LocalChange::Commit(commit) => commit::commit_within_allowance(txn, commit),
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
    create::create_as(txn, create, create::Identity::Given { id, payer }).map(|_| Reply::Done)
}

/// Revokes a delegation, unless another session holds it.
pub(super) fn revoke<V: View>(txn: &mut Txn<'_, V>, id: InodeId, holder: SessionId) -> Result<Reply, OpError> {
    // A split may have moved the directory to another shard.
    if !txn.owns(id.slot()) {
        return Ok(Reply::Elsewhere);
    }
    if load(txn, id)?.is_some_and(|delegation| delegation.holder == holder) {
        txn.inode_mut(id)?.head.flags &= !DELEGATED;
        reservation::end(txn, id)?;
    }
    Ok(Reply::Done)
}
