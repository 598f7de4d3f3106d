//! Clones trees from a snapshot. The copies share the stored bytes of the originals.
//!
//! One command clones up to a page of files. A copy is created in the slot of its original, because
//! only files of one slot can share segments.
//!
//! Invariants: existing files are not changed, except for the links of [`Others::Joined`]. Memory
//! grows only with the number of pending directories, and of hard-linked and damaged files.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use pando_types::command::{
    AttrChange, CloneFiles, CloneRange, Commit, CommitContent, Create, DamageChange, FileCommit, NewNode, Rename,
    RenameMode, SetTime, XattrMode,
};
use pando_types::limits::{DIR_ENTRIES_PER_PAGE_MAX, FILE_BYTES_MAX};
use pando_types::request::DirectoryEntry;
use pando_types::{
    Attr, Command, Errno, ErrorKind, FileKind, FileName, FileRange, FsError, Generation, InodeId, SlotId,
};
use parking_lot::Mutex;

use super::Meta;
use crate::reply::CloneOutcome;

/// The most directories that are filled concurrently.
const DIRECTORIES_MAX: usize = 16;
/// The most concurrent requests for the names of one page.
const NAMES_MAX: usize = 16;

/// Counts the copies that a clone has created so far.
#[derive(Debug, Default)]
pub struct CloneProgress {
    /// Entries other than directories.
    pub files: AtomicU64,
    /// Directories.
    pub directories: AtomicU64,
}

/// How a clone treats hard-linked files, which may also have names outside the cloned trees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Others {
    /// The copies are linked only to each other.
    Apart,
    /// If the live original is unchanged, the new names are linked to it.
    Joined,
}

/// The live inode of a directory in a snapshot, and its copy.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopiedDirectory {
    pub original: InodeId,
    pub copy: InodeId,
}

/// The copies that need more work when they have their final names.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct NotableCopies {
    /// The copies of the wanted directories, outer ones first.
    pub directories: Vec<CopiedDirectory>,
    /// See [`Meta::mark_damaged_copies`].
    pub damaged: Vec<InodeId>,
}

/// Pairs of a new name and the original inode.
type Copies = Vec<(FileName, InodeId)>;

/// A clone in progress.
struct TreeClone<'m> {
    meta: &'m Meta,
    /// Any inode in the source snapshot. It identifies the snapshot for other inode numbers.
    source: InodeId,
    generation: Generation,
    /// The target directory, which only this clone uses.
    scratch: InodeId,
    others: Others,
    /// A temporary directory in `scratch` for each slot. A file whose target directory is in
    /// another slot is cloned here and then renamed.
    temporary: tokio::sync::Mutex<HashMap<SlotId, InodeId>>,
    /// Hard-linked originals, with the parent and name of each link to create.
    linked: Mutex<BTreeMap<InodeId, Vec<(InodeId, FileName)>>>,
    progress: &'m CloneProgress,
    /// The directories whose copies the caller wants to know.
    wanted: &'m BTreeSet<InodeId>,
    notable: Mutex<NotableCopies>,
}

impl Meta {
    /// Copies files and directory trees from a snapshot to new names in `scratch`, with all
    /// attributes and with the hard links among them.
    ///
    /// Nothing else may use the directory `scratch`; the caller removes it after a failure. EINVAL
    /// if a source is not in a snapshot.
    pub async fn clone_trees(
        &self,
        sources: Vec<(InodeId, FileName)>,
        scratch: InodeId,
        others: Others,
        progress: &CloneProgress,
    ) -> Result<(), FsError> {
        self.clone_trees_and_find(sources, scratch, others, progress, &BTreeSet::new()).await.map(drop)
    }

    /// Like [`Meta::clone_trees`]. Returns the copies of the `wanted` directories, and of damaged
    /// files.
    #[doc(hidden)]
    pub async fn clone_trees_and_find(
        &self,
        sources: Vec<(InodeId, FileName)>,
        scratch: InodeId,
        others: Others,
        progress: &CloneProgress,
        wanted: &BTreeSet<InodeId>,
    ) -> Result<NotableCopies, FsError> {
        let Some((source, _)) = sources.first() else { return Ok(NotableCopies::default()) };
        let (generation, _) = self.decode_snapshot_inode(*source).ok_or_else(|| FsError::user(Errno::EINVAL))?;
        let cloning = TreeClone {
            meta: self,
            source: *source,
            generation,
            scratch,
            others,
            temporary: tokio::sync::Mutex::default(),
            linked: Mutex::default(),
            progress,
            wanted,
            notable: Mutex::default(),
        };
        cloning.clone_all(sources).await?;
        let notable = std::mem::take(&mut *cloning.notable.lock());
        cloning.remove_temporary_directories().await?;
        Ok(notable)
    }

    /// Records the copies of damaged files as wholly damaged, because a snapshot does not know the
    /// lost ranges. Call it after the last rename, which the shards would refuse afterwards.
    #[doc(hidden)]
    pub async fn mark_damaged_copies(&self, copies: &[InodeId]) -> Result<(), FsError> {
        for copy in copies {
            let length = self.getattr(*copy).await?.size.max(1);
            self.record_damage(*copy, DamageChange::Dropped(vec![FileRange { offset: 0, length }])).await?;
        }
        if !copies.is_empty() {
            tracing::warn!(files = copies.len(), "copies are damaged like their originals; `pando damaged` lists them");
        }
        Ok(())
    }

    /// The live file of a file in a snapshot, if it still has a name and is unchanged.
    #[doc(hidden)]
    pub async fn unchanged_original(&self, in_snapshot: InodeId) -> Result<Option<InodeId>, FsError> {
        let original = self.live_inode(in_snapshot);
        let live = match self.getattr(original).await {
            Ok(live) if live.nlink > 0 => live,
            Ok(_) => return Ok(None),
            Err(error) if error.errno == Errno::ENOENT => return Ok(None),
            Err(error) => return Err(error),
        };
        let compared = |attr: &Attr| (attr.version, attr.mtime, attr.mode, attr.uid, attr.gid);
        let is_unchanged = compared(&self.getattr(in_snapshot).await?) == compared(&live)
            && !self.xattrs_differ(in_snapshot, original).await?;
        Ok(is_unchanged.then_some(original))
    }

    /// Renames a finished copy to its final name, replacing any existing entry.
    pub async fn replace(
        &self,
        (parent, name): (InodeId, FileName),
        (new_parent, new_name): (InodeId, FileName),
    ) -> Result<(), FsError> {
        let rename = Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace, unheld: None };
        self.rename(rename).await.map(|_| ())
    }

    /// Copies owner, permissions, times and extended attributes from one inode to another.
    pub async fn copy_attributes(&self, from: InodeId, to: InodeId) -> Result<(), FsError> {
        let names = self.listxattr(from).await?;
        // Remove the ACLs that a new directory inherited from its parent.
        for name in self.listxattr(to).await?.iter().filter(|name| !names.contains(name)) {
            self.removexattr(to, name).await?;
        }
        for name in names {
            let value = self.getxattr(from, &name).await?;
            self.setxattr(to, &name, value, XattrMode::Any).await?;
        }
        self.setattr(to, settable_attrs(&self.getattr(from).await?), None).await.map(|_| ())
    }
}

impl TreeClone<'_> {
    async fn clone_all(&self, sources: Vec<(InodeId, FileName)>) -> Result<(), FsError> {
        let (mut pending, mut filling) = (self.clone_top_level(sources).await?, FuturesUnordered::new());
        loop {
            while filling.len() < DIRECTORIES_MAX
                && let Some((source, copy)) = pending.pop()
            {
                filling.push(self.fill(source, copy));
            }
            match filling.next().await {
                Some(subdirectories) => pending.extend(subdirectories?),
                None => return self.create_hard_links().await,
            }
        }
    }

    /// Clones the top-level entries. Returns (source, copy) for the directories left to fill.
    async fn clone_top_level(&self, mut sources: Vec<(InodeId, FileName)>) -> Result<Vec<(InodeId, InodeId)>, FsError> {
        // Use the same order as a directory listing.
        sources.sort_by(|one, other| one.1.cmp(&other.1));
        let entries = stream::iter(sources).map(|(inode, name)| async move {
            let attr = self.meta.getattr(inode).await?;
            Ok::<_, FsError>(DirectoryEntry { name, inode, kind: attr.kind, attr: Some(attr), is_plain: false })
        });
        let mut entries = entries.buffered(NAMES_MAX).try_chunks(DIR_ENTRIES_PER_PAGE_MAX);
        let mut directories = Vec::new();
        while let Some(page) = entries.next().await {
            directories.extend(self.clone_entries(self.scratch, page.map_err(|error| error.1)?).await?);
        }
        Ok(directories)
    }

    /// Creates the empty copy of a directory, in the slot of the original.
    async fn create_directory(&self, parent: InodeId, name: &FileName, source: InodeId) -> Result<InodeId, FsError> {
        let (_, original) = self.meta.decode_snapshot_inode(source).ok_or_else(|| FsError::user(Errno::EINVAL))?;
        let created = self.create_near(parent, name, original.slot()).await?;
        self.progress.directories.fetch_add(1, Ordering::Relaxed);
        if self.wanted.contains(&original) {
            self.notable.lock().directories.push(CopiedDirectory { original, copy: created });
        }
        Ok(created)
    }

    async fn create_near(&self, parent: InodeId, name: &FileName, slot: SlotId) -> Result<InodeId, FsError> {
        let node = NewNode::Directory { slot };
        let create = Create { parent, name: name.clone(), node, mode: 0o700, umask: 0, uid: 0, gid: 0 };
        Ok(self.meta.change_names::<Attr>(Command::CreateNear(create)).await?.inode)
    }

    /// Clones a directory's entries. Returns (source, copy) for the subdirectories left to fill.
    async fn fill(&self, source: InodeId, copy: InodeId) -> Result<Vec<(InodeId, InodeId)>, FsError> {
        let (mut subdirectories, mut after) = (Vec::new(), None);
        loop {
            let mut page = self.meta.readdir(source, after.take(), true, DIR_ENTRIES_PER_PAGE_MAX as u32).await?;
            after = page.entries.last().map(|entry| entry.name.clone());
            // Skip the scratch directory, which may be inside the source.
            let is_outside_scratch = |entry: &DirectoryEntry| {
                self.meta.decode_snapshot_inode(entry.inode).is_none_or(|(_, original)| original != self.scratch)
            };
            page.entries.retain(is_outside_scratch);
            subdirectories.extend(self.clone_entries(copy, page.entries).await?);
            if page.end {
                break;
            }
        }
        // Do this last, because each new name changes the directory's times.
        self.meta.copy_attributes(source, copy).await?;
        Ok(subdirectories)
    }

    /// Clones one page of entries. Returns (source, copy) for the subdirectories left to fill.
    async fn clone_entries(
        &self,
        copy: InodeId,
        entries: Vec<DirectoryEntry>,
    ) -> Result<Vec<(InodeId, InodeId)>, FsError> {
        let (directories, files): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|entry| entry.kind == FileKind::Directory);
        for files in self.group_by_slot(copy, files) {
            self.clone_files(copy, files).await?;
        }
        let created = stream::iter(directories).map(|entry| async move {
            Ok((entry.inode, self.create_directory(copy, &entry.name, entry.inode).await?))
        });
        created.buffered(NAMES_MAX).try_collect().await
    }

    /// Groups files into one batch per slot. Sets hard-linked files aside in `linked`.
    fn group_by_slot(&self, parent: InodeId, files: Vec<DirectoryEntry>) -> Vec<Copies> {
        let mut by_slot: BTreeMap<SlotId, Copies> = BTreeMap::new();
        for entry in files {
            let Some((_, original)) = self.meta.decode_snapshot_inode(entry.inode) else { continue };
            if entry.attr.is_some_and(|attr| attr.nlink > 1) {
                let mut linked = self.linked.lock();
                linked.entry(original).or_default().push((parent, entry.name));
            } else {
                by_slot.entry(original.slot()).or_default().push((entry.name, original));
            }
        }
        by_slot.into_values().collect()
    }

    /// Creates the hard-linked files and their links.
    async fn create_hard_links(&self) -> Result<(), FsError> {
        let linked = std::mem::take(&mut *self.linked.lock());
        for (original, mut links) in linked {
            if let Some(live) = self.original_to_join(original).await? {
                match self.link_all(live, &links).await {
                    // The original is of another project or damaged, so the first link has failed.
                    Err(error) if error.errno == Errno::EXDEV || is_damage(&error) => {}
                    linked => {
                        linked?;
                        continue;
                    }
                }
            }
            // The parents already have their final times, which are restored after each new name.
            let Some((parent, name)) = links.pop() else { continue };
            let before = self.meta.getattr(parent).await?;
            self.clone_files(parent, vec![(name.clone(), original)]).await?;
            self.restore_mtime(&before).await?;
            self.link_all(self.meta.lookup(parent, &name).await?.inode, &links).await?;
        }
        Ok(())
    }

    /// The live original, if the copies of a hard-linked file are to be links to it.
    async fn original_to_join(&self, original: InodeId) -> Result<Option<InodeId>, FsError> {
        if self.others == Others::Apart {
            return Ok(None);
        }
        self.meta.unchanged_original(self.meta.in_same_snapshot(self.source, original)?).await
    }

    async fn link_all(&self, file: InodeId, links: &[(InodeId, FileName)]) -> Result<(), FsError> {
        for (parent, name) in links {
            let before = self.meta.getattr(*parent).await?;
            self.meta.link(file, *parent, name).await?;
            self.restore_mtime(&before).await?;
            self.progress.files.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn restore_mtime(&self, before: &Attr) -> Result<(), FsError> {
        let change = AttrChange { mtime: Some(SetTime::At(before.mtime)), ..AttrChange::default() };
        self.meta.setattr(before.inode, change, None).await.map(|_| ())
    }

    /// Clones files of one slot into a directory of any slot.
    async fn clone_files(&self, parent: InodeId, files: Copies) -> Result<(), FsError> {
        let Some(slot) = files.first().map(|(_, original)| original.slot()) else { return Ok(()) };
        let count = files.len() as u64;
        // Even a parent in the right slot is unusable if it has been fragmented meanwhile.
        let files = if slot == parent.slot() { self.clone_batch(parent, files).await? } else { files };
        if !files.is_empty() {
            let temporary = self.temporary_directory(slot).await?;
            let temporary_name = |original: InodeId| FileName::new(format!("{original}").as_bytes());
            let mut copies = Copies::new();
            for (_, original) in &files {
                copies.push((temporary_name(*original)?, *original));
            }
            copies.sort();
            if !self.clone_batch(temporary, copies).await?.is_empty() {
                return Err(FsError::unavailable("the clone's temporary directory was fragmented"));
            }
            let moved = stream::iter(files).map(|(new_name, original)| async move {
                let (name, new_parent) = (temporary_name(original)?, parent);
                let mode = RenameMode::NoReplace;
                let rename = Rename { parent: temporary, name, new_parent, new_name, mode, unheld: None };
                self.meta.rename(rename).await.map(|_| ())
            });
            moved.buffer_unordered(NAMES_MAX).try_collect::<()>().await?;
        }
        self.progress.files.fetch_add(count, Ordering::Relaxed);
        Ok(())
    }

    async fn temporary_directory(&self, slot: SlotId) -> Result<InodeId, FsError> {
        let mut by_slot = self.temporary.lock().await;
        if let Some(temporary) = by_slot.get(&slot) {
            return Ok(*temporary);
        }
        let temporary = self.create_near(self.scratch, &temporary_directory_name(slot)?, slot).await?;
        by_slot.insert(slot, temporary);
        Ok(temporary)
    }

    async fn remove_temporary_directories(self) -> Result<(), FsError> {
        for slot in self.temporary.into_inner().into_keys() {
            self.meta.rmdir(self.scratch, &temporary_directory_name(slot)?).await?;
        }
        Ok(())
    }

    /// Clones files into a directory of their own slot. Returns the files that are left because
    /// the directory has been fragmented.
    fn clone_batch(&self, parent: InodeId, mut files: Copies) -> BoxFuture<'_, Result<Copies, FsError>> {
        Box::pin(async move {
            let clone = CloneFiles { parent, generation: self.generation, files: files.clone() };
            match self.meta.calls.change::<CloneOutcome>(parent.slot(), Command::CloneFiles(clone)).await {
                Ok(outcome) => Ok(if outcome == CloneOutcome::Cloned { Copies::new() } else { files }),
                Err(error) if error.errno != Errno::E2BIG && !is_damage(&error) => Err(error),
                Err(_) if files.len() > 1 => {
                    let rest = files.split_off(files.len() / 2);
                    Ok([self.clone_batch(parent, files).await?, self.clone_batch(parent, rest).await?].concat())
                }
                Err(error) => {
                    let (name, original) = files.remove(0);
                    self.clone_by_ranges(parent, &name, original, is_damage(&error)).await.map(|()| Copies::new())
                }
            }
        })
    }

    /// Clones a file that is damaged or too large for one command, range by range.
    async fn clone_by_ranges(
        &self,
        parent: InodeId,
        name: &FileName,
        original: InodeId,
        is_damaged: bool,
    ) -> Result<(), FsError> {
        let source = self.meta.in_same_snapshot(self.source, original)?;
        let create = Create { parent, name: name.clone(), node: NewNode::File, mode: 0o600, umask: 0, uid: 0, gid: 0 };
        let copy = self.meta.create(create).await?.inode;
        if is_damaged {
            // Only a damaged file may share lost segments. No range of the clone repairs this byte.
            let last_byte = FileRange { offset: FILE_BYTES_MAX, length: 1 };
            self.meta.record_damage(copy, DamageChange::Dropped(vec![last_byte])).await?;
        }
        let (mut page, mut offset) = (self.meta.content(source, 0).await?, 0);
        let attr = page.attr;
        let inline = page.inline.len() as u64;
        if inline > 0 {
            let content = CommitContent::Inline(std::mem::take(&mut page.inline));
            let file = FileCommit {
                inode: copy,
                cut: None,
                punch: Vec::new(),
                content,
                size: 0,
                change: AttrChange::default(),
                changed: None,
                base: None,
                moved: false,
            };
            self.meta.commit(Commit { files: vec![file], segments: Vec::new() }).await?.remove(0)?;
        }
        loop {
            let last = page.extents.last().map_or(attr.size, |extent| extent.end());
            // Clone extents that overlap the inline bytes one by one, to keep the bytes between
            // them.
            let mut ranges: Vec<(u64, u64)> = Vec::new();
            for extent in page.extents.iter().take_while(|extent| extent.offset < inline) {
                ranges.push((extent.offset, extent.end().min(attr.size)));
            }
            let from = ranges.last().map_or(offset, |(_, end)| *end).max(inline);
            ranges.push((from, last.min(attr.size)));
            for (from_offset, end) in ranges.into_iter().filter(|(from, end)| from < end) {
                let length = end - from_offset;
                let range = CloneRange { from: source, from_offset, to: copy, to_offset: from_offset, length };
                self.meta.clone_range(range).await?;
            }
            if !page.more {
                break;
            }
            offset = last;
            page = self.meta.content(source, offset).await?;
        }
        if is_damaged {
            self.meta.accept_damage(copy).await?;
            self.notable.lock().damaged.push(copy);
        }
        self.meta.setattr(copy, AttrChange::default(), Some(attr.size)).await?;
        self.meta.copy_attributes(source, copy).await
    }
}

/// Whether a shard has refused a command because of a damaged file.
fn is_damage(error: &FsError) -> bool {
    error.kind == ErrorKind::User && error.errno == Errno::EIO
}

fn temporary_directory_name(slot: SlotId) -> Result<FileName, FsError> {
    Ok(FileName::new(format!("near-{slot}").as_bytes())?)
}

/// The change that copies all settable attributes.
fn settable_attrs(attr: &Attr) -> AttrChange {
    AttrChange {
        mode: Some(attr.mode),
        uid: Some(attr.uid),
        gid: Some(attr.gid),
        atime: Some(SetTime::At(attr.atime)),
        mtime: Some(SetTime::At(attr.mtime)),
        kill_privileges: false,
    }
}
