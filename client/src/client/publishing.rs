//! Prepares the calls that publish a file: commits its bytes, and refuses one that has lost some.
//!
//! Not here: the losses of other clients, which the shards refuse.
//! Invariant: a loss is looked for after the commit, which may itself drop bytes.

use std::ops::Range;
use std::path::PathBuf;

use pando_types::limits::ANCESTORS_PER_RENAME_MAX;
use pando_types::{Errno, ErrorKind, FileKind, FileName, FsError, InodeId};

use super::Client;
use crate::file::{Metadata, UnwantedPages};

/// Adds the reason if a shard has refused a rename or a link because of a damaged file.
pub(super) fn explain_damage(error: FsError, source: impl FnOnce() -> PathBuf) -> FsError {
    if error.kind != ErrorKind::User || error.errno != Errno::EIO {
        return error;
    }
    let detail = "this file has lost bytes, or one below it; `pando damaged PATH` lists such files";
    tracing::warn!(file = ?source(), "a call fails because {detail}");
    FsError { detail: detail.into(), ..error }
}

impl Client {
    /// Prepares the file with this name or, for a directory, every file below it. A directory
    /// that the rename `withdraws` may have damaged files.
    pub(super) async fn prepare_rename(
        &self,
        parent: InodeId,
        name: &FileName,
        withdraws: bool,
    ) -> Result<(), FsError> {
        if let Some(inode) = self.namespace.hints().hint(parent, name) {
            self.meta().recall_for_publishing(inode).await?;
        }
        let files = &self.shared.files;
        if !files.any_uncommitted() && files.losses.is_empty() {
            return Ok(());
        }
        let attr = self.namespace.lookup(parent, name).await?;
        if attr.kind != FileKind::Directory {
            return self.prepare_file(attr.inode).await;
        }
        // The name may have led to a directory that was merged into this one.
        self.namespace.hints().record(parent, name, &attr);
        files.commit_all(self.namespace.hints().may_be_below(attr.inode, self.meta().root())).await?;
        if withdraws {
            return Ok(());
        }
        for inode in Box::pin(self.losses_below(attr.inode)).await? {
            Box::pin(files.refuse_lost(inode)).await?;
        }
        Ok(())
    }

    /// The pages of a file that a program can change. The kernel must write them back before a
    /// `link`, which commits only the bytes that this client has.
    pub fn mapped_pages_of(&self, inode: InodeId) -> Option<UnwantedPages> {
        self.shared.files.mapped_pages_of(inode)
    }

    /// The same for a `rename`: those of the file with this name, or of all files below it.
    pub async fn mapped_pages_at(&self, parent: InodeId, name: &FileName) -> Result<Vec<UnwantedPages>, FsError> {
        if let Some(inode) = self.namespace.hints().hint(parent, name) {
            return Ok(Vec::from_iter(self.mapped_pages_of(inode)));
        }
        let mapped = self.mapped_pages();
        if mapped.is_empty() {
            return Ok(mapped);
        }
        let top = self.namespace.lookup(parent, name).await?.inode;
        let may_be_below = self.namespace.hints().may_be_below(top, self.meta().root());
        let mut found = Vec::new();
        for pages in mapped.into_iter().filter(|pages| may_be_below(pages.inode())) {
            // Hints are forgotten, and a mapped dataset should not lose its cache with each rename.
            let is_below = match pages.directory() {
                Some(directory) if pages.inode() != top => self.is_within(directory, top).await?,
                _ => true,
            };
            if is_below {
                found.push(pages);
            }
        }
        Ok(found)
    }

    pub(super) async fn prepare_file(&self, inode: InodeId) -> Result<(), FsError> {
        self.shared.files.commit_inode(inode).await?;
        Box::pin(self.shared.files.refuse_lost(inode)).await
    }

    /// Fails if a file of this directory has lost bytes after its `close` had returned.
    pub(super) async fn refuse_lost_after_close(&self, directory: InodeId) -> Result<(), FsError> {
        let files = &self.shared.files;
        let is_here = |own| self.namespace.after_merge(own) == self.namespace.after_merge(directory);
        let lost = files.losses.select(|loss| loss.is_after_close && loss.directory.is_none_or(is_here));
        for (inode, _) in lost {
            Box::pin(files.refuse_lost(inode)).await?;
        }
        Ok(())
    }

    /// Frees the record of a file that has lost a name. If that fails, a later rename frees it.
    pub(super) async fn forget_loss_if_gone(&self, inode: InodeId) {
        if !self.shared.files.losses.is_empty() {
            let _ = Box::pin(self.shared.files.loss_of(inode)).await;
        }
    }

    /// Treats a file that was unlinked past this client as an orphan: its last close frees it.
    pub(crate) async fn take_over_orphan(&self, inode: InodeId) {
        self.shared.files.lost_name(inode, true);
        self.forget_loss_if_gone(inode).await;
    }

    /// Records that a front end has accepted bytes of an open file, and could not pass them on.
    pub fn record_loss(&self, inode: InodeId, range: Range<u64>, error: Option<&FsError>) {
        self.shared.files.record_unwritten(inode, range, error);
    }

    /// Tells the shard of a file's losses, before a program learns of them and has another machine
    /// rewrite or publish the file. It waits only briefly, and not in an outage.
    #[doc(hidden)]
    pub async fn report_before_error(&self, inode: InodeId) {
        if self.waits().outages().is_empty() {
            self.shared.files.report_before_error(inode, false).await;
        }
    }

    /// Like [`Client::accept_damage`], for bytes that this client has lost. It does not wait.
    pub fn accept_loss(&self, inode: InodeId) -> Result<(), FsError> {
        self.shared.files.accept_loss(inode)
    }

    /// Ends the damage of a file, whose user takes it as it is. ENODATA if it has none.
    pub async fn accept_damage(&self, inode: InodeId) -> Result<(), FsError> {
        Box::pin(self.shared.files.accept_damage(inode)).await
    }

    /// How many files at or below an inode are damaged. Below feature level 4, only the losses of
    /// this client count.
    pub async fn count_lost_files(&self, top: InodeId) -> Result<u64, FsError> {
        let mut count = 0;
        for inode in self.losses_below(top).await? {
            if self.shared.files.loss_of(inode).await?.is_some() {
                count += 1;
            }
        }
        if self.namespace.records_damage() {
            count = count.max(self.namespace.count_damaged(top).await?);
        }
        Ok(count)
    }

    /// The files at or below an inode that have a recorded loss.
    async fn losses_below(&self, top: InodeId) -> Result<Vec<InodeId>, FsError> {
        let may_be_below = self.namespace.hints().may_be_below(top, self.meta().root());
        let mut lost = self.shared.files.losses.select(|_| true);
        lost.sort_by_key(|(_, directory)| *directory);
        let mut found = Vec::new();
        for files in lost.chunk_by(|one, other| one.1 == other.1) {
            let inodes = files.iter().map(|(inode, _)| *inode);
            let known_directory = files[0].1;
            match known_directory {
                Some(directory) if may_be_below(directory) && self.is_within(directory, top).await? => {
                    found.extend(inodes);
                }
                Some(_) => found.extend(inodes.filter(|inode| *inode == top)),
                None => found.extend(inodes.filter(|inode| may_be_below(*inode))),
            }
        }
        Ok(found)
    }

    /// Whether a directory is `top`, or lies below it.
    async fn is_within(&self, directory: InodeId, top: InodeId) -> Result<bool, FsError> {
        let mut at = self.namespace.after_merge(directory);
        for _ in 0..ANCESTORS_PER_RENAME_MAX {
            if at == top || at == self.meta().root() {
                break;
            }
            match self.namespace.parent(at).await {
                Ok(parent) => at = parent.inode,
                Err(error) if matches!(error.errno, Errno::ENOENT | Errno::ESTALE) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(at == top)
    }
}
