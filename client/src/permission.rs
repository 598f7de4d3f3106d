//! The permission rules of Linux (`fs/namei.c`, `fs/attr.c`, `fs/xattr.c`), for requests that no
//! kernel checks: those of the path API, and those of squashed callers on a mount.
//!
//! All functions are pure. Root (uid 0) has every capability, and other users have none. A function
//! named `*_access` returns the bits ([`READ`], [`WRITE`], [`EXECUTE`], or 0) that the caller must
//! still pass to [`check_access`]. This way an ACL is only fetched when it is needed.
//!
//! Not here: inheriting a default ACL in place of the umask. The engine does that atomically with
//! the creation of the inode.

mod protections;
mod setid;
mod snapshots;

use pando_types::acl::Acl;
pub use pando_types::acl::{EXECUTE, READ, WRITE};
use pando_types::attr::MODE_SETGID;
use pando_types::caller::User;
use pando_types::command::{AttrChange, SetTime};
use pando_types::{Attr, Errno, FileKind, InodeId};

pub use protections::Protections;
pub(crate) use setid::inherited_mode_and_group;
pub use setid::{creation_mode, keeps_setgid, without_privileges};
pub use snapshots::{check_snapshot_entry, closed_ancestors};

const MODE_STICKY: u32 = 0o1000;
const MODE_GROUP_BITS: u32 = 0o070;
const MODE_ANY_EXECUTE: u32 = 0o111;

/// The access to a directory that creating, removing or replacing a name in it needs.
pub const CHANGE_NAMES: u32 = WRITE | EXECUTE;

/// Whether [`check_access`] needs the inode's access ACL. Linux ignores an ACL whose mask is empty.
pub fn needs_acl(user: &User, attr: &Attr, wanted: u32) -> bool {
    wanted != 0 && !is_owner_or_root(user, attr) && attr.mode & MODE_GROUP_BITS != 0
}

/// Fails with EACCES unless the user has all `wanted` bits.
pub fn check_access(user: &User, attr: &Attr, acl: Option<&Acl>, wanted: u32) -> Result<(), Errno> {
    let mode_grants = |shift: u32| attr.mode >> shift & wanted == wanted;
    let is_granted = if user.is_root() {
        wanted & EXECUTE == 0 || attr.kind == FileKind::Directory || attr.mode & MODE_ANY_EXECUTE != 0
    } else if user.uid == attr.uid {
        mode_grants(6)
    } else if let Some(acl) = acl.filter(|_| needs_acl(user, attr, wanted)) {
        with_gids(user, |gids| acl.permits_groups(user.uid, gids, attr.gid, wanted))
    } else {
        mode_grants(if user.is_in(attr.gid) { 3 } else { 0 })
    };
    require(is_granted, Errno::EACCES)
}

/// Fails with EPERM if a sticky directory keeps the user from removing or replacing `child`.
pub fn check_sticky(user: &User, directory: &Attr, child: &Attr) -> Result<(), Errno> {
    require(!is_sticky(directory) || is_owner_or_root(user, directory) || user.uid == child.uid, Errno::EPERM)
}

/// The access to a renamed inode. A directory that gets a new parent must be writable, because its
/// `..` changes.
pub fn move_access(moved: &Attr, old_parent: InodeId, new_parent: InodeId) -> u32 {
    if moved.kind == FileKind::Directory && old_parent != new_parent { WRITE } else { 0 }
}

/// The access for chmod, chown and utimes, or EPERM. Removes setgid from a new mode if the user is
/// not in the inode's group.
pub fn setattr_access(user: &User, attr: &Attr, change: &mut AttrChange) -> Result<u32, Errno> {
    let gives_away = change.uid.is_some_and(|uid| uid != attr.uid)
        || change.gid.is_some_and(|gid| gid != attr.gid && !user.is_in(gid));
    require(user.is_root() || !gives_away, Errno::EPERM)?;
    if !keeps_setgid(user.is_root(), || user.is_in(change.gid.unwrap_or(attr.gid))) {
        change.mode = change.mode.map(|mode| mode & !MODE_SETGID);
    }
    if is_owner_or_root(user, attr) {
        return Ok(0);
    }
    require(!needs_ownership(change), Errno::EPERM)?;
    Ok(if change.atime.is_none() && change.mtime.is_none() { 0 } else { WRITE })
}

/// Whether only the owner or root may make a change.
pub fn needs_ownership(change: &AttrChange) -> bool {
    let chooses_time = [change.atime, change.mtime].iter().any(|time| matches!(time, Some(SetTime::At(_))));
    change.mode.is_some() || change.uid.is_some() || change.gid.is_some() || chooses_time
}

/// Fails with EPERM if a user other than the owner sets only one of the two times. This is apart
/// from [`setattr_access`] because a kernel's truncation request may also carry only an mtime.
pub fn check_utimes(user: &User, attr: &Attr, change: &AttrChange) -> Result<(), Errno> {
    require(change.atime.is_some() == change.mtime.is_some() || is_owner_or_root(user, attr), Errno::EPERM)
}

/// Whether the user may know that an extended attribute exists.
pub fn sees_xattr(user: &User, name: &[u8]) -> bool {
    user.is_root() || !name.starts_with(b"trusted.")
}

/// The access for reading an extended attribute, or ENODATA if it is hidden from the user.
pub fn read_xattr_access(user: &User, name: &[u8]) -> Result<u32, Errno> {
    require(sees_xattr(user, name), Errno::ENODATA)?;
    Ok(if name.starts_with(b"user.") { READ } else { 0 })
}

/// The access for setting or removing an extended attribute, or EPERM.
pub fn write_xattr_access(user: &User, attr: &Attr, name: &[u8]) -> Result<u32, Errno> {
    if !name.starts_with(b"user.") {
        let is_own_acl = name.starts_with(b"system.") && user.uid == attr.uid;
        return require(user.is_root() || is_own_acl, Errno::EPERM).map(|()| 0);
    }
    match attr.kind {
        FileKind::File => Ok(WRITE),
        FileKind::Directory if !is_sticky(attr) || is_owner_or_root(user, attr) => Ok(WRITE),
        _ => Err(Errno::EPERM),
    }
}

fn is_owner_or_root(user: &User, attr: &Attr) -> bool {
    user.is_root() || user.uid == attr.uid
}

/// Whether only owners may remove or replace the names of a directory.
pub fn is_sticky(directory: &Attr) -> bool {
    directory.mode & MODE_STICKY != 0
}

/// Calls `check` with all groups of the user. Only allocates for supplementary groups.
fn with_gids(user: &User, check: impl FnOnce(&[u32]) -> bool) -> bool {
    if user.groups.is_empty() { check(&[user.gid]) } else { check(&[&[user.gid], &user.groups[..]].concat()) }
}

fn require(condition: bool, refusal: Errno) -> Result<(), Errno> {
    if condition { Ok(()) } else { Err(refusal) }
}

#[cfg(test)]
mod permission_test;
