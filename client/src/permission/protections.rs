//! The optional rules that Linux enables with the sysctls `fs.protected_*`. They keep one user from
//! misleading another with links or files in shared directories.

use pando_types::caller::User;
use pando_types::{Attr, Errno, FileKind};

use super::{READ, WRITE, is_owner_or_root, is_sticky, require, without_privileges};

const MODE_GROUP_WRITE: u32 = 0o020;
const MODE_OTHER_WRITE: u32 = 0o002;

/// The values of the sysctls `fs.protected_*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Protections {
    /// `fs.protected_hardlinks`: a hard link to another user's file needs read and write access to
    /// it.
    pub hardlinks: bool,
    /// `fs.protected_symlinks`: another user's symlink in a sticky, world-writable directory is not
    /// followed.
    pub symlinks: bool,
    /// `fs.protected_regular`: `O_CREAT` does not open another user's file in a sticky directory
    /// that is world-writable (1), or that is world-writable or group-writable (2).
    pub regular: u8,
}

impl Protections {
    /// The access to an inode for making a hard link to it, or EPERM. The caller also reports a
    /// lack of that access as EPERM.
    pub fn link_access(self, user: &User, source: &Attr) -> Result<u32, Errno> {
        if !self.hardlinks || is_owner_or_root(user, source) {
            return Ok(0);
        }
        let is_ordinary = source.kind == FileKind::File && without_privileges(source.mode) == source.mode;
        require(is_ordinary, Errno::EPERM).map(|()| READ | WRITE)
    }

    /// Fails with EACCES if the user may not follow a symlink that is the last name of a path.
    pub fn check_follow(self, user: &User, directory: &Attr, symlink: &Attr) -> Result<(), Errno> {
        check_trusted(user, directory, symlink, if self.symlinks { MODE_OTHER_WRITE } else { 0 })
    }

    /// Fails with EACCES if the user may not open an existing inode with `O_CREAT`.
    pub fn check_create_existing(self, user: &User, directory: &Attr, existing: &Attr) -> Result<(), Errno> {
        let shared_bits = match (existing.kind, self.regular) {
            (FileKind::File, 0) => 0,
            (FileKind::File, 2..) => MODE_OTHER_WRITE | MODE_GROUP_WRITE,
            _ => MODE_OTHER_WRITE,
        };
        check_trusted(user, directory, existing, shared_bits)
    }
}

/// In a sticky directory with any of `shared_bits`, a child must belong to the user or to the
/// directory's owner. This also applies to root.
fn check_trusted(user: &User, directory: &Attr, child: &Attr, shared_bits: u32) -> Result<(), Errno> {
    let is_shared = is_sticky(directory) && directory.mode & shared_bits != 0;
    require(!is_shared || [user.uid, directory.uid].contains(&child.uid), Errno::EACCES)
}
