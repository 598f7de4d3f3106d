//! Create: a name and a new inode.

use pando_types::attr::{MODE_BITS, MODE_SETGID};
use pando_types::command::{Create, NewNode};
use pando_types::intent::{Step, Want};
use pando_types::limits::{SUBDIRECTORIES_MAX, SYMLINK_BYTES_MAX};
use pando_types::project::Amount;
use pando_types::{Errno, FileKind, InodeId, ProjectId, Reply, SessionId, SlotId};

use super::names::{self, DentryPosition};
use super::quota::Growth;
use super::{OpError, acl};
use crate::keys::delegation::Delegation;
use crate::keys::inode::{DELEGATED, Head, Inode};
use crate::kv::View;
use crate::txn::Txn;

/// How a new inode gets its id, and whether it is delegated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Identity {
    /// The next id of its slot.
    Next,
    /// The next id, and the directory is delegated to this session. A directory that inherits ACLs
    /// is not delegated, because the client would have to apply them.
    Delegated(SessionId),
    /// A reserved id that the client has assigned.
    Given {
        id: InodeId,
        /// The project that has paid for the id, if any.
        payer: ProjectId,
    },
}

/// ENOENT, ENOTDIR, EEXIST, EMLINK, ENOSPC, EDQUOT; EINVAL for invalid arguments.
pub(super) fn create<V: View>(txn: &mut Txn<'_, V>, create: &Create) -> Result<Reply, OpError> {
    create_as(txn, create, Identity::Next)
}

/// Like [`create`], with a given [`Identity`].
pub(super) fn create_as<V: View>(txn: &mut Txn<'_, V>, create: &Create, identity: Identity) -> Result<Reply, OpError> {
    let position = DentryPosition { parent: create.parent, name: &create.name };
    let parent = names::directory(txn, create.parent)?;
    if names::entry(txn, position)?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    let slot = check(create, &parent)?;
    let inherited = acl::inherit(txn, create, &parent)?;
    let from = if let Identity::Given { payer, .. } = identity { payer } else { ProjectId::NONE };
    let growth = Growth { from, to: parent.project, amount: Amount::inodes(1) }.require(txn)?;
    let id = match identity {
        Identity::Given { id, .. } => id,
        _ if txn.owns(slot) => txn.next_inode(slot)?.ok_or(Errno::ENOSPC)?,
        _ => txn.remote.new_directory(slot).ok_or_else(|| OpError::Wants(vec![Want::NewDirectory(slot)]))?,
    };

    growth.spend(txn)?;
    let is_dir = create.node.kind() == FileKind::Directory;
    let mut inode = new_inode(txn, create, &parent);
    let mut delegated = false;
    if let Identity::Delegated(session) = identity
        && is_dir
        && inherited.xattrs().is_empty()
    {
        inode.head.flags |= DELEGATED;
        inode.tail = Delegation::new(session).encode();
        delegated = true;
    }
    inode.head.mode |= inherited.mode;
    let kind = inode.head.kind;
    let head = if txn.owns(slot) {
        txn.insert(id, inode)?;
        inherited.store(txn, id)?;
        names::existing_head(txn, id)?
    } else {
        let head = inode.head;
        // The shard that spends the allowance also books the inode, so that no round can miss it.
        txn.book(head.project, create.parent, head.charge().into())?;
        txn.remote.step(Step::InsertDirectory { inode: id, record: inode.encode(), xattrs: inherited.xattrs() });
        head
    };
    names::put_dentry(txn, position, id, kind);
    names::touch(txn, create.parent, 1, i32::from(is_dir))?;
    let attr = head.attr(id);
    Ok(if delegated { Reply::Delegated(attr) } else { Reply::Inode(attr) })
}

/// Whether `create` would give a file the owner, group and mode of `other`, and no ACL.
pub(super) fn has_same_permissions<V: View>(
    txn: &Txn<'_, V>,
    create: &Create,
    parent: &Head,
    other: &Head,
) -> Result<bool, OpError> {
    let inherited = acl::inherit(txn, create, parent)?;
    let new = new_inode(txn, create, parent).head;
    let is_same = (new.kind, new.uid, new.gid, inherited.mode) == (other.kind, other.uid, other.gid, other.mode);
    Ok(is_same && inherited.xattrs().is_empty())
}

/// Checks the arguments and returns the slot of the new inode.
fn check(create: &Create, parent: &Head) -> Result<SlotId, Errno> {
    match &create.node {
        NewNode::Directory { slot } if slot.0 >= SlotId::COUNT => Err(Errno::EINVAL),
        NewNode::Directory { .. } if parent.nlink >= SUBDIRECTORIES_MAX => Err(Errno::EMLINK),
        NewNode::Directory { slot } => Ok(*slot),
        NewNode::Symlink { target } if target.is_empty() => Err(Errno::ENOENT),
        NewNode::Symlink { target } if target.len() > SYMLINK_BYTES_MAX => Err(Errno::ENAMETOOLONG),
        NewNode::Symlink { target } if target.contains(&0) => Err(Errno::EINVAL),
        _ => Ok(create.parent.slot()),
    }
}

/// Builds the inode without its permission bits.
fn new_inode<V: View>(txn: &Txn<'_, V>, create: &Create, parent: &Head) -> Inode {
    let kind = create.node.kind();
    let mut head = Head::new(kind, txn.now(), txn.generation());
    head.project = parent.project;
    head.uid = create.uid;
    head.gid = create.gid;
    head.parent = parent.directory(create.parent);
    if parent.mode & MODE_SETGID != 0 {
        head.gid = parent.gid;
        head.mode |= if kind == FileKind::Directory { MODE_SETGID } else { 0 };
    }
    let mut tail = Vec::new();
    match &create.node {
        NewNode::Directory { .. } => head.nlink = 2,
        NewNode::Symlink { target } => tail.clone_from(target),
        NewNode::CharDevice { rdev } | NewNode::BlockDevice { rdev } => head.rdev = *rdev,
        NewNode::File | NewNode::Fifo | NewNode::Socket => {}
    }
    head.size = tail.len() as u64;
    head.mode &= MODE_BITS;
    Inode { head, tail }
}
