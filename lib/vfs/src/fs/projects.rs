//! The extended attributes that tell a directory's quotas, limits and usage.
//!
//! Not here: their names and formats (`lib/types/src/project/attribute.rs`).
//! Invariant: a list names only directories that the caller could have found and read.

use pando_client::permission::{EXECUTE, READ};
use pando_types::caller::User;
use pando_types::pando_attributes::VALUE_BYTES_MAX;
use pando_types::project::{ProjectAttribute, ProjectPage, ProjectState};
use pando_types::{Errno, FsError, InodeId, ProjectId};

use super::KernelRequest;
use super::files::DEPTH_MAX;
use super::squash::Need;

/// A page ends when it is this large, which leaves room for one more long path.
const PAGE_BYTES_MAX: usize = VALUE_BYTES_MAX / 2;

impl KernelRequest {
    pub(super) async fn project_attribute(
        &self,
        inode: InodeId,
        attribute: ProjectAttribute,
    ) -> Result<Vec<u8>, FsError> {
        self.require(Need::Access(inode, READ)).await?;
        match attribute {
            ProjectAttribute::Usage => {
                let report = self.client.project_at(inode).await?;
                let report = report.filter(|report| report.project.state == ProjectState::Ready);
                Ok(ProjectAttribute::format_usage(report.ok_or(Errno::ENODATA)?.used).into_bytes())
            }
            ProjectAttribute::Above => Ok(ProjectAttribute::encode(&self.client.projects_of(inode).await?)),
            ProjectAttribute::Below(after) => Ok(ProjectAttribute::encode(&self.projects_below(inode, after).await?)),
        }
    }

    async fn projects_below(&self, top: InodeId, after: ProjectId) -> Result<ProjectPage, FsError> {
        let (mut reports, user) = (self.client.meta().list_projects().await?, self.user_with_groups());
        reports.retain(|report| report.id > after);
        reports.sort_by_key(|report| report.id);
        let (mut page, mut bytes) = (ProjectPage::default(), 0);
        for report in reports {
            let id = report.id;
            match self.readable_path(&user, top, id.directory()).await {
                Ok(path) => {
                    bytes += path.len() + ProjectAttribute::encode(&report).len();
                    page.projects.push((path, report));
                }
                Err(error) if matches!(error.errno, Errno::ENOENT | Errno::EACCES) => {}
                Err(error) => return Err(error),
            }
            if bytes > PAGE_BYTES_MAX {
                return Ok(ProjectPage { next: Some(id), ..page });
            }
        }
        Ok(page)
    }

    /// The path from `top` to a directory. ENOENT if that is not below `top`; EACCES.
    async fn readable_path(&self, user: &User, top: InodeId, directory: InodeId) -> Result<Vec<u8>, FsError> {
        let mut chain = vec![self.client.getattr(directory).await?];
        while let Some(at) = chain.last().map(|attr| attr.inode).filter(|at| *at != top) {
            let parent = self.client.parent(at).await?;
            if parent.inode == at || chain.len() > DEPTH_MAX {
                return Err(Errno::ENOENT.into());
            }
            chain.push(parent);
        }
        self.client.check_access(user, &chain[0], READ).await?;
        let mut names = Vec::new();
        for pair in chain.windows(2).rev() {
            self.client.check_access(user, &pair[1], READ | EXECUTE).await?;
            names.push(self.client.meta().name_in(pair[1].inode, pair[0].inode).await?.as_bytes().to_vec());
        }
        Ok(names.join(&b'/'))
    }
}
