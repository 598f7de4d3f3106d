//! The permissions that protected a directory when a snapshot was created.
//!
//! Not here: identifying the caller (the front end).

use pando_types::InodeId;
use pando_types::acl::{Acl, EXECUTE};

/// A directory above another one in a snapshot, with its permissions at that time.
#[derive(Debug, Clone)]
pub struct SnapshotAncestor {
    /// Its inode id in the live tree.
    pub inode: InodeId,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
    pub(crate) acl: Option<Acl>,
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
