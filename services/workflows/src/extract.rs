//! Copies a tree out of a restore point, which a client reads, to a new path of this machine.
//!
//! The copy is written like any program's, so quotas and tenants apply to it. Not here: one inode
//! (`extract/inode.rs`).
//! Invariants: the target appears atomically and durably. It has no file whose bytes the store
//! lacks.

mod inode;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use pando_client::{Client, CloneProgress};
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::{Attr, Errno, FileKind, FileName, InodeId};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::clone::{TEMPORARY_NAME, parent_of_new};
use crate::clone_directory::CloneDirectory;
use crate::clone_watch::{CloneCounts, CloneWatch};
use crate::error::{PathContext, Result, WorkflowError};
use crate::mount_path::canonicalize_parent;

/// The files that are copied at the same time. Each waits for the store most of the time.
const THREADS: usize = 32;

/// A finished copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExtractedTree {
    /// The absolute path of the copy.
    pub path: PathBuf,
    pub counts: CloneCounts,
    /// The files that are left out, because the store lacks their bytes.
    pub lost: Vec<PathBuf>,
    /// The files that are copied, but were damaged in the restore point.
    pub damaged: Vec<PathBuf>,
}

/// The new path of a copy, with the hidden directory in which the copy grows.
pub struct ExtractTarget {
    path: PathBuf,
    temporary: CloneDirectory,
}

/// An inode of the restore point, and where its copy goes.
struct SourceInode {
    attr: Attr,
    /// It is known to have no extended attributes.
    is_plain: bool,
    /// In the restore point.
    path: PathBuf,
    copy: PathBuf,
}

/// What must wait until all files are copied.
#[derive(Default)]
struct LastSteps {
    /// Further names of files, each with the first copy.
    links: Vec<(PathBuf, SourceInode)>,
    /// Parents first. Their times and default ACLs are set last.
    directories: Vec<SourceInode>,
}

struct Extraction {
    client: Client,
    runtime: Handle,
    progress: CloneProgress,
    lost: Mutex<Vec<PathBuf>>,
    /// `None` if the tree has no damaged file.
    damaged: Option<Mutex<Vec<PathBuf>>>,
    stopped: watch::Sender<bool>,
    /// The first one stops all threads.
    failure: Mutex<Option<WorkflowError>>,
}

impl ExtractTarget {
    /// Fails if the path exists, or cannot be created.
    pub fn prepare(path: &Path) -> Result<ExtractTarget> {
        let path = canonicalize_parent(path)?;
        let temporary = CloneDirectory::create_in(parent_of_new(&path)?)?;
        match rustix::fs::removexattr(temporary.fixed_path(), "system.posix_acl_default") {
            Err(rustix::io::Errno::NODATA | rustix::io::Errno::NOTSUP) => {}
            removed => removed.context("create", &path)?,
        }
        Ok(ExtractTarget { path, temporary })
    }
}

/// Copies `source`, a path from the root of the client's file system.
pub async fn extract(
    client: &Client,
    source: &Path,
    target: &ExtractTarget,
    watch: CloneWatch<'_>,
) -> Result<ExtractedTree> {
    let copy = target.temporary.fixed_path().join(TEMPORARY_NAME);
    let top = SourceInode { attr: find(client, source).await?, is_plain: false, path: source.into(), copy };
    let has_damage = client.count_lost_files(top.attr.inode).await.context("check", source)? > 0;
    let extraction = Arc::new(Extraction {
        client: client.clone(),
        runtime: Handle::current(),
        progress: CloneProgress::default(),
        lost: Mutex::default(),
        damaged: has_damage.then(Mutex::default),
        stopped: watch::Sender::new(false),
        failure: Mutex::default(),
    });
    let worker = extraction.clone();
    let mut work = tokio::task::spawn_blocking(move || worker.copy_tree(top));
    let Some(copied) = watch.run(&extraction.progress, &mut work).await else {
        extraction.record(Err(WorkflowError::CloneCancelled));
        // The threads must have ended before their directory is removed.
        let _ = work.await;
        return Err(WorkflowError::CloneCancelled);
    };
    copied.expect("copying does not panic")?;
    let mut lost = std::mem::take(&mut *extraction.lost.lock());
    lost.sort();
    let mut damaged = extraction.damaged.as_ref().map(|damaged| damaged.lock().clone()).unwrap_or_default();
    damaged.retain(|file| lost.binary_search(file).is_err());
    damaged.sort();
    if lost != [source] {
        let parent = parent_of_new(&target.path)?;
        target.temporary.publish(TEMPORARY_NAME, &target.path)?;
        File::open(parent).and_then(|parent| parent.sync_all()).context("create", &target.path)?;
    }
    Ok(ExtractedTree { path: target.path.clone(), counts: CloneCounts::of(&extraction.progress), lost, damaged })
}

/// Follows no symbolic link.
async fn find(client: &Client, path: &Path) -> Result<Attr> {
    let absent = || WorkflowError::NotInRestorePoint(path.into());
    let mut attr = client.getattr(client.root()).await.context("find", path)?;
    for component in path.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir)) {
        let name = FileName::new(component.as_os_str().as_bytes()).map_err(|_| absent())?;
        attr = match client.lookup(attr.inode, &name).await {
            Err(error) if matches!(error.errno, Errno::ENOENT | Errno::ENOTDIR) => return Err(absent()),
            found => found.context("find", path)?,
        };
    }
    Ok(attr)
}

impl Extraction {
    fn record(&self, result: Result<()>) {
        if let Err(error) = result {
            self.failure.lock().get_or_insert(error);
            self.stopped.send_replace(true);
        }
    }

    fn require_running(&self) -> Result<()> {
        if *self.stopped.borrow() { Err(WorkflowError::CloneCancelled) } else { Ok(()) }
    }

    fn copy_tree(&self, top: SourceInode) -> Result<()> {
        let (files_to, files) = sync_channel(THREADS);
        let files = Mutex::new(files);
        let mut last = LastSteps::default();
        std::thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| self.copy_files(&files));
            }
            self.record(self.walk(top, &files_to, &mut last));
            drop(files_to);
        });
        self.record(self.finish(last));
        self.failure.lock().take().map_or(Ok(()), Err)
    }

    /// Goes on after a failure, so that the walk is never left waiting.
    fn copy_files(&self, files: &Mutex<Receiver<SourceInode>>) {
        loop {
            let Ok(file) = files.lock().recv() else { return };
            self.record(self.require_running().and_then(|()| self.copy_inode(&file)));
            self.record(self.require_running().and_then(|()| self.note_if_damaged(&file)));
        }
    }

    fn note_if_damaged(&self, file: &SourceInode) -> Result<()> {
        if let Some(damaged) = &self.damaged
            && self.runtime.block_on(self.client.count_lost_files(file.attr.inode)).context("check", &file.path)? > 0
        {
            damaged.lock().push(file.path.clone());
        }
        Ok(())
    }

    /// Creates the directories, and sends the first name of everything else to `files`.
    fn walk(&self, top: SourceInode, files: &SyncSender<SourceInode>, last: &mut LastSteps) -> Result<()> {
        let mut first_copies: HashMap<InodeId, PathBuf> = HashMap::new();
        let mut visit = |found: SourceInode, unlisted: &mut Vec<SourceInode>| {
            if found.attr.kind == FileKind::Directory {
                return unlisted.push(found);
            }
            match first_copies.entry(found.attr.inode) {
                Entry::Occupied(first) => return last.links.push((first.get().clone(), found)),
                Entry::Vacant(first) if found.attr.nlink > 1 => _ = first.insert(found.copy.clone()),
                Entry::Vacant(_) => {}
            }
            files.send(found).expect("the receiver outlives the walk");
        };
        let mut unlisted = Vec::new();
        visit(top, &mut unlisted);
        while let Some(directory) = unlisted.pop() {
            fs::create_dir(&directory.copy).context("copy", &directory.path)?;
            self.list(&directory, |found| visit(found, &mut unlisted))?;
            self.progress.directories.fetch_add(1, Ordering::Relaxed);
            last.directories.push(directory);
        }
        Ok(())
    }

    fn list(&self, directory: &SourceInode, mut visit: impl FnMut(SourceInode)) -> Result<()> {
        let mut after = None;
        loop {
            self.require_running()?;
            let page = self.client.readdir(directory.attr.inode, after, true, DIR_ENTRIES_PER_PAGE_MAX as u32);
            let page = self.runtime.block_on(page).context("list", &directory.path)?;
            after = page.entries.last().map(|entry| entry.name.clone());
            for entry in page.entries {
                let name = OsStr::from_bytes(entry.name.as_bytes());
                let path = directory.path.join(name);
                let attr = match entry.attr {
                    Some(attr) => attr,
                    None => self.runtime.block_on(self.client.getattr(entry.inode)).context("read", &path)?,
                };
                visit(SourceInode { attr, is_plain: entry.is_plain, path, copy: directory.copy.join(name) });
            }
            if page.end || after.is_none() {
                return Ok(());
            }
        }
    }

    fn finish(&self, last: LastSteps) -> Result<()> {
        for (first, link) in last.links {
            self.require_running()?;
            match fs::hard_link(first, &link.copy) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => self.lost.lock().push(link.path),
                linked => linked.context("copy", &link.path)?,
            }
        }
        for directory in last.directories.iter().rev() {
            self.require_running()?;
            self.copy_attributes(directory)?;
            File::open(&directory.copy).and_then(|copy| copy.sync_all()).context("copy", &directory.path)?;
        }
        Ok(())
    }
}
