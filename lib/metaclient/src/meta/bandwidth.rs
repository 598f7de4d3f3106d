//! The calls that a client needs to keep to the byte limits and quotas of projects.
//!
//! Not here: waiting for the granted bytes (the crate `client`).

use pando_types::request::{BandwidthGrant, ReadProjectId, ReadRoom, TakeBandwidth};
use pando_types::{FsError, InodeId, ProjectId};

use super::Meta;
use crate::connection::ROOT_SLOT;

impl Meta {
    /// Whether the cluster had projects about a second ago. Asks no server, and needs a session.
    #[doc(hidden)]
    pub fn has_projects(&self) -> bool {
        self.connection().projects.exist()
    }

    /// Records that an answer has shown a project.
    #[doc(hidden)]
    pub fn note_projects(&self) {
        self.connection().projects.observe(true);
    }

    /// The innermost project of an inode, which may be in a snapshot. ENOENT.
    #[doc(hidden)]
    pub async fn project_id(&self, inode: InodeId) -> Result<ProjectId, FsError> {
        self.query(inode, ReadProjectId).await
    }

    /// See [`ReadRoom`].
    #[doc(hidden)]
    pub async fn room(&self, inode: InodeId, wanted: u64) -> Result<Option<u64>, FsError> {
        Ok(self.calls.ask(inode.slot(), ReadRoom { inode, wanted }).await?.bytes)
    }

    #[doc(hidden)]
    pub async fn take_bandwidth(&self, request: TakeBandwidth) -> Result<BandwidthGrant, FsError> {
        self.calls.ask(ROOT_SLOT, request).await
    }
}
