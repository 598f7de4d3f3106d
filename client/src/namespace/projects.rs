//! The projects of inodes, including those that only a delegation knows so far.

use pando_types::project::ProjectReport;
use pando_types::{Errno, FsError, InodeId};

use super::Namespace;

impl Namespace {
    /// An inode of the same project that its shard knows.
    pub(crate) fn known_to_shard(&self, inode: InodeId) -> InodeId {
        self.delegations().of(inode).map_or(inode, |delegation| delegation.root)
    }

    /// An inode of the same project as a file, which many files share: its directory, if known.
    pub(super) fn shared_project_source(&self, file: InodeId) -> InodeId {
        match self.delegations().of(file) {
            Some(delegation) => delegation.root,
            None => self.known_to_shard(self.hints().parent(file).unwrap_or(file)),
        }
    }

    /// The projects of an inode, innermost first. Their usage includes this client's delegated
    /// changes. Nothing in a snapshot is charged to a project.
    pub(crate) async fn projects_of(&self, inode: InodeId) -> Result<Vec<ProjectReport>, FsError> {
        if self.meta.has_projects() {
            self.delegations().deliver_all().await;
        }
        match self.meta.projects_of(self.known_to_shard(inode)).await {
            // The servers are older than projects.
            Err(error) if error.errno == Errno::EOPNOTSUPP => Ok(Vec::new()),
            answer => answer,
        }
    }

    /// See [`crate::file::Metadata::room`].
    pub(crate) async fn quota_room(&self, inode: InodeId, wanted: u64) -> Result<Option<u64>, FsError> {
        self.meta.room(self.known_to_shard(inode), wanted).await
    }
}
