//! Fragments: creating them, moving names to them, and copying their directory's attributes to
//! them.
//!
//! Not here: driving the move (metaserver), and hashing names (`pando_types::fragments`).
//! Invariants: a frozen name does not change until it has moved. A fragment takes each batch once,
//! even from late or repeated commands. No lookup goes to a fragment before the name is there.

use pando_types::command::{AttrChange, SetTime};
use pando_types::fragments::{Cut, Fragments, MovedName};
use pando_types::intent::{Step, Want};
use pando_types::limits::ANCESTORS_PER_RENAME_MAX;
use pando_types::reach::SlotLink;
use pando_types::{Errno, FeatureLevel, FileKind, Format, FormatVersion, InodeId, Reply, SlotId, codec};

use super::names::{self, DentryPosition};
use super::{OpError, acl, delegation, setattr, xattr};
use crate::error::{Corrupt, EngineError};
use crate::keys::dentry;
use crate::keys::inode::{HAS_DEFAULT_ACL, Head, IS_FRAGMENT, IS_FRAGMENTED, Inode};
use crate::keys::moving;
use crate::kv::View;
use crate::txn::Txn;
use pando_types::acl::DEFAULT_XATTR;

const MAP_VERSION: &FormatVersion = Format::FragmentMap.only();
const CUT_VERSION: &FormatVersion = Format::FragmentCut.only();

/// ENOENT, ENOTDIR, EBUSY; EINVAL if `slots` is empty, or has a duplicate or invalid slot.
pub(super) fn fragment<V: View>(txn: &mut Txn<'_, V>, id: InodeId, slots: &[SlotId]) -> Result<Reply, OpError> {
    if !txn.owns(id.slot()) {
        return Ok(Reply::Elsewhere);
    }
    let head = names::directory(txn, id)?;
    if head.flags & (IS_FRAGMENT | IS_FRAGMENTED) != 0 || super::detach::is_detached(txn, id)? {
        return Ok(Reply::Done);
    }
    refuse_delegated_ancestor(txn, id, &head)?;
    refuse_before_late_delivery(txn, id)?;
    let twice = slots.iter().enumerate().any(|(at, slot)| slots[..at].contains(slot));
    if slots.is_empty() || twice || slots.iter().any(|slot| slot.0 >= SlotId::COUNT) {
        return Err(Errno::EINVAL.into());
    }
    let unknown = |slot: &&SlotId| !txn.owns(**slot) && txn.remote.new_directory(**slot).is_none();
    let wants: Vec<Want> = slots.iter().filter(unknown).map(|slot| Want::NewDirectory(*slot)).collect();
    if !wants.is_empty() {
        return Err(OpError::Wants(wants));
    }
    let mut parts = Vec::with_capacity(slots.len());
    for slot in slots {
        let known = txn.remote.new_directory(*slot);
        parts.push(known.map_or_else(|| txn.next_inode(*slot), |part| Ok(Some(part)))?.ok_or(Errno::ENOSPC)?);
    }
    let record = empty_fragment(id, &Head { birth: txn.generation(), ..head });
    let acl = if head.flags & HAS_DEFAULT_ACL != 0 { xattr::get(txn, id, DEFAULT_XATTR)? } else { None };
    for part in &parts {
        txn.link_slots(id, SlotLink { slot: part.slot(), has_directories: true });
        if txn.owns(part.slot()) {
            txn.insert(*part, record.clone())?;
            acl.iter().try_for_each(|acl| xattr::put(txn, *part, DEFAULT_XATTR, acl))?;
        } else {
            let xattrs = acl.iter().map(|acl| (DEFAULT_XATTR.to_vec(), acl.clone())).collect();
            txn.remote.step(Step::InsertDirectory { inode: *part, record: record.encode(), xattrs });
        }
    }
    let inode = txn.inode_mut(id)?;
    inode.head.flags |= IS_FRAGMENTED;
    inode.tail = codec::encode(MAP_VERSION, &Fragments { parts, moved: Cut::Start });
    freeze(txn, id, Some(Cut::Start));
    Ok(Reply::Done)
}

/// A delegation covers all descendants in its slot, so it must be recalled before one is
/// fragmented or becomes a project.
pub(super) fn refuse_delegated_ancestor<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    head: &Head,
) -> Result<(), OpError> {
    let mut above = head.parent;
    for _ in 0..ANCESTORS_PER_RENAME_MAX {
        if above.slot() != id.slot() || above == InodeId::ROOT {
            break;
        }
        let head = names::existing_head(txn, above)?;
        names::refuse_delegated(txn, above, &head)?;
        above = head.parent;
    }
    Ok(())
}

/// EBUSY while the holder of a revoked delegation may still deliver names into the directory. A
/// delivery cannot reach a fragment.
fn refuse_before_late_delivery<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<(), OpError> {
    if txn.level() < FeatureLevel::GUARDED_CREATES {
        return Ok(());
    }
    let mut at = id;
    for _ in 0..ANCESTORS_PER_RENAME_MAX {
        if at.slot() != id.slot() || at == InodeId::ROOT {
            break;
        }
        if delegation::may_be_delivered(txn, at)? {
            return Err(Errno::EBUSY.into());
        }
        at = names::existing_head(txn, at)?.parent;
    }
    Ok(())
}

/// A new fragment. It has its directory's times and version 0, so that the combined attributes do
/// not change.
fn empty_fragment(directory: InodeId, head: &Head) -> Inode {
    let head = Head { nlink: 2, xattrs: 0, flags: IS_FRAGMENT, size: 0, version: 0, parent: directory, ..*head };
    Inode { head, tail: codec::encode(CUT_VERSION, &Cut::Start) }
}

/// Freezes the names before a cut. `None` ends the move.
fn freeze<V: View>(txn: &mut Txn<'_, V>, directory: InodeId, held: Option<Cut>) {
    let key = moving::key(txn.shard(), directory);
    match &held {
        Some(cut) => txn.put(key, moving::encode(cut)),
        None => txn.delete(key),
    }
    txn.locks_mut().freeze(directory, held);
}

/// Ends the move of a directory that is being removed.
pub(super) fn forget<V: View>(txn: &mut Txn<'_, V>, directory: InodeId) {
    if txn.locks().frozen_upto(directory).is_some() {
        freeze(txn, directory, None);
    }
}

/// Copies names into fragments. Busy if a fragment is locked or missing: its creation may still be
/// on the way. If it was removed with its directory, the sender stops retrying.
pub(super) fn take<V: View>(
    txn: &mut Txn<'_, V>,
    upto: &Cut,
    parts: &[(InodeId, Vec<MovedName>)],
) -> Result<Reply, OpError> {
    if parts.iter().any(|(part, _)| !txn.owns(part.slot())) {
        return Ok(Reply::Elsewhere);
    }
    let mut receivers = Vec::new();
    for (part, names) in parts {
        names::head(txn, *part)?.filter(|head| head.flags & IS_FRAGMENT != 0).ok_or(OpError::Busy)?;
        let taken = txn.inode(*part)?.ok_or(OpError::Busy)?.taken()?;
        if taken < *upto {
            receivers.push((*part, names));
        }
    }
    for (part, names) in receivers {
        for MovedName { name, inode, kind } in names {
            names::put_dentry(txn, DentryPosition { parent: part, name }, *inode, *kind);
        }
        let subdirectories = names.iter().filter(|moved| moved.kind == FileKind::Directory).count();
        let fragment = txn.inode_mut(part)?;
        fragment.head.size += names.len() as u64;
        fragment.head.nlink += subdirectories as u32;
        fragment.tail = codec::encode(CUT_VERSION, upto);
    }
    Ok(Reply::Done)
}

/// Removes the copied names and freezes the next `count`. Busy while the directory is locked.
pub(super) fn release<V: View>(txn: &mut Txn<'_, V>, id: InodeId, upto: &Cut, count: usize) -> Result<Reply, OpError> {
    if txn.locks().frozen_upto(id) != Some(upto) {
        return Ok(Reply::Done);
    }
    names::head(txn, id)?;
    let mut map = own_map(txn, id)?.ok_or_else(|| Corrupt(format!("names of directory {id} move without a map")))?;
    let released = first_names(txn, id, upto, usize::MAX)?;
    for moved in &released {
        txn.delete(dentry::key(id, &moved.name));
    }
    map.moved = upto.clone();
    let subdirectories = released.iter().filter(|moved| moved.kind == FileKind::Directory).count();
    let wrong = || Corrupt(format!("directory {id} has fewer entries or links than have moved"));
    let inode = txn.inode_mut(id)?;
    inode.head.size = inode.head.size.checked_sub(released.len() as u64).ok_or_else(wrong)?;
    inode.head.nlink = inode.head.nlink.checked_sub(subdirectories as u32).ok_or_else(wrong)?;
    inode.tail = codec::encode(MAP_VERSION, &map);
    let next = if *upto == Cut::End { None } else { Some(next_batch_end(txn, id, upto, count)?) };
    freeze(txn, id, next);
    Ok(Reply::Done)
}

/// The end of the next batch: after `count` names, but before the first name with an intent lock.
fn next_batch_end<V: View>(txn: &Txn<'_, V>, id: InodeId, upto: &Cut, count: usize) -> Result<Cut, EngineError> {
    let names = first_names(txn, id, &Cut::End, count)?;
    let next = match names.last() {
        Some(last) if names.len() == count => Cut::After(last.name.clone()),
        _ => Cut::End,
    };
    let Some(locked) = txn.locks().names_in(id).next().filter(|name| next.covers(name)) else { return Ok(next) };
    let before = names.into_iter().rfind(|moved| moved.name < *locked);
    Ok(before.map_or(upto.clone(), |last| Cut::After(last.name)))
}

/// Up to `limit` dentries of the directory itself before a cut.
fn first_names<V: View>(
    txn: &Txn<'_, V>,
    id: InodeId,
    upto: &Cut,
    limit: usize,
) -> Result<Vec<MovedName>, EngineError> {
    let (from, to) = dentry::until(id, upto);
    txn.scan(&from, &to, limit, dentry::moved)
}

/// Fails if the name has moved to a fragment, or is frozen.
pub(super) fn check_not_moved<V: View>(txn: &mut Txn<'_, V>, position: DentryPosition<'_>) -> Result<(), OpError> {
    let Some(map) = own_map(txn, position.parent)? else { return Ok(()) };
    if map.moved.covers(position.name) {
        return Err(OpError::Fragmented(position.parent, map));
    }
    let held = txn.locks().frozen_upto(position.parent).is_some_and(|held| held.covers(position.name));
    if held { Err(OpError::Busy) } else { Ok(()) }
}

/// The map of a directory of this shard, if it is fragmented.
pub(super) fn own_map<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Option<Fragments>, EngineError> {
    Ok(txn.inode(id)?.map(Inode::map).transpose()?.flatten())
}

/// The fragments of a directory with their heads. Busy if another change has locked one.
pub(super) fn parts<V: View>(txn: &mut Txn<'_, V>, id: InodeId, head: &Head) -> Result<Vec<(InodeId, Head)>, OpError> {
    if !head.is_fragmented() {
        return Ok(Vec::new());
    }
    let map = if txn.owns(id.slot()) { own_map(txn, id)? } else { txn.remote.map(id).cloned() };
    let parts = map.ok_or_else(|| Corrupt(format!("directory {id} has lost its map")))?.parts;
    let unknown = |part: &&InodeId| !txn.owns(part.slot()) && txn.remote.inode(**part).is_none();
    let wants: Vec<Want> = parts.iter().filter(unknown).map(|part| Want::Inode(*part)).collect();
    if !wants.is_empty() {
        return Err(OpError::Wants(wants));
    }
    parts.into_iter().map(|part| Ok((part, names::linked(txn, part)?))).collect()
}

/// Copies a change of a directory's attributes to its fragments.
pub(super) fn update_fragments<V: View>(
    txn: &mut Txn<'_, V>,
    parts: &[(InodeId, Head)],
    change: &AttrChange,
    default_acl: Option<&[u8]>,
) -> Result<(), OpError> {
    let now = txn.now();
    let stamp = |time: Option<SetTime>| time.map(|time| if time == SetTime::Now { SetTime::At(now) } else { time });
    let change = AttrChange { atime: stamp(change.atime), mtime: stamp(change.mtime), ..*change };
    for (part, _) in parts {
        if txn.owns(part.slot()) {
            update_local_fragment(txn, *part, &change, default_acl)?;
        } else {
            let default_acl = default_acl.map(<[u8]>::to_vec);
            txn.remote.step(Step::UpdateFragment { fragment: *part, change, default_acl });
        }
    }
    Ok(())
}

/// Copies a change of attributes to one fragment of this shard.
pub(super) fn update_local_fragment<V: View>(
    txn: &mut Txn<'_, V>,
    part: InodeId,
    change: &AttrChange,
    default_acl: Option<&[u8]>,
) -> Result<(), OpError> {
    setattr::change(txn, part, change)?;
    if let Some(value) = default_acl {
        let head = names::existing_head(txn, part)?;
        acl::set(txn, part, &head, DEFAULT_XATTR, value)?;
    }
    Ok(())
}
