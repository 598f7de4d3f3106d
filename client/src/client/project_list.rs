//! Lists the directories that have a quota or limits, for one user.
//!
//! Invariant: a list names only directories that the user could have found and read.

use pando_types::caller::User;
use pando_types::pando_attributes::VALUE_BYTES_MAX;
use pando_types::project::{ProjectAttribute, ProjectPage};
use pando_types::{Errno, FsError, InodeId, ProjectId};

use super::Client;
use crate::permission::{EXECUTE, READ};

/// A page ends when it is this large, which leaves room for one more long path.
const PAGE_BYTES_MAX: usize = VALUE_BYTES_MAX / 2;
/// No path has more names.
const DEPTH_MAX: usize = 2048;

impl Client {
    /// One page of the projects below `top`, with their paths.
    pub async fn projects_below(&self, user: &User, top: InodeId, after: ProjectId) -> Result<ProjectPage, FsError> {
        let mut reports = self.meta().list_projects().await?;
        reports.retain(|report| report.id > after);
        reports.sort_by_key(|report| report.id);
        let mut page = ProjectPage::default();
        let mut bytes = 0;
        for report in reports {
            let id = report.id;
            match self.readable_path(user, top, id.directory()).await {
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
        let mut chain = vec![self.getattr(directory).await?];
        while let Some(at) = chain.last().map(|attr| attr.inode).filter(|at| *at != top) {
            let parent = self.parent(at).await?;
            if parent.inode == at || chain.len() > DEPTH_MAX {
                return Err(Errno::ENOENT.into());
            }
            chain.push(parent);
        }
        self.check_access(user, &chain[0], READ).await?;
        let mut names = Vec::new();
        for pair in chain.windows(2).rev() {
            self.check_access(user, &pair[1], READ | EXECUTE).await?;
            names.push(self.meta().name_in(pair[1].inode, pair[0].inode).await?.as_bytes().to_vec());
        }
        Ok(names.join(&b'/'))
    }
}
