//! An administrator's searches: files without their bytes, hard links between tenants, and
//! snapshots without a path.
//!
//! The servers find inodes. Their paths are found here, with one listing of each directory on the
//! way.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt};
use pando_types::limits::{DIR_ENTRIES_PER_PAGE_MAX, SEGMENTS_PER_SEARCH_MAX};
pub use pando_types::request::FsckReport;
use pando_types::request::{CheckSegments, FindCrossingLinks, FindSegmentUsers, FoundFile, ListCutOffSnapshots};
use pando_types::shard_map::ShardMap;
use pando_types::{Errno, FileName, FsError, InodeId, NamedSnapshot, SegmentId, SlotId, Snapshot};

use super::Meta;
use crate::connection::ROOT_SLOT;
use crate::snapshot_inodes::SNAP_NAME;

/// The passes that even the smallest cluster runs at the same time.
const PASSES_AT_ONCE_MIN: usize = 4;

/// How many passes over a shard's records run at the same time. Each keeps a core of its nodes
/// busy.
pub(super) fn passes_at_once(map: &ShardMap) -> usize {
    map.nodes.len().max(PASSES_AT_ONCE_MIN)
}

/// A file that a search has found.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReportedFile {
    /// Its paths from the root of the file system. Empty if it is in a removed tree, or was renamed
    /// during the search.
    pub paths: Vec<PathBuf>,
    pub inode: InodeId,
}

/// The result of [`Meta::check_store`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreReport {
    /// The number of segments that were checked.
    pub segments: u64,
    /// The files that have lost bytes, sorted by path. A version that only snapshots have is named
    /// in the newest of them.
    pub lost_files: Vec<ReportedFile>,
}

/// For each inode, the directories that have a name of it, each with that name.
type Dentries = BTreeMap<InodeId, Vec<(InodeId, FileName)>>;

impl Meta {
    /// Asks the object store for every segment that a file or snapshot needs. May take `time_max`.
    pub async fn check_store(&self, time_max: Duration) -> Result<StoreReport, FsError> {
        let deadline = Instant::now() + time_max;
        let mut segments = 0;
        let mut lost: Vec<SegmentId> = Vec::new();
        let mut next = Some(CheckSegments { slot: SlotId(0), after: None });
        while let Some(request) = next {
            let page = self.connection().call_long(request.slot, request, deadline).await?;
            segments += page.count;
            lost.extend(page.lost);
            next = page.next;
        }
        Ok(StoreReport { segments, lost_files: self.files_of_segments(&lost, deadline).await? })
    }

    /// The files that have bytes in some segments, which are sorted by slot.
    #[doc(hidden)]
    pub async fn files_of_segments(&self, lost: &[SegmentId], deadline: Instant) -> Result<Vec<ReportedFile>, FsError> {
        let mut files = Vec::new();
        for of_slot in lost.chunk_by(|one, other| one.slot() == other.slot()) {
            for batch in of_slot.chunks(SEGMENTS_PER_SEARCH_MAX) {
                files.extend(self.segment_users(batch, false, deadline).await?);
                files.extend(self.segment_users(batch, true, deadline).await?);
            }
        }
        self.with_paths(files).await
    }

    /// The files that need some segments of one slot.
    async fn segment_users(
        &self,
        segments: &[SegmentId],
        in_history: bool,
        deadline: Instant,
    ) -> Result<Vec<FoundFile>, FsError> {
        let mut files = Vec::new();
        let mut next = segments.first().map(|first| InodeId::new(first.slot(), 0));
        while let Some(from) = next {
            let request = FindSegmentUsers { from, segments: segments.to_vec(), in_history };
            let page = self.connection().call_long(from.slot(), request, deadline).await?;
            files.extend(page.files);
            next = page.next;
        }
        Ok(files)
    }

    /// All damaged files of the file system, or of this client's tenant.
    #[doc(hidden)]
    pub async fn damaged_files(&self) -> Result<Vec<ReportedFile>, FsError> {
        let mut files = Vec::new();
        self.visit_damaged(self.root(), |file| files.push(file)).await?;
        self.with_paths(files).await
    }

    /// The files that have names both inside and outside a tenant. May take `time_max`.
    pub async fn links_between_tenants(&self, time_max: Duration) -> Result<Vec<ReportedFile>, FsError> {
        let deadline = Instant::now() + time_max;
        let map = self.shard_map().await?;
        let at_once = passes_at_once(&map);
        let searches = futures::stream::iter(map.ranges);
        let searches = searches.map(|range| self.crossing_links_in(range.first, range.last, deadline));
        let files = searches.buffered(at_once).boxed().try_concat().await?;
        self.with_paths(files).await
    }

    async fn crossing_links_in(
        &self,
        first: SlotId,
        last: SlotId,
        deadline: Instant,
    ) -> Result<Vec<FoundFile>, FsError> {
        let mut files = Vec::new();
        let mut next = Some(InodeId::new(first, 0));
        while let Some(from) = next.filter(|from| from.slot() <= last) {
            let request = FindCrossingLinks { from, tree: None };
            let page = self.connection().call_long(from.slot(), request, deadline).await?;
            // A page continues into the next range if its shard has that too.
            files.extend(page.files.into_iter().filter(|file| file.inode.slot() <= last));
            next = page.next;
        }
        Ok(files)
    }

    /// The snapshots whose directories are removed, by directory and name.
    pub async fn cut_off_snapshots(&self) -> Result<Vec<NamedSnapshot>, FsError> {
        self.connection().call_long(ROOT_SLOT, ListCutOffSnapshots, self.connection().deadline()).await
    }

    async fn with_paths(&self, files: Vec<FoundFile>) -> Result<Vec<ReportedFile>, FsError> {
        let mut by_snapshot: BTreeMap<Option<Snapshot>, Vec<FoundFile>> = BTreeMap::new();
        for file in files {
            by_snapshot.entry(file.snapshot).or_default().push(file);
        }
        let mut reported = Vec::new();
        for (snapshot, files) in by_snapshot {
            let (top, prefix) = match snapshot {
                None => (self.root(), Some(PathBuf::from("/"))),
                Some(snapshot) => (self.snapshot_root(snapshot)?, self.snapshot_path(snapshot).await?),
            };
            let number = |inode| if snapshot.is_some() { self.in_same_snapshot(top, inode) } else { Ok(inode) };
            let mut wanted: BTreeMap<InodeId, BTreeSet<InodeId>> = BTreeMap::new();
            for file in &files {
                for directory in &file.directories {
                    wanted.entry(number(*directory)?).or_default().insert(number(file.inode)?);
                }
            }
            let dentries = self.dentries_up_to(top, wanted).await?;
            for file in files {
                let names = dentries.get(&number(file.inode)?).into_iter().flatten();
                let paths = names.filter_map(|name| path_below(&dentries, top, name, prefix.as_deref()?));
                reported.push(ReportedFile { paths: paths.collect(), inode: file.inode });
            }
        }
        reported.sort();
        reported.dedup();
        Ok(reported)
    }

    /// `None` if the snapshot or its directory is gone.
    async fn snapshot_path(&self, snapshot: Snapshot) -> Result<Option<PathBuf>, FsError> {
        let all = self.snapshots_of_directories(vec![snapshot.directory]).await?;
        let Some(named) = all.into_iter().find(|named| named.snapshot == snapshot) else { return Ok(None) };
        let directory = unless_gone(self.path_of(snapshot.directory).await)?;
        Ok(directory.map(|path| path.join(OsStr::from_bytes(SNAP_NAME)).join(OsStr::from_bytes(named.name.as_bytes()))))
    }

    /// The names of the `wanted` inodes of some directories, and of their ancestors below `top`.
    async fn dentries_up_to(
        &self,
        top: InodeId,
        mut wanted: BTreeMap<InodeId, BTreeSet<InodeId>>,
    ) -> Result<Dentries, FsError> {
        let mut dentries = Dentries::new();
        let mut visited = BTreeSet::from([top]);
        while !wanted.is_empty() {
            for (directory, inodes) in std::mem::take(&mut wanted) {
                unless_gone(self.add_names(directory, &inodes, &mut dentries).await)?;
                if visited.insert(directory)
                    && let Some(parent) = unless_gone(self.parent(directory).await)?
                {
                    wanted.entry(parent.inode).or_default().insert(directory);
                }
            }
        }
        Ok(dentries)
    }

    async fn add_names(
        &self,
        directory: InodeId,
        inodes: &BTreeSet<InodeId>,
        dentries: &mut Dentries,
    ) -> Result<(), FsError> {
        let mut after = None;
        loop {
            let page = self.readdir(directory, after, false, DIR_ENTRIES_PER_PAGE_MAX as u32).await?;
            after = page.entries.last().map(|entry| entry.name.clone());
            for entry in page.entries.into_iter().filter(|entry| inodes.contains(&entry.inode)) {
                dentries.entry(entry.inode).or_default().push((directory, entry.name));
            }
            if page.end || after.is_none() {
                return Ok(());
            }
        }
    }
}

/// The path of a name, where `top` has the path `prefix`. `None` if the name is not below `top`.
fn path_below(dentries: &Dentries, top: InodeId, name: &(InodeId, FileName), prefix: &Path) -> Option<PathBuf> {
    let mut names = vec![&name.1];
    let mut at = name.0;
    while at != top {
        // Renames during the search can make the names form a circle.
        let (parent, name) = dentries.get(&at)?.first().filter(|_| names.len() <= dentries.len())?;
        names.push(name);
        at = *parent;
    }
    Some(prefix.iter().chain(names.iter().rev().map(|name| OsStr::from_bytes(name.as_bytes()))).collect())
}

/// Turns the errors for a removed directory or snapshot into `None`.
fn unless_gone<T>(result: Result<T, FsError>) -> Result<Option<T>, FsError> {
    match result {
        Err(error) if matches!(error.errno, Errno::ENOENT | Errno::ESTALE) => Ok(None),
        result => result.map(Some),
    }
}
