//! Rename: a name moves, replaces, or is exchanged. The order of checks is Linux's (`do_renameat2`,
//! `vfs_rename`).

use pando_types::command::{Rename, RenameMode};
use pando_types::damage::{is_unpublished_name, is_withdrawn_name};
use pando_types::limits::SUBDIRECTORIES_MAX;
use pando_types::{Errno, InodeId, ProjectId, Reply, SessionId};

use super::names::{self, DentryPosition};
use super::{OpError, border, damage, unlink};
use crate::keys::inode::Head;
use crate::kv::View;
use crate::txn::Txn;

/// An inode under one of the two names.
#[derive(Clone, Copy)]
struct RenameSide<'a> {
    /// The position of the dentry.
    position: DentryPosition<'a>,
    /// The position as the inode records it; see `DentryPosition::as_link`.
    link: DentryPosition<'a>,
    id: InodeId,
    head: Head,
    /// The project of the dentry's directory.
    around: ProjectId,
}

/// ENOENT, ENOTDIR, EISDIR, EEXIST, ENOTEMPTY, EINVAL (into its own subtree), EMLINK, ELOOP;
/// EIO for a damaged file or a directory above one; between projects also EDQUOT and EXDEV.
pub(super) fn rename<V: View>(txn: &mut Txn<'_, V>, session: SessionId, rename: &Rename) -> Result<Reply, OpError> {
    let from = DentryPosition { parent: rename.parent, name: &rename.name };
    let to = DentryPosition { parent: rename.new_parent, name: &rename.new_name };
    names::require_reported(txn, to)?;
    let (from_head, to_head) = (names::directory(txn, from.parent)?, names::directory(txn, to.parent)?);
    let (id, _) = names::entry(txn, from)?.ok_or(Errno::ENOENT)?;
    let source = side(txn, from, &from_head, id)?;
    let target = names::entry(txn, to)?.map(|(id, _)| side(txn, to, &to_head, id)).transpose()?;
    match (rename.mode, target) {
        (RenameMode::NoReplace, Some(_)) => Err(Errno::EEXIST.into()),
        (RenameMode::Exchange, None) => Err(Errno::ENOENT.into()),
        (RenameMode::Exchange, Some(target)) => exchange(txn, source, target),
        (_, target) => replace(txn, session, rename.unheld, source, (to, &to_head), target),
    }
}

fn side<'a, V: View>(
    txn: &mut Txn<'_, V>,
    position: DentryPosition<'a>,
    directory: &Head,
    id: InodeId,
) -> Result<RenameSide<'a>, OpError> {
    Ok(RenameSide {
        position,
        link: position.as_link(directory),
        id,
        head: names::linked(txn, id)?,
        around: directory.project,
    })
}

/// Fails with `errno` if a directory would move into its own subtree.
fn refuse_cycle<V: View>(
    txn: &mut Txn<'_, V>,
    moved: RenameSide<'_>,
    to: InodeId,
    errno: Errno,
) -> Result<(), OpError> {
    let apart = !moved.head.is_dir() || moved.link.parent == to || !names::is_within(txn, to, moved.id)?;
    if apart { Ok(()) } else { Err(errno.into()) }
}

fn exchange<V: View>(txn: &mut Txn<'_, V>, source: RenameSide<'_>, target: RenameSide<'_>) -> Result<Reply, OpError> {
    let (from, to) = (source.position, target.position);
    refuse_cycle(txn, source, target.link.parent, Errno::EINVAL)?;
    refuse_cycle(txn, target, source.link.parent, Errno::EINVAL)?;
    let reply = Reply::Renamed { inode: source.id, replaced: Some(target.id), held: false };
    if source.id == target.id {
        return Ok(reply);
    }
    // The subdirectories that the target's parent gains and the source's parent loses.
    let gain = i32::from(source.head.is_dir()) - i32::from(target.head.is_dir());
    if from.parent != to.parent && gain != 0 {
        let gainer = if gain > 0 { to.parent } else { from.parent };
        refuse_full(txn, gainer)?;
    }
    damage::refuse_damaged(&source.head)?;
    damage::refuse_damaged(&target.head)?;
    let there = border::check_rename(txn, (source.id, &source.head), source.around, target.around)?;
    let back = border::check_rename(txn, (target.id, &target.head), target.around, source.around)?;
    there.apply(txn, source.id, &source.head)?;
    back.apply(txn, target.id, &target.head)?;
    names::put_dentry(txn, from, target.id, target.head.kind);
    names::put_dentry(txn, to, source.id, source.head.kind);
    names::move_link(txn, source.id, source.link, target.link)?;
    names::move_link(txn, target.id, target.link, source.link)?;
    if from.parent == to.parent {
        names::touch(txn, from.parent, 0, 0)?;
    } else {
        names::touch(txn, from.parent, 0, -gain)?;
        names::touch(txn, to.parent, 0, gain)?;
    }
    Ok(reply)
}

fn refuse_full<V: View>(txn: &mut Txn<'_, V>, directory: InodeId) -> Result<(), OpError> {
    if names::directory(txn, directory)?.nlink >= SUBDIRECTORIES_MAX { Err(Errno::EMLINK.into()) } else { Ok(()) }
}

/// Whether a damaged copy gets its final name. It gains no ancestor, so its marks stay complete.
fn publishes_copy<V: View>(txn: &mut Txn<'_, V>, source: RenameSide<'_>, to: InodeId) -> Result<bool, OpError> {
    if !source.head.is_damaged() || !is_unpublished_name(source.position.name) {
        return Ok(false);
    }
    Ok(source.link.parent == to || names::directory(txn, source.position.parent)?.parent == to)
}

fn replace<V: View>(
    txn: &mut Txn<'_, V>,
    session: SessionId,
    unheld: Option<InodeId>,
    source: RenameSide<'_>,
    (to, to_head): (DentryPosition<'_>, &Head),
    target: Option<RenameSide<'_>>,
) -> Result<Reply, OpError> {
    let (from, to_link) = (source.position, to.as_link(to_head));
    refuse_cycle(txn, source, to_link.parent, Errno::EINVAL)?;
    let mut emptied = Vec::new();
    if let Some(target) = target {
        // A target above the source is a directory that is not empty.
        refuse_cycle(txn, target, source.link.parent, Errno::ENOTEMPTY)?;
        if target.id == source.id {
            return Ok(Reply::Renamed { inode: source.id, replaced: None, held: false });
        }
        match (source.head.is_dir(), target.head.is_dir()) {
            (true, false) => return Err(Errno::ENOTDIR.into()),
            (false, true) => return Err(Errno::EISDIR.into()),
            (true, true) => emptied = unlink::removable_directories(txn, target.id, &target.head)?,
            (false, false) => {}
        }
    }
    let moves_dir = source.head.is_dir();
    let replaces = target.is_some();
    if moves_dir && !replaces && from.parent != to.parent {
        refuse_full(txn, to.parent)?;
    }
    let withdraws = moves_dir && source.link.parent == to_link.parent && is_withdrawn_name(to.name);
    if !withdraws && !publishes_copy(txn, source, to_link.parent)? {
        damage::refuse_damaged(&source.head)?;
    }

    let crossing = border::check_rename(txn, (source.id, &source.head), source.around, to_head.project)?;
    crossing.apply(txn, source.id, &source.head)?;
    let mut held = false;
    if let Some(target) = target {
        emptied.into_iter().try_for_each(|directory| unlink::remove_directory(txn, directory))?;
        if !target.head.is_dir() {
            held = names::drop_link(txn, target.id, to_link, session, unheld)?;
        }
    }
    names::remove_dentry(txn, from);
    names::put_dentry(txn, to, source.id, source.head.kind);
    names::move_link(txn, source.id, source.link, to_link)?;
    // The source adds a subdirectory to the new parent, unless it replaces one.
    names::touch(txn, from.parent, -1, -i32::from(moves_dir))?;
    names::touch(txn, to.parent, i64::from(!replaces), i32::from(moves_dir && !replaces))?;
    Ok(Reply::Renamed { inode: source.id, replaced: target.map(|target| target.id), held })
}
