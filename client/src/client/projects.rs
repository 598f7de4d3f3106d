//! Quotas as front ends see them: the size of a directory's file system, and usage.
//!
//! Not here: refusing writes (`file/write/quota.rs`), changing quotas ([`crate::Meta`]).

use std::sync::Arc;

use pando_types::project::{Limit, ProjectReport};
use pando_types::{Errno, FsError, InodeId, ProjectId};

use super::{Client, Space, TOTALS_TIME_MAX};

/// For this many directories, the last figures of their projects are kept for an outage.
pub(super) const DIRECTORIES_MAX: usize = 256;

/// The capacity and usage of the file system, as far as a directory may use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirectorySpace {
    pub space: Space,
    /// The inodes that a quota leaves, if there is one.
    pub free_inodes: Option<u64>,
}

/// The usage of the project that decides what `df` shows in a directory, and its limit, if any.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ProjectSpace {
    bytes: Option<(u64, Option<u64>)>,
    inodes: Option<(u64, Option<u64>)>,
}

impl ProjectSpace {
    /// For bytes and for inodes: the quota with the least room, or else the tenant.
    fn of(reports: &[ProjectReport]) -> ProjectSpace {
        let tightest = |part: fn(&ProjectReport) -> (u64, Limit)| {
            let limited =
                reports.iter().map(part).filter_map(|(used, limit)| Some((used, limit.in_force().or(limit.soft)?)));
            let tenant =
                reports.iter().find(|report| report.project.tenant.is_some()).map(|report| (part(report).0, None));
            let tightest = limited.min_by_key(|(used, limit)| limit.saturating_sub(*used));
            tightest.map(|(used, limit)| (used, Some(limit))).or(tenant)
        };
        ProjectSpace {
            bytes: tightest(|report| (report.used.bytes, report.project.quota.bytes)),
            inodes: tightest(|report| (report.used.inodes, report.project.quota.inodes)),
        }
    }

    fn narrow(self, mut space: Space) -> DirectorySpace {
        if let Some((used, limit)) = self.bytes {
            let limit = limit.unwrap_or(u64::MAX);
            space.free_bytes = space.free_bytes.min(limit.saturating_sub(used));
            space.total_bytes = used.saturating_add(space.free_bytes).min(limit);
        }
        space.inodes = self.inodes.map_or(space.inodes, |(used, limit)| used.min(limit.unwrap_or(u64::MAX)));
        DirectorySpace { space, free_inodes: self.inodes.and_then(|(used, limit)| Some(limit?.saturating_sub(used))) }
    }
}

impl Client {
    /// Like [`Client::statfs`], within the quotas that apply to an inode.
    pub async fn space_at(&self, inode: InodeId) -> Result<DirectorySpace, FsError> {
        let (space, projects) = tokio::join!(self.statfs(), self.project_space(inode));
        Ok(projects.narrow(space?))
    }

    /// The last known figures are used if no server tells newer ones.
    async fn project_space(&self, inode: InodeId) -> ProjectSpace {
        match tokio::time::timeout(TOTALS_TIME_MAX, self.namespace.projects_of(inode)).await {
            Ok(Ok(reports)) => {
                let space = ProjectSpace::of(&reports);
                self.shared.project_spaces.insert(inode, space);
                space
            }
            Ok(Err(_)) | Err(_) => self.shared.project_spaces.find(&inode).unwrap_or_default(),
        }
    }

    /// The projects that contain an inode, innermost first. Later writes go by these settings.
    pub async fn projects_of(&self, inode: InodeId) -> Result<Vec<ProjectReport>, FsError> {
        let reports = self.namespace.projects_of(inode).await?;
        if !reports.is_empty() {
            self.meta().note_projects();
            self.shared.files.forget_projects();
        }
        Ok(reports)
    }

    /// The project whose root is this directory, if there is one. Cheap if there is none.
    pub async fn project_at(&self, directory: InodeId) -> Result<Option<ProjectReport>, FsError> {
        let id = ProjectId::of(directory);
        // Only another client makes a project, and that ends the delegation of its directory.
        if !self.meta().has_projects()
            || self.namespace.delegations().of(directory).is_some()
            || self.meta().project_id(directory).await? != id
        {
            return Ok(None);
        }
        Ok(self.namespace.projects_of(directory).await?.into_iter().find(|report| report.id == id))
    }

    /// EDQUOT if the quotas of a directory have no room for so many more bytes. Reserves nothing,
    /// and leaves the decision to the commit if the servers do not tell.
    pub async fn check_room(&self, directory: InodeId, bytes: u64) -> Result<(), FsError> {
        let check = || async {
            match self.namespace.quota_room(directory, bytes).await {
                Ok(Some(room)) if room < bytes => Err(Errno::EDQUOT.into()),
                _ => Ok(()),
            }
        };
        self.with_room(check).await
    }

    /// Whether a read of this many bytes of a file may have to wait for a byte limit.
    pub async fn has_read_limit(&self, inode: InodeId, bytes: usize) -> bool {
        self.shared.files.has_read_limit(inode, bytes).await
    }

    /// The same client, whose changes fail with EINTR and without effect once `is_given_up` returns
    /// true, unless they are on their way to a server. A move into another project is then undone.
    pub fn until(&self, is_given_up: Arc<dyn Fn() -> bool + Send + Sync>) -> Client {
        self.with_namespace(self.namespace.until(is_given_up))
    }

    /// Runs a change. If a quota refuses it, releases this client's deleted files and tries again.
    pub(super) async fn with_room<T, F>(&self, change: impl Fn() -> F) -> Result<T, FsError>
    where
        F: Future<Output = Result<T, FsError>>,
    {
        let mut releases = Some(self.shared.files.orphan_releases());
        loop {
            let result = change().await;
            match releases.take().filter(|_| result.as_ref().is_err_and(|error| error.errno == Errno::EDQUOT)) {
                Some(releases) if Box::pin(self.shared.files.has_released_since(releases)).await => {}
                _ => return result,
            }
        }
    }
}
