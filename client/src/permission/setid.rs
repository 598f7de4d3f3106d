//! When the setuid and setgid bits are set, inherited and cleared.
//!
//! Invariant: no user but root can make or change a setgid program of a group that they are not in.

use pando_types::acl::PERMISSION_BITS;
use pando_types::attr::{MODE_BITS, MODE_SETGID, MODE_SETUID};
use pando_types::caller::User;
use pando_types::command::Create;
use pando_types::{Attr, FileKind};

use super::MODE_STICKY;

/// Setgid is only a privilege together with group execution.
const SETGID_PROGRAM: u32 = MODE_SETGID | 0o010;

/// The mode of a file after a chown, or after a write by an unprivileged user.
pub fn without_privileges(mode: u32) -> u32 {
    let setgid = if mode & SETGID_PROGRAM == SETGID_PROGRAM { MODE_SETGID } else { 0 };
    mode & !(MODE_SETUID | setgid)
}

/// Whether setgid may stay when a caller changes an inode's content, owner, mode or access ACL.
/// `is_privileged` means CAP_FSETID. `is_in_group` may be slow, and is only called if needed.
pub fn keeps_setgid(is_privileged: bool, is_in_group: impl FnOnce() -> bool) -> bool {
    is_privileged || is_in_group()
}

/// The bits of `mode` that the user may request for a new inode in `parent`.
pub fn creation_mode(user: &User, parent: &Attr, kind: FileKind, mode: u32) -> u32 {
    if kind == FileKind::Directory {
        return mode & (PERMISSION_BITS | MODE_STICKY);
    }
    let gets_foreign_group = parent.mode & MODE_SETGID != 0 && !keeps_setgid(user.is_root(), || user.is_in(parent.gid));
    let cleared = if gets_foreign_group && mode & SETGID_PROGRAM == SETGID_PROGRAM { MODE_SETGID } else { 0 };
    mode & MODE_BITS & !cleared
}

/// The mode and the group of a new inode in a directory without a default ACL. A setgid directory
/// passes its group on to all children, and its setgid bit to subdirectories.
pub(crate) fn inherited_mode_and_group(create: &Create, parent: &Attr) -> (u32, u32) {
    let setgid = parent.mode & MODE_SETGID;
    let masked = create.mode & MODE_BITS & !(create.umask & PERMISSION_BITS);
    let mode = match create.node.kind() {
        FileKind::Symlink => PERMISSION_BITS,
        FileKind::Directory => masked | setgid,
        _ => masked,
    };
    (mode, if setgid != 0 { parent.gid } else { create.gid })
}
