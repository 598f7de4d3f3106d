//! The file system by path, as one user and below one root, for front ends without a kernel.
//!
//! Each call has the result and the errno of the same system call on a mount, in a process that has
//! changed its root (`chroot`) to the same directory. The order of the checks is therefore the
//! kernel's. `docs/use/library.md` lists the exceptions.
//!
//! Not here: the permission rules (`permission.rs`), and calls by inode (`client.rs`).
//!
//! Invariants: neither `..` nor a symlink leads above the root, and no name or permission is cached
//! between calls.

mod attributes;
mod batch;
#[doc(hidden)]
pub mod checkpoint_files;
mod names;
mod open;
mod protection;
mod walk;
mod xattr;

use std::sync::LazyLock;

use pando_types::acl::{Acl, PERMISSION_BITS};
pub use pando_types::caller::User;
pub use pando_types::command::{RenameMode, SetTime, XattrMode};
use pando_types::{Attr, Errno, FileKind, FsError, InodeId};

use crate::access;
use crate::client::Client;
use crate::permission::Protections;
use crate::user_view::UserView;
pub use batch::{ReadableFile, Shortcut};
pub use open::{OpenOptions, PathFile};

const DEFAULT_UMASK: u32 = 0o022;

/// This host's sysctls. One that cannot be read counts as its strictest value.
static HOST_PROTECTIONS: LazyLock<Protections> = LazyLock::new(|| {
    let sysctl = |name: &str| {
        let text = std::fs::read_to_string(format!("/proc/sys/fs/protected_{name}"));
        text.ok().and_then(|text| text.trim().parse::<u8>().ok()).unwrap_or(2)
    };
    Protections { hardlinks: sysctl("hardlinks") > 0, symlinks: sysctl("symlinks") > 0, regular: sysctl("regular") }
});

/// One user's view of a directory tree. It is cheap enough to create for each request.
#[derive(Clone)]
pub struct PathClient {
    client: Client,
    root: InodeId,
    user: User,
    umask: u32,
    protections: Protections,
}

impl PathClient {
    /// Acts as `user`. Both absolute and relative paths start at the directory `root`. For a
    /// tenant's client, [`InodeId::ROOT`] stands for the tenant's root.
    pub fn new(client: &Client, root: InodeId, user: User) -> PathClient {
        PathClient {
            client: client.as_user(user.clone()),
            root: if root == InodeId::ROOT { client.root() } else { root },
            user,
            umask: DEFAULT_UMASK,
            protections: *HOST_PROTECTIONS,
        }
    }

    /// Replaces the umask 0o022. It does not apply in a directory that has a default ACL.
    pub fn with_umask(self, umask: u32) -> PathClient {
        PathClient { umask: umask & PERMISSION_BITS, ..self }
    }

    /// Replaces the values of this host's sysctls `fs.protected_*`.
    pub fn with_protections(self, protections: Protections) -> PathClient {
        PathClient { protections, ..self }
    }

    /// Fails with EACCES unless the user has all `wanted` bits.
    async fn check_access(&self, attr: &Attr, wanted: u32) -> Result<(), FsError> {
        self.client.check_access(&self.user, attr, wanted).await
    }

    /// Fetches the access ACL if a check of `wanted` depends on it.
    async fn acl_for(&self, attr: &Attr, wanted: u32) -> Result<Option<Acl>, FsError> {
        let getxattr = |name| async move { self.client.getxattr(attr.inode, &name).await };
        access::acl_for(&self.user, attr, wanted, getxattr).await
    }

    fn by_inode(&self) -> UserView {
        UserView::of(&self.client, self.user.clone()).for_user(self.user.clone(), self.root)
    }
}

fn is_directory(attr: &Attr) -> bool {
    attr.kind == FileKind::Directory
}

fn refuse_if(condition: bool, errno: Errno) -> Result<(), FsError> {
    if condition { Err(errno.into()) } else { Ok(()) }
}

/// Turns one expected errno into `None`.
fn none_if<T>(errno: Errno, result: Result<T, FsError>) -> Result<Option<T>, FsError> {
    match result {
        Err(error) if error.errno == errno => Ok(None),
        result => result.map(Some),
    }
}
