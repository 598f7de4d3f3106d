//! Computes the `pando.*` extended attributes, in which a mount reports on itself and its files.
//!
//! Not here: their names and text formats (`lib/types/src/pando_attributes.rs`).
//! Invariant: an attribute with a `system.` name needs no server.

use std::os::unix::ffi::OsStrExt;

use pando_client::{Client, Unstored};
use pando_metrics::Page;
use pando_tasks::MachineLimits;
use pando_types::pando_attributes::{FileOrigin, PandoAttribute, RootUid, SnapshotCreated, StagedBytes};
use pando_types::{Errno, FsError, InodeId};

use crate::config::VfsConfig;
use crate::inodes::Inodes;

/// How often a new process has taken a mount over.
#[derive(Debug, Clone, Copy, Default)]
pub struct MountRestarts {
    pub crashes: u64,
    pub replacements: u64,
}

/// The sources of a mount's attributes and metrics.
pub(crate) struct MountReport<'a> {
    pub(crate) client: &'a Client,
    pub(crate) config: &'a VfsConfig,
    pub(crate) inodes: &'a Inodes,
    pub(crate) read_ahead_bytes: u64,
    pub(crate) restarts: MountRestarts,
}

impl MountReport<'_> {
    pub(crate) async fn attribute(&self, attribute: PandoAttribute, inode: InodeId) -> Result<Vec<u8>, FsError> {
        let text = match attribute {
            PandoAttribute::Metrics => {
                let mut page = Page::default();
                self.add_own_metrics(&mut page);
                page.text().replace("# EOF\n", "") + &self.client.metrics(self.inodes.len())
            }
            PandoAttribute::Origin => FileOrigin { inode, addresses: self.client.addresses() }.to_string(),
            PandoAttribute::RootUid => RootUid(self.config.squash.map_or(0, |squash| squash.uid)).to_string(),
            PandoAttribute::Created => SnapshotCreated(self.client.snapshot_created(inode).await?).to_string(),
            PandoAttribute::Staged => {
                let Unstored { staged, lost } = self.client.unstored(inode).await?;
                StagedBytes { staged, lost }.to_string()
            }
            PandoAttribute::Lost => self.client.count_lost_files(inode).await?.to_string(),
            PandoAttribute::Staging => {
                let folder = self.client.staging_folder().ok_or(Errno::ENODATA)?;
                return Ok(folder.as_os_str().as_bytes().to_vec());
            }
        };
        Ok(text.into_bytes())
    }

    /// Adds the series of `pando.metrics` to a scrape, without those of the object store.
    pub(crate) fn add_metrics(&self, page: &mut Page) {
        self.client.add_metrics(page, self.inodes.len());
        self.add_own_metrics(page);
    }

    fn add_own_metrics(&self, page: &mut Page) {
        page.number("read_ahead_bytes", "The kernel's read-ahead for newly opened files", self.read_ahead_bytes);
        let machine = MachineLimits::of_process();
        page.number("fuse_threads", "The threads that take the kernel's requests", machine.fuse_threads() as u64);
        page.number(
            "bucket_requests_limit",
            "The most concurrent requests to a bucket",
            machine.store_requests() as u64,
        );
        let buffer_bytes = self.client.buffer_bytes_max();
        page.number(
            "background_requests_limit",
            "The read-aheads and page writes that the kernel may have in flight",
            u64::from(MachineLimits::background_requests(buffer_bytes)),
        );
        page.number(
            "checksum_cache_bytes_limit",
            "The most memory for the checksums of segments",
            MachineLimits::checksum_cache_bytes(buffer_bytes) as u64,
        );
        page.number("malloc_arenas", "The arenas of the memory allocator", machine.malloc_arenas() as u64);
        let has_unsaved = u64::from(self.client.has_unsaved_changes());
        page.number("unsaved_changes", "1 if only this mount has some accepted data or directory entries", has_unsaved);
        page.number("mount_crashes_total", "Restarts of the mount after a crash", self.restarts.crashes);
        page.number("mount_replacements_total", "Restarts of the mount by --replace", self.restarts.replacements);
    }
}
