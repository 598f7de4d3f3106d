//! Calls on many paths at once. Each directory is resolved and checked once, and one request reads
//! all wanted names in it.
//!
//! Only plain paths take this shortcut: those without symlinks, `.` and `..` that end neither in
//! a slash nor in `.snap`. For any other path the result is `None`, and the caller makes the single
//! call. A batch therefore means the same here as on a mount, where an absolute symlink leads
//! elsewhere.
//!
//! Invariant: a result that is not `None` is the result of the single call.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use pando_metaclient::snapshot_inodes::{SNAP_NAME, is_snapshot_inode};
use pando_types::acl::{ACCESS_XATTR, Acl};
use pando_types::command::{Expected, Publish, PublishedContent, PublishedFile};
use pando_types::limits::{DIR_ENTRIES_PER_PAGE_MAX, INLINE_BYTES_MAX};
use pando_types::request::{Content, DirectoryPage, NamedInode, ReadNames};
use pando_types::{Attr, Errno, FileKind, FileName, FsError, InodeId, XattrName};

use super::walk::checked_bytes;
use super::{PathClient, is_directory, none_if, refuse_if};
use crate::permission::{self, CHANGE_NAMES, EXECUTE, READ};
use crate::use_counters::UseCounter;
use crate::user_view::UserView;

/// The directories of one batch that are asked at the same time.
const DIRECTORIES_PARALLEL_MAX: usize = 32;

/// The result for one path of a batch, or `None` if the path needs the single call.
pub type Shortcut<T> = Option<Result<T, FsError>>;

/// A regular file that the user may read, as its lookup has found it.
pub struct ReadableFile {
    attr: Attr,
    content: Option<Content>,
    uses: Option<Arc<UseCounter>>,
}

impl ReadableFile {
    /// The number of bytes in the file from `offset` on, at most `length`.
    pub fn bytes_in(&self, offset: u64, length: u64) -> u64 {
        self.attr.size.saturating_sub(offset).min(length)
    }
}

/// A directory, and the numbers of the paths that lead through it.
type Branch = (NamedInode, Vec<usize>);

impl PathClient {
    /// [`Self::stat`] for many paths.
    pub async fn stat_batch(&self, paths: &[&Path]) -> Vec<Shortcut<Attr>> {
        let found = self.find_all(paths.iter().map(|path| plain_names(path)).collect(), false).await;
        found.into_iter().map(|found| found.map(|found| found.map(|found| found.attr))).collect()
    }

    /// Finds many files and checks that the user may read them, for [`Self::read_found`]. A result
    /// holds up to 16 KiB of its file.
    pub async fn find_batch(&self, paths: &[&Path]) -> Vec<Shortcut<ReadableFile>> {
        let readable = |found: Result<NamedInode, FsError>, parent: InodeId| {
            let found = found?;
            self.check_found(&found, READ)?;
            refuse_if(is_directory(&found.attr), Errno::EISDIR)?;
            let NamedInode { attr, content, .. } = found;
            let is_file = attr.kind == FileKind::File;
            Ok(is_file.then(|| ReadableFile { attr, content, uses: self.client.note_unopened(parent, 0) }))
        };
        let (found, parents) = self.find_with_parents(paths.iter().map(|path| plain_names(path)).collect(), true).await;
        found.into_iter().zip(parents).map(|(found, parent)| readable(found?, parent).transpose()).collect()
    }

    /// [`Self::find_batch`] for paths with the offset and length that will be read. Small files
    /// that lie near each other in the store are fetched with one request.
    pub async fn find_ranges(&self, ranges: &[(&Path, u64, u64)]) -> Vec<Shortcut<ReadableFile>> {
        let found = self.find_batch(&Vec::from_iter(ranges.iter().map(|(path, ..)| *path))).await;
        let reads = found.iter().zip(ranges).filter_map(|(file, (_, offset, length))| {
            let content = file.as_ref()?.as_ref().ok()?.content.as_ref()?;
            Some((content, *offset..offset.saturating_add(*length)))
        });
        self.client.prefetch_batch(&Vec::from_iter(reads));
        found
    }

    /// Reads at most 8 MiB of a file without opening it. `None` if the file has uncommitted
    /// changes, or has been removed since it was found.
    pub async fn read_found(&self, file: &ReadableFile, offset: u64, length: usize) -> Shortcut<Bytes> {
        let length = file.bytes_in(offset, length as u64) as usize;
        let read = self.client.read_unopened(&file.attr, file.content.as_ref(), offset, length).await;
        if let (Ok(Some(bytes)), Some(counter)) = (&read, &file.uses) {
            counter.add_read(0, bytes.len() as u64);
        }
        none_if(Errno::ENOENT, read).map(Option::flatten).transpose()
    }

    /// [`Self::list`] for many directories, each from its own name on. Every entry has attributes.
    pub async fn list_batch(&self, starts: &[(&Path, Option<FileName>)], limit: u32) -> Vec<Shortcut<DirectoryPage>> {
        let found = self.find_all(starts.iter().map(|(path, _)| plain_names(path)).collect(), false).await;
        let mut pages = Vec::new();
        for (found, (_, after)) in found.into_iter().zip(starts) {
            let after = after.clone();
            pages.push(async move {
                match found? {
                    Ok(directory) => self.list_found(&directory, after, limit).await.transpose(),
                    Err(error) => Some(Err(error)),
                }
            });
        }
        stream::iter(pages).buffered(DIRECTORIES_PARALLEL_MAX).collect().await
    }

    /// Creates many small files with their content, in one log entry for each directory. `None`
    /// also for a file that exists or is larger than 16 KiB.
    pub async fn create_batch(&self, files: &[(&Path, &[u8])], mode: u32) -> Vec<Shortcut<()>> {
        let mut by_parent: BTreeMap<Vec<FileName>, BTreeMap<FileName, usize>> = BTreeMap::new();
        for (at, (path, _)) in files.iter().enumerate().filter(|(_, (_, bytes))| bytes.len() <= INLINE_BYTES_MAX) {
            if let Some(mut names) = plain_names(path)
                && let Some(name) = names.pop()
            {
                by_parent.entry(names).or_default().entry(name).or_insert(at);
            }
        }
        let parents = self.find_all(by_parent.keys().cloned().map(Some).collect(), false).await;
        let mut creations = Vec::new();
        let mut results = vec![None; files.len()];
        for (parent, names) in parents.into_iter().zip(by_parent.into_values()) {
            match parent {
                Some(Ok(parent)) => creations.push(self.create_in(parent, names, files, mode)),
                // Each single call would wait for that shard again.
                Some(Err(error)) if error.quoted_outage().is_some() => {
                    names.into_values().for_each(|at| results[at] = Some(Err(error.clone())));
                }
                _ => {}
            }
        }
        let created: Vec<_> = stream::iter(creations).buffer_unordered(DIRECTORIES_PARALLEL_MAX).collect().await;
        created.into_iter().flatten().for_each(|(at, result)| results[at] = Some(result));
        results
    }

    /// Leaves out the files that are refused. The single call knows the order of the checks.
    async fn create_in(
        &self,
        parent: NamedInode,
        names: BTreeMap<FileName, usize>,
        files: &[(&Path, &[u8])],
        mode: u32,
    ) -> Vec<(usize, Result<(), FsError>)> {
        let is_changeable = is_directory(&parent.attr) && !is_snapshot_inode(parent.attr.inode);
        if !is_changeable || self.check_found(&parent, CHANGE_NAMES).is_err() {
            return Vec::new();
        }
        let file = |(name, at): (&FileName, &usize)| PublishedFile {
            name: name.clone(),
            expected: Expected::Nothing,
            mtime: None,
            content: PublishedContent::Inline(files[*at].1.to_vec()),
            xattr: None,
        };
        let publish = Publish {
            parent: parent.attr.inode,
            mode: permission::creation_mode(&self.user, &parent.attr, FileKind::File, mode),
            umask: self.umask,
            uid: self.user.uid,
            gid: self.user.gid,
            files: names.iter().map(file).collect(),
        };
        match self.client.publish(publish).await {
            Ok(done) => {
                names.into_values().zip(done).filter_map(|(at, done)| done.ok().map(|_| (at, Ok(())))).collect()
            }
            // An older cluster, or a quota that has room for some of the files.
            Err(error) if matches!(error.errno, Errno::EOPNOTSUPP | Errno::EDQUOT) => Vec::new(),
            Err(error) => names.into_values().map(|at| (at, Err(error.clone()))).collect(),
        }
    }

    async fn list_found(
        &self,
        directory: &NamedInode,
        after: Option<FileName>,
        limit: u32,
    ) -> Result<Option<DirectoryPage>, FsError> {
        refuse_if(!is_directory(&directory.attr), Errno::ENOTDIR)?;
        self.check_found(directory, READ)?;
        self.check_found(directory, EXECUTE)?;
        let limit = limit.clamp(1, DIR_ENTRIES_PER_PAGE_MAX as u32);
        let mut page = self.client.readdir(directory.attr.inode, after, true, limit).await?;
        let mut fetches = Vec::new();
        for entry in page.entries.iter_mut().filter(|entry| entry.attr.is_none()) {
            fetches.push(async move {
                entry.attr = none_if(Errno::ENOENT, self.client.getattr(entry.inode).await)?;
                Ok::<bool, FsError>(entry.attr.is_some())
            });
        }
        let fetched: Vec<_> = stream::iter(fetches).buffer_unordered(DIRECTORIES_PARALLEL_MAX).collect().await;
        let is_complete = fetched.into_iter().collect::<Result<Vec<bool>, FsError>>()?.into_iter().all(|found| found);
        Ok(is_complete.then_some(page))
    }

    /// Resolves all paths together, one level of directories at a time. The `xattr` of a result is
    /// its access ACL.
    async fn find_all(&self, paths: Vec<Option<Vec<FileName>>>, content: bool) -> Vec<Shortcut<NamedInode>> {
        self.find_with_parents(paths, content).await.0
    }

    /// Also gives the last directory that was searched for each path.
    async fn find_with_parents(
        &self,
        paths: Vec<Option<Vec<FileName>>>,
        content: bool,
    ) -> (Vec<Shortcut<NamedInode>>, Vec<InodeId>) {
        let mut results = vec![None; paths.len()];
        let mut parents = vec![self.root; paths.len()];
        let plain: Vec<usize> = (0..paths.len()).filter(|at| paths[*at].is_some()).collect();
        if plain.is_empty() || self.client.are_snapshots(self.root) {
            return (results, parents);
        }
        let paths: Vec<Vec<FileName>> = paths.into_iter().map(Option::unwrap_or_default).collect();
        let since = self.client.moment();
        let mut level = vec![(self.find_root().await, plain)];
        for depth in 0.. {
            let mut steps = Vec::new();
            for (found, through) in level {
                if let Some(branch) = settle(found, through, |at| paths[at].len() == depth, &mut results) {
                    branch.1.iter().for_each(|at| parents[*at] = branch.0.attr.inode);
                    steps.push(self.find_children(branch, &paths, depth, content));
                }
            }
            if steps.is_empty() {
                break;
            }
            let found: Vec<_> = stream::iter(steps).buffer_unordered(DIRECTORIES_PARALLEL_MAX).collect().await;
            level = found.into_iter().flatten().collect();
        }
        // The single call has the file's writers commit.
        for result in &mut results {
            result.take_if(|found| {
                found.as_ref().is_ok_and(|found| self.client.is_written_elsewhere(found.attr.inode, since))
            });
        }
        (results, parents)
    }

    async fn find_root(&self) -> Result<NamedInode, FsError> {
        self.with_acl(self.client.getattr(self.root).await?).await
    }

    async fn with_acl(&self, attr: Attr) -> Result<NamedInode, FsError> {
        let xattr = self.acl_for(&attr, EXECUTE).await?.map(|acl| acl.encode());
        Ok(NamedInode { attr, is_plain: false, xattr, content: None })
    }

    /// Looks up the name at `depth` of each path of a branch.
    async fn find_children(
        &self,
        (directory, through): Branch,
        paths: &[Vec<FileName>],
        depth: usize,
        content: bool,
    ) -> Vec<(Result<NamedInode, FsError>, Vec<usize>)> {
        let mut by_name: BTreeMap<FileName, Vec<usize>> = BTreeMap::new();
        through.iter().for_each(|at| by_name.entry(paths[*at][depth].clone()).or_default().push(*at));
        if let Err(errno) = self.check_found(&directory, EXECUTE) {
            return vec![(Err(errno.into()), through)];
        }
        let parent = directory.attr.inode;
        let is_virtual = |name: &FileName| self.client.are_snapshots(parent) || name.as_bytes() == SNAP_NAME;
        let (virtual_names, stored): (Vec<_>, Vec<_>) = by_name.into_iter().partition(|(name, _)| is_virtual(name));
        let mut children = Vec::new();
        for (name, through) in virtual_names {
            if let Some(found) = Box::pin(self.find_virtual(parent, &name)).await.transpose() {
                children.push((found, through));
            }
        }
        if stored.is_empty() {
            return children;
        }
        let (names, throughs): (Vec<_>, Vec<_>) = stored.into_iter().unzip();
        match self.find_stored(parent, names, content).await {
            Ok(all) => children.extend(all.into_iter().map(|one| one?.ok_or(Errno::ENOENT.into())).zip(throughs)),
            Err(error) => children.push((Err(error), throughs.concat())),
        }
        children
    }

    async fn find_stored(
        &self,
        parent: InodeId,
        names: Vec<FileName>,
        content: bool,
    ) -> Result<Vec<Result<Option<NamedInode>, FsError>>, FsError> {
        let xattr = if self.user.is_root() { None } else { Some(XattrName::new(ACCESS_XATTR)?) };
        let query = ReadNames { names, content, xattr };
        let together = if content {
            self.client.read_kept_names(parent, query.clone()).await
        } else {
            self.client.read_names(parent, query.clone()).await
        };
        match together {
            // Some of the names may not need that shard.
            Err(error) if error.quoted_outage().is_some() && query.names.len() > 1 => {
                Ok(Box::pin(self.client.read_names_in_outage(parent, &query)).await)
            }
            together => Ok(together?.into_iter().map(Ok).collect()),
        }
    }

    /// Looks up `.snap`, or a snapshot in it. `None` leaves the path to the single call.
    async fn find_virtual(&self, parent: InodeId, name: &FileName) -> Result<Option<NamedInode>, FsError> {
        let attr = self.client.lookup(parent, name).await?;
        // A mount also checks the directories above this root, if it shows them.
        let from_top = UserView::of(&self.client, self.user.clone());
        if from_top.check_snapshot_entry(parent, &attr).await.is_err() {
            return Ok(None);
        }
        self.with_acl(attr).await.map(Some)
    }

    fn check_found(&self, found: &NamedInode, wanted: u32) -> Result<(), Errno> {
        let acl = found.xattr.as_ref().map_or(Ok(None), |value| Acl::decode(value))?;
        permission::check_access(&self.user, &found.attr, acl.as_ref(), wanted)
    }
}

/// Records the results of the paths that end or fail at an inode. Returns those that continue.
fn settle(
    found: Result<NamedInode, FsError>,
    through: Vec<usize>,
    ends_here: impl Fn(usize) -> bool,
    results: &mut [Shortcut<NamedInode>],
) -> Option<Branch> {
    if found.as_ref().is_ok_and(|found| found.attr.kind == FileKind::Symlink) {
        return None;
    }
    let mut continuing = Vec::new();
    for at in through {
        match &found {
            Ok(found) if !ends_here(at) && is_directory(&found.attr) => continuing.push(at),
            Ok(_) if !ends_here(at) => results[at] = Some(Err(Errno::ENOTDIR.into())),
            found => results[at] = Some(found.clone()),
        }
    }
    found.ok().filter(|_| !continuing.is_empty()).map(|found| (found, continuing))
}

/// The names of a path, if it is plain as far as its text shows.
fn plain_names(path: &Path) -> Option<Vec<FileName>> {
    checked_bytes(path).ok()?;
    let names = path.as_os_str().as_bytes().split(|byte| *byte == b'/').filter(|name| !name.is_empty());
    let plain = |name: &[u8]| FileName::new(name).ok().filter(|_| !matches!(name, b"." | b".."));
    let names: Vec<FileName> = names.map(plain).collect::<Option<_>>()?;
    if names.last().is_some_and(|name| name.as_bytes() == SNAP_NAME) {
        return None;
    }
    (names.is_empty() || !path.as_os_str().as_bytes().ends_with(b"/")).then_some(names)
}
