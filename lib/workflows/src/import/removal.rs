//! The last step of a refresh: removes the files whose objects are gone.
//!
//! Invariants:
//! - A file is removed only at the path that the import gave it, and only if it is unchanged.
//! - A directory is removed only if this step has emptied it and the bucket has nothing below it.

use std::hash::{BuildHasher, RandomState};

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_types::command::Expected;
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::{Errno, FileKind, FileName, FsError, InodeId};

use super::Import;
use super::record::ImportRecord;
use crate::error::{PathContext, Result, WorkflowError};
use crate::limits::{IMPORT_DIRECTORIES_PARALLEL_MAX, KEY_BYTES_MAX, REFRESH_KEYS_MAX};

/// The listed keys and their folders, below the prefix, as hashes with a random seed. A collision
/// only leaves a file for the next refresh.
#[derive(Default)]
pub(super) struct ListedKeys {
    hasher: RandomState,
    hashes: Vec<u64>,
}

impl ListedKeys {
    pub(super) fn extend<'k>(&mut self, keys: impl Iterator<Item = &'k str>) -> Result<()> {
        let mut previous = "";
        for key in keys {
            let folders = key.match_indices('/').map(|(slash, _)| &key[..=slash]);
            let new = folders.filter(|folder| !previous.starts_with(folder)).chain([key]);
            self.hashes.extend(new.map(|path| self.hasher.hash_one(path)));
            previous = key;
        }
        if self.hashes.len() > REFRESH_KEYS_MAX { Err(WorkflowError::TooManyKeys) } else { Ok(()) }
    }

    /// Needs sorted hashes.
    fn contains(&self, path: &str) -> bool {
        self.hashes.binary_search(&self.hasher.hash_one(path)).is_ok()
    }
}

impl Import<'_> {
    pub(super) async fn remove_unlisted(&self, mut keys: ListedKeys) -> Result<()> {
        keys.hashes.sort_unstable();
        self.remove_below(&keys, self.top.inode, "").await.map(drop).context("refresh", self.path)
    }

    /// Returns whether anything was removed from the directory.
    fn remove_below<'f>(
        &'f self,
        keys: &'f ListedKeys,
        directory: InodeId,
        path: &'f str,
    ) -> BoxFuture<'f, std::result::Result<bool, FsError>> {
        let work = async move {
            let (mut after, mut has_removed) = (None, false);
            loop {
                let page = self.meta.readdir(directory, after, false, DIR_ENTRIES_PER_PAGE_MAX as u32).await?;
                let mut unlisted = Vec::new();
                for entry in &page.entries {
                    // Other names cannot come from keys. The length also limits the recursion.
                    let name = str::from_utf8(entry.name.as_bytes()).ok();
                    let Some(name) = name.filter(|name| path.len() + name.len() <= KEY_BYTES_MAX) else { continue };
                    if entry.kind == FileKind::Directory {
                        let below = format!("{path}{name}/");
                        let is_emptied = self.remove_below(keys, entry.inode, &below).await? && !keys.contains(&below);
                        has_removed |= is_emptied && self.remove_directory(directory, &entry.name, entry.inode).await?;
                    } else if entry.kind == FileKind::File && !keys.contains(&format!("{path}{name}")) {
                        unlisted.push(entry.name.clone());
                    }
                }
                has_removed |= self.remove_files(directory, path, unlisted).await?;
                self.report_progress();
                after = page.entries.last().map(|entry| entry.name.clone());
                if page.end || after.is_none() {
                    return Ok(has_removed);
                }
            }
        };
        // Somebody else may remove the directory meanwhile.
        work.map(|done| ignoring(done, &[Errno::ENOENT])).boxed()
    }

    async fn remove_files(
        &self,
        directory: InodeId,
        path: &str,
        names: Vec<FileName>,
    ) -> std::result::Result<bool, FsError> {
        let found = self.read_names(directory, names.clone()).await?;
        let mut untouched = Vec::new();
        for (name, found) in names.into_iter().zip(found) {
            let origin = self.origin(&format!("{path}{}", String::from_utf8_lossy(name.as_bytes())));
            let found = found.filter(|found| ImportRecord::of_untouched(found, &origin).is_some());
            untouched.extend(found.map(|found| (name, Expected::content_of(&found.attr))));
        }
        let removals = stream::iter(untouched)
            .map(|(name, expected)| async move { self.remove_file(directory, &name, expected).await })
            .buffer_unordered(IMPORT_DIRECTORIES_PARALLEL_MAX);
        let removed: Vec<bool> = removals.boxed().try_collect().await?;
        self.count(|counts| counts.removed += removed.iter().filter(|is_removed| **is_removed).count() as u64);
        Ok(removed.contains(&true))
    }

    /// Returns false if the name is not as expected.
    pub(super) async fn remove_file(
        &self,
        directory: InodeId,
        name: &FileName,
        expected: Expected,
    ) -> std::result::Result<bool, FsError> {
        ignoring(self.meta.unlink_if(directory, name, expected).await.map(|_| true), &[Errno::ENOENT, Errno::EAGAIN])
    }

    /// Returns false if the directory has to stay: it has other files, a snapshot or a quota.
    async fn remove_directory(
        &self,
        parent: InodeId,
        name: &FileName,
        directory: InodeId,
    ) -> std::result::Result<bool, FsError> {
        if ignoring(self.meta.is_project_root(directory).await, &[Errno::ENOENT])? {
            return Ok(false);
        }
        let reasons = [Errno::ENOTEMPTY, Errno::EBUSY, Errno::ENOENT, Errno::ENOTDIR];
        ignoring(self.meta.rmdir(parent, name).await.map(|()| true), &reasons)
    }
}

fn ignoring(done: std::result::Result<bool, FsError>, errnos: &[Errno]) -> std::result::Result<bool, FsError> {
    done.or_else(|error| if errnos.contains(&error.errno) { Ok(false) } else { Err(error) })
}
