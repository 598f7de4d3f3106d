//! Whom a new snapshot is charged to, and the permissions that protected a directory in a snapshot.
//!
//! Not here: the limits (engine), and who the caller is (the front end).

use pando_types::acl::{ACCESS_XATTR, Acl, EXECUTE};
use pando_types::{Command, Errno, FileName, FsError, InodeId, XattrName};

use super::Meta;

/// A directory above another one in a snapshot, with its permissions at that time.
#[derive(Debug, Clone)]
pub struct SnapshotAncestor {
    /// Its inode id in the live tree.
    pub inode: InodeId,
    uid: u32,
    gid: u32,
    mode: u32,
    acl: Option<Acl>,
}

impl SnapshotAncestor {
    /// Whether its mode alone gave search permission to everybody.
    pub fn is_open_to_all(&self) -> bool {
        self.acl.is_none() && self.mode & 0o111 == 0o111
    }

    /// Whether a user without capabilities had search permission.
    pub fn permits_search(&self, uid: u32, gids: &[u32]) -> bool {
        let shift = match &self.acl {
            _ if uid == self.uid => 6,
            Some(acl) => return acl.permits_groups(uid, gids, self.gid, EXECUTE),
            None if gids.contains(&self.gid) => 3,
            None => 0,
        };
        self.mode >> shift & EXECUTE != 0
    }
}

impl Meta {
    /// Creates a snapshot that counts against the limit of `uid`. The user of this process counts
    /// as root: it holds the credentials, and may be the cluster's only administrator.
    pub(crate) async fn create_snapshot(&self, directory: InodeId, name: FileName, uid: u32) -> Result<(), FsError> {
        let command = if uid == 0 || uid == nix::unistd::geteuid().as_raw() {
            Command::CreateSnapshot { directory, name }
        } else {
            Command::CreateUserSnapshot { directory, name, uid }
        };
        self.change_snapshots(command).await
    }

    /// The ancestors of a directory in a snapshot, nearest first, up to and including `top`.
    pub(super) async fn read_ancestors(&self, mut at: InodeId, top: InodeId) -> Result<Vec<SnapshotAncestor>, FsError> {
        let live = |number| self.origin(number).map(|(_, inode)| inode).ok_or(Errno::ESTALE);
        let mut ancestors = Vec::new();
        while ![top, InodeId::ROOT].contains(&live(at)?) {
            let attr = self.parent(at).await?;
            at = attr.inode;
            let acl = match self.getxattr(at, &XattrName::new(ACCESS_XATTR)?).await {
                Err(error) if error.errno == Errno::ENODATA => None,
                value => Acl::decode(&value?)?,
            };
            ancestors.push(SnapshotAncestor { inode: live(at)?, uid: attr.uid, gid: attr.gid, mode: attr.mode, acl });
        }
        Ok(ancestors)
    }
}
