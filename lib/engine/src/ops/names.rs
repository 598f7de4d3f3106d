//! Reads and writes dentries and links for the commands in `ops/`.
//!
//! A record of another shard is read from that shard's facts, and a write to it becomes a step.

use pando_types::intent::{Step, Want};
use pando_types::limits::DIR_ENTRIES_WHOLE_MAX;
use pando_types::{Errno, FileKind, FileName, InodeId, SessionId};

use super::{OpError, border, delegation, fragment, orphan};
use crate::effect::Effect;
use crate::error::{Corrupt, EngineError};
use crate::keys::dentry::{self, Dentry};
use crate::keys::inode::{DETACHED, Head};
use crate::keys::{after, backlink};
use crate::kv::View;
use crate::txn::Txn;

/// The key of a dentry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct DentryPosition<'a> {
    pub parent: InodeId,
    pub name: &'a FileName,
}

impl DentryPosition<'_> {
    /// The position as inodes record it: a fragment is replaced by its directory. `head` is the
    /// head of `self.parent`.
    pub fn as_link(self, head: &Head) -> Self {
        DentryPosition { parent: head.directory(self.parent), ..self }
    }
}

/// `Effect::DirectoryLarge` is repeated each time a directory has grown by this many entries.
const LARGE_STEP: u64 = 1024;

/// The head of an inode in any shard. Busy if another change has locked it.
pub(super) fn head<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Option<Head>, OpError> {
    if !txn.owns(id.slot()) {
        return txn.remote.inode(id).ok_or_else(|| OpError::Wants(vec![Want::Inode(id)]));
    }
    if txn.locks().is_inode_locked(id) { Err(OpError::Busy) } else { Ok(txn.head(id)?) }
}

/// A directory that the client may change. ENOENT, ENOTDIR. For a directory of another shard, call
/// [`require_reported`] first.
pub(super) fn directory<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Head, OpError> {
    let head = head(txn, id)?.ok_or(Errno::ENOENT)?;
    if !head.is_dir() {
        return Err(Errno::ENOTDIR.into());
    }
    refuse_delegated(txn, id, &head)?;
    Ok(head)
}

/// Refuses a directory that is delegated to another client, which may have undelivered names in it.
pub(super) fn refuse_delegated<V: View>(txn: &mut Txn<'_, V>, id: InodeId, head: &Head) -> Result<(), OpError> {
    match delegation::holder(txn, id, head)? {
        Some(holder) if holder != txn.client => Err(OpError::Held { directory: id, holder }),
        _ => Ok(()),
    }
}

/// Fails with `Wants` if the dentry is in another shard and has not been reported.
pub(super) fn require_reported<V: View>(txn: &Txn<'_, V>, position: DentryPosition<'_>) -> Result<(), OpError> {
    if txn.owns(position.parent.slot()) || txn.remote.name(position.parent, position.name).is_some() {
        return Ok(());
    }
    Err(OpError::Wants(vec![Want::Name { parent: position.parent, name: position.name.clone() }]))
}

/// Looks up a name in any shard.
pub(super) fn entry<V: View>(
    txn: &mut Txn<'_, V>,
    position: DentryPosition<'_>,
) -> Result<Option<(InodeId, FileKind)>, OpError> {
    require_reported(txn, position)?;
    if let Some(entry) = txn.remote.name(position.parent, position.name) {
        return Ok(entry);
    }
    fragment::check_not_moved(txn, position)?;
    if txn.locks().is_name_locked(position.parent, position.name) {
        return Err(OpError::Busy);
    }
    let dentry =
        txn.get(&dentry::key(position.parent, position.name))?.map(|value| Dentry::decode(&value)).transpose()?;
    Ok(dentry.map(|dentry| (dentry.inode, dentry.kind)))
}

/// An inode of this shard that must exist.
pub(super) fn existing_head<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Head, EngineError> {
    txn.head(id)?.ok_or_else(|| Corrupt(format!("a name refers to inode {id}, which does not exist")).into())
}

/// The inode of a dentry whose links the caller will change. Busy if another change has locked it.
pub(super) fn linked<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Head, OpError> {
    if txn.owns(id.slot()) {
        let locked = txn.locks().is_inode_locked(id) || txn.locks().is_position_locked(id);
        return if locked { Err(OpError::Busy) } else { Ok(existing_head(txn, id)?) };
    }
    let known = txn.remote.inode(id).ok_or_else(|| OpError::Wants(vec![Want::Inode(id)]))?;
    // The dentry was read before the inode was locked, so the inode may have been removed since.
    known.ok_or(OpError::Busy)
}

/// Creates or replaces a dentry. The caller updates the directory with [`touch`].
pub(super) fn put_dentry<V: View>(txn: &mut Txn<'_, V>, position: DentryPosition<'_>, inode: InodeId, kind: FileKind) {
    if !txn.owns(position.parent.slot()) {
        return txn.remote.step(Step::PutDentry { parent: position.parent, name: position.name.clone(), inode, kind });
    }
    let dentry = Dentry { inode, kind, birth: txn.generation() };
    txn.link_slots(position.parent, dentry.slot_link());
    txn.put(dentry::key(position.parent, position.name), dentry.encode());
}

/// Removes a dentry. The caller updates the directory with [`touch`].
pub(super) fn remove_dentry<V: View>(txn: &mut Txn<'_, V>, position: DentryPosition<'_>) {
    if !txn.owns(position.parent.slot()) {
        return txn.remote.step(Step::RemoveDentry { parent: position.parent, name: position.name.clone() });
    }
    txn.delete(dentry::key(position.parent, position.name));
}

/// Adds to a directory's counts of entries and subdirectories, and updates its times and version.
pub(super) fn touch<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    entries: i64,
    subdirectories: i32,
) -> Result<(), EngineError> {
    if !txn.owns(id.slot()) {
        txn.remote.step(Step::Touch { directory: id, entries, subdirectories });
        return Ok(());
    }
    let now = txn.now();
    let head = &mut txn.inode_mut(id)?.head;
    let wrong = || Corrupt(format!("directory {id} has fewer entries or links than it loses"));
    head.size = head.size.checked_add_signed(entries).ok_or_else(wrong)?;
    head.nlink = head.nlink.checked_add_signed(subdirectories).ok_or_else(wrong)?;
    head.mtime = now;
    head.ctime = now;
    head.version += 1;
    let whole = !head.is_fragmented() && head.directory(id) == id;
    if whole && head.size > DIR_ENTRIES_WHOLE_MAX && entries > 0 {
        let before = head.size.saturating_sub(entries.unsigned_abs());
        if before / LARGE_STEP != head.size / LARGE_STEP {
            txn.effect(Effect::DirectoryLarge(id));
        }
    }
    Ok(())
}

/// Adds a link to a linked inode. Here and in the functions below, positions come from
/// [`DentryPosition::as_link`].
pub(super) fn add_link<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    position: DentryPosition<'_>,
) -> Result<(), EngineError> {
    let (now, birth) = (txn.now(), txn.generation());
    if !txn.owns(id.slot()) {
        if let Some(head) = txn.remote.inode_mut(id) {
            (head.nlink, head.ctime) = (head.nlink + 1, now);
        }
        txn.remote.step(Step::AddLink { inode: id, parent: position.parent, name: position.name.clone() });
        return Ok(());
    }
    let head = &mut txn.inode_mut(id)?.head;
    head.nlink += 1;
    head.ctime = now;
    txn.put(backlink::key(id, position.parent, position.name), backlink::encode(birth));
    Ok(())
}

/// Moves a link. The first link stays the first, and a back-link stays a back-link.
pub(super) fn move_link<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    from: DentryPosition<'_>,
    to: DentryPosition<'_>,
) -> Result<(), EngineError> {
    if !txn.owns(id.slot()) {
        let owned = |position: DentryPosition<'_>| (position.parent, position.name.clone());
        txn.remote.step(Step::MoveLink { inode: id, from: owned(from), to: owned(to) });
        return Ok(());
    }
    let (now, birth) = (txn.now(), txn.generation());
    let head = txn.inode_mut(id)?;
    head.head.ctime = now;
    let several = !head.head.is_dir() && head.head.nlink > 1;
    let old = backlink::key(id, from.parent, from.name);
    if several && txn.get(&old)?.is_some() {
        txn.delete(old);
        txn.put(backlink::key(id, to.parent, to.name), backlink::encode(birth));
    } else {
        txn.inode_mut(id)?.head.parent = to.parent;
    }
    Ok(())
}

/// Removes a link of a non-directory. After its last link the inode is removed or becomes an
/// orphan. Returns whether it is held for the session.
pub(super) fn drop_link<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    position: DentryPosition<'_>,
    session: SessionId,
    unheld: Option<InodeId>,
) -> Result<bool, EngineError> {
    let holder = if unheld == Some(id) { SessionId::LEADER } else { session };
    if !txn.owns(id.slot()) {
        let last = txn.remote.inode(id).flatten().is_some_and(|head| head.nlink == 1);
        txn.remote.step(Step::DropLink { inode: id, parent: position.parent, name: position.name.clone(), holder });
        return Ok(last && holder != SessionId::LEADER);
    }
    let now = txn.now();
    let head = &mut txn.inode_mut(id)?.head;
    head.ctime = now;
    head.nlink = head.nlink.checked_sub(1).ok_or_else(|| Corrupt(format!("inode {id} has a name and no links")))?;
    if head.nlink == 0 {
        head.parent = InodeId(0);
        return orphan::orphan_or_remove(txn, id, holder);
    }
    let link = backlink::key(id, position.parent, position.name);
    if txn.get(&link)?.is_some() {
        txn.delete(link);
    } else {
        promote_backlink(txn, id)?;
    }
    border::follow_last_link(txn, id)?;
    Ok(false)
}

/// Makes the first back-link of a file its first link.
fn promote_backlink<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<(), EngineError> {
    let prefix = backlink::prefix(id);
    let next = txn.scan(&prefix, &after(&prefix), 1, |key, _| backlink::parse(key))?;
    let (_, parent, name) = next.into_iter().next().ok_or_else(|| Corrupt(format!("inode {id} lacks a back-link")))?;
    txn.delete(backlink::key(id, parent, &name));
    txn.inode_mut(id)?.head.parent = parent;
    Ok(())
}

/// Whether `id` is `ancestor` or a descendant of it. ELOOP if the tree is too deep. ENOENT in a
/// detached tree: a directory that moved into it would be purged without a check of permissions.
pub(super) fn is_within<V: View>(txn: &mut Txn<'_, V>, id: InodeId, ancestor: InodeId) -> Result<bool, OpError> {
    let mut at = id;
    for _ in 0..pando_types::limits::ANCESTORS_PER_RENAME_MAX {
        if at == ancestor {
            return Ok(true);
        }
        if at == InodeId::ROOT {
            return Ok(false);
        }
        let head = stable_head(txn, at)?;
        if head.flags & DETACHED != 0 {
            return Err(Errno::ENOENT.into());
        }
        if leaves_tenant_shard(txn, at, &head) && is_below(txn, ancestor, at)? {
            return Ok(false);
        }
        at = head.parent;
    }
    Err(Errno::ELOOP.into())
}

/// Whether a directory is a tenant's root whose path goes on in another shard. A rename within the
/// tenant need not ask that shard, because a tree with such a root is never detached.
fn leaves_tenant_shard<V: View>(txn: &Txn<'_, V>, id: InodeId, head: &Head) -> bool {
    txn.level() >= pando_types::FeatureLevel::REACH
        && head.parent != InodeId::ROOT
        && !txn.owns(head.parent.slot())
        && txn.projects().tenant_of(head.project).is_some_and(|(tenant, _)| tenant.directory() == id)
}

fn is_below<V: View>(txn: &mut Txn<'_, V>, id: InodeId, top: InodeId) -> Result<bool, OpError> {
    let mut at = id;
    for _ in 0..pando_types::limits::ANCESTORS_PER_RENAME_MAX {
        if at == top || at == InodeId::ROOT {
            break;
        }
        let head = stable_head(txn, at)?;
        if head.flags & DETACHED != 0 {
            break;
        }
        at = head.parent;
    }
    Ok(at == top)
}

/// The head of a directory. Its parent does not change before this change is decided.
fn stable_head<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Head, OpError> {
    if txn.owns(id.slot()) {
        return if txn.locks().is_inode_locked(id) { Err(OpError::Busy) } else { Ok(existing_head(txn, id)?) };
    }
    match txn.remote.inode(id) {
        None => Err(OpError::Wants(vec![Want::Path(id)])),
        Some(None) => Err(OpError::Busy),
        Some(Some(head)) => Ok(head),
    }
}
