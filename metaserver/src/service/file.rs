//! The namespace: reads, and changes on their way to the log.

use std::sync::Arc;

use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::AnyView;
use pando_engine::{Kv, Locks, ReadError, read};
use pando_types::caller::Caller;
use pando_types::command::{CommandFacts, Create, NewNode};
use pando_types::fragments::Cut;
use pando_types::request::{ApplyChange, Content, DirectoryPage, InodeRef, Located, Partial, ReadDir};
use pando_types::{
    Attr, Command, Errno, FileKind, FileName, Fragments, FsError, InodeId, MapEpoch, OpId, Reply, ShardId, SlotId,
    XattrName,
};

use crate::intents;
use crate::locks;
use crate::placement;
use crate::read::is_new;
use crate::replicas::Replicas;
use crate::shard::Shard;
use crate::snapshots;

/// Carries out a change, unless it can be refused without the log: at its client's first try only, since after a refusal that
/// is not on record an earlier one that is still under way could yet take effect.
pub(super) async fn change(
    here: &Replicas,
    epoch: MapEpoch,
    ApplyChange { envelope, is_retry }: ApplyChange,
) -> Result<Reply, FsError> {
    envelope.validate()?;
    let CommandFacts { home, needs_space, .. } = envelope.command.facts();
    let session = envelope.op.session;
    let mut found: Option<Arc<Shard>> = None;
    for inode in home.iter() {
        let shard = here.shard_of(epoch, inode)?;
        if found.as_ref().is_some_and(|other| other.id != shard.id) {
            return Err(FsError::user(Errno::EXDEV));
        }
        found = Some(shard);
    }
    let shard = match found {
        Some(shard) => shard,
        None => here.led(ShardId(0))?,
    };
    shard.sessions.touch(session);
    if !is_retry && needs_space && here.is_short_of_room(shard.id)? {
        return Err(FsError::user(Errno::ENOSPC));
    }
    if let Command::Create(create) | Command::CreateDelegated(create) = &envelope.command {
        shard.crowds.created(create.parent, session);
    }
    if let Command::Create(create) | Command::CreateDelegated(create) = &envelope.command
        && !is_retry
    {
        let slot = create.parent.slot();
        let name_locked = |locks: &Locks| locks.is_name_locked(create.parent, &create.name);
        let known = shard.read_of(slot, name_locked, |view, slots| exists(view, slots, &shard, envelope.op, create));
        if known.await? {
            return Ok(Reply::Refused(Errno::EEXIST));
        }
    }
    if let Command::CreateSnapshot { .. } | Command::CreateUserSnapshot { .. } = &envelope.command {
        return snapshots::create(here, &shard, envelope).await;
    }
    if let Command::Lock { .. } = &envelope.command {
        return locks::change(here, &shard, envelope, !is_retry).await;
    }
    let mut envelope = envelope;
    if let Command::Create(create) | Command::CreateDelegated(create) = &mut envelope.command
        && let NewNode::Directory { slot } = &mut create.node
    {
        *slot = place(here, &shard, create.parent, &create.name)?;
    }
    intents::carry_out(here, &shard, envelope).await
}

/// See [`placement::slot_of_new_directory`]. How full the slot is need not be the newest figure.
fn place(here: &Replicas, shard: &Shard, parent: InodeId, name: &FileName) -> Result<SlotId, FsError> {
    let usage = read::usage(&shard.kv.view(), parent.slot()).map_err(|e| FsError::unavailable(e.to_string()))?;
    let (map, loads) = (here.cluster.map()?, here.loads.borrow().clone());
    Ok(placement::slot_of_new_directory(&map, &loads, usage.inodes, parent, name))
}

/// The name of a create that is certainly no retry exists: every rank of a job makes the same directory, and all but one
/// shall cost no log entry. A retry goes through the log, where its own earlier success is on record.
fn exists(
    view: &impl pando_engine::View,
    slots: &Slots,
    shard: &Shard,
    op: OpId,
    create: &Create,
) -> Result<bool, pando_engine::ReadError> {
    match read::lookup(view, slots, create.parent, &create.name) {
        Ok(Located::Fragmented(_)) => Ok(false),
        Ok(_) => is_new(view, shard.id, op),
        Err(pando_engine::ReadError::Refused(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

pub(super) async fn lookup(
    here: &Replicas,
    epoch: MapEpoch,
    caller: &Caller,
    parent: InodeId,
    name: FileName,
) -> Result<Located, FsError> {
    let shard = here.shard_of(epoch, parent)?;
    let locked = |locks: &Locks| locks.is_name_locked(parent, &name);
    let look = |view: &AnyView<'_>, slots: &Slots| {
        read::refuse_held(view, parent, caller.session)?;
        let found = read::lookup(view, slots, parent, &name)?;
        if let Located::Inode(InodeRef::Here(attr)) = &found {
            refuse_held(view, attr, caller)?;
        }
        Ok(found)
    };
    shard.read_of(parent.slot(), locked, look).await
}

/// What is seen of a directory that another client fills is outdated.
fn refuse_held(view: &AnyView<'_>, attr: &Attr, caller: &Caller) -> Result<(), ReadError> {
    match attr.kind {
        FileKind::Directory => read::refuse_held(view, attr.inode, caller.session),
        _ => Ok(()),
    }
}

pub(super) async fn getattr(
    here: &Replicas,
    epoch: MapEpoch,
    caller: &Caller,
    inode: InodeId,
) -> Result<Partial<Attr>, FsError> {
    let shard = here.shard_of(epoch, inode)?;
    let locked = |locks: &Locks| locks.is_inode_locked(inode);
    let look = |view: &AnyView<'_>, _: &Slots| {
        let (attr, map) = read::getattr_and_map(view, inode)?;
        refuse_held(view, &attr, caller).map(|()| with_map(map, attr))
    };
    shard.read_of(inode.slot(), locked, look).await
}

/// An answer of a directory, which is not the whole answer if it is fragmented. As long as no name has moved it is, and the
/// fragments may not be there yet.
pub(super) fn with_map<T>(map: Option<Fragments>, own: T) -> Partial<T> {
    Partial { own, fragments: map.filter(|map| map.moved > Cut::Start) }
}

/// What no change of several shards changes: no lock is in the way.
async fn own<T>(
    here: &Replicas,
    epoch: MapEpoch,
    inode: InodeId,
    read: impl Fn(&AnyView<'_>) -> Result<T, ReadError>,
) -> Result<T, FsError> {
    here.shard_of(epoch, inode)?.read_of(inode.slot(), |_| false, |view, _| read(view)).await
}

pub(super) async fn content(here: &Replicas, epoch: MapEpoch, inode: InodeId, offset: u64) -> Result<Content, FsError> {
    own(here, epoch, inode, |view| read::content(view, inode, offset)).await
}

pub(super) async fn readdir(
    here: &Replicas,
    epoch: MapEpoch,
    caller: &Caller,
    inode: InodeId,
    page: ReadDir,
) -> Result<Partial<DirectoryPage>, FsError> {
    let shard = here.shard_of(epoch, inode)?;
    let locked = |locks: &Locks| locks.has_names_in(inode);
    let look = |view: &AnyView<'_>, slots: &Slots| {
        read::refuse_held(view, inode, caller.session)?;
        let page = read::readdir(view, slots, inode, page.after.as_ref(), page.plus, page.limit)?;
        Ok(with_map(read::map(view, inode)?, page))
    };
    shard.read_of(inode.slot(), locked, look).await
}

pub(super) async fn readlink(here: &Replicas, epoch: MapEpoch, inode: InodeId) -> Result<Vec<u8>, FsError> {
    own(here, epoch, inode, |view| read::readlink(view, inode)).await
}

pub(super) async fn getxattr(
    here: &Replicas,
    epoch: MapEpoch,
    inode: InodeId,
    name: XattrName,
) -> Result<Vec<u8>, FsError> {
    own(here, epoch, inode, |view| read::getxattr(view, inode, &name)).await
}

pub(super) async fn listxattr(here: &Replicas, epoch: MapEpoch, inode: InodeId) -> Result<Vec<XattrName>, FsError> {
    own(here, epoch, inode, |view| read::listxattr(view, inode)).await
}

pub(super) async fn parent(here: &Replicas, epoch: MapEpoch, inode: InodeId) -> Result<InodeRef, FsError> {
    let shard = here.shard_of(epoch, inode)?;
    let locked = |locks: &Locks| locks.is_inode_locked(inode);
    shard.read_of(inode.slot(), locked, |view, slots| read::parent(view, slots, inode)).await
}
