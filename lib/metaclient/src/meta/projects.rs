//! Calls about projects: the directories that have a quota, a QoS policy or a tenant.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use pando_types::project::{ProjectChange, ProjectCheck, ProjectReport, Recount};
use pando_types::request::{
    ChangeProject, ListKeptSettings, ListProjects, ReadProjects, RecountProjects, RestoreSettings,
};
use pando_types::{Errno, FsError, InodeId, ProjectId};

use super::Meta;
use super::clone::CopiedDirectory;
use crate::connection::ROOT_SLOT;
use crate::retry::across_merges;
use crate::snapshot_inodes::is_snapshot_inode;

/// A change between shards that is in progress looks like a difference, so one is counted again.
const COUNTS_MAX: usize = 3;

impl Meta {
    /// Sets or clears one setting of a directory. The tree is counted in the background.
    pub async fn change_project(&self, directory: InodeId, change: ProjectChange) -> Result<(), FsError> {
        if is_snapshot_inode(directory) {
            return Err(FsError::user(Errno::EROFS));
        }
        self.calls.ask(ROOT_SLOT, ChangeProject { directory, change }).await
    }

    /// The project of an inode and those that contain it, from the inside out. An inode in a
    /// snapshot has none.
    pub async fn projects_of(&self, inode: InodeId) -> Result<Vec<ProjectReport>, FsError> {
        if is_snapshot_inode(inode) {
            return Ok(Vec::new());
        }
        self.calls.ask(inode.slot(), ReadProjects { inode }).await
    }

    /// All projects, with their usage.
    pub async fn list_projects(&self) -> Result<Vec<ProjectReport>, FsError> {
        self.calls.ask(ROOT_SLOT, ListProjects).await
    }

    /// Whether a directory has a quota, a policy or a tenant, which would end with it.
    #[doc(hidden)]
    pub async fn is_project_root(&self, directory: InodeId) -> Result<bool, FsError> {
        Ok(self.project_id(directory).await? == ProjectId::of(directory))
    }

    /// The directories that have a quota or a policy, or had one when they were removed.
    #[doc(hidden)]
    pub async fn directories_with_settings(&self) -> Result<BTreeSet<InodeId>, FsError> {
        match self.calls.ask(ROOT_SLOT, ListKeptSettings).await {
            // Servers of an older release keep none.
            Err(error) if error.errno == Errno::EOPNOTSUPP => Ok(BTreeSet::new()),
            projects => Ok(projects?.into_iter().map(ProjectId::directory).collect()),
        }
    }

    /// Gives the quota and the policy of a directory to its copy, if the original is removed.
    #[doc(hidden)]
    pub async fn restore_settings(&self, copied: CopiedDirectory) -> Result<(), FsError> {
        let request = RestoreSettings { original: ProjectId::of(copied.original), directory: copied.copy };
        self.calls.ask(ROOT_SLOT, request).await
    }

    /// Counts the inodes of all projects, to compare them with the accounts. May take `time_max`.
    pub async fn check_projects(&self, time_max: Duration) -> Result<Vec<ProjectCheck>, FsError> {
        let (deadline, mut checks) = (Instant::now() + time_max, Vec::new());
        for _ in 0..COUNTS_MAX {
            checks = across_merges(|| self.recount(deadline)).await?;
            if checks.iter().all(|check| check.recorded == check.counted) {
                break;
            }
        }
        Ok(checks)
    }

    async fn recount(&self, deadline: Instant) -> Result<Vec<ProjectCheck>, FsError> {
        let mut sums: BTreeMap<ProjectId, Recount> = BTreeMap::new();
        for (shard, slot) in self.current_shards().await? {
            for (id, found) in self.connection().call_long(slot, RecountProjects { shard }, deadline).await? {
                let sum = sums.entry(id).or_default();
                sum.recorded += found.recorded;
                sum.counted += found.counted;
                sum.snapshots_only += found.snapshots_only;
            }
        }
        let check = |(id, Recount { recorded, counted, snapshots_only })| ProjectCheck {
            id,
            recorded: recorded.amount(),
            counted,
            snapshots_only,
        };
        Ok(sums.into_iter().map(check).collect())
    }
}
