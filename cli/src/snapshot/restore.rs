//! `pando snapshot restore`: a directory becomes again what it was; only what differs is touched,
//! and no byte is copied.
//!
//! What it was before is a snapshot too. Invariants: a file is replaced at once or not at all; done
//! again after an interruption, it goes on; everything is done by numbers, so that nobody who moves
//! names meanwhile leads it elsewhere.

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use anyhow::{Context, bail};
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::{Change, CloneProgress, Detail, Difference, FileKind, FileName, InodeId, Others};

use super::{exists, place};
use crate::clone::watched;
use crate::place::{Place, SNAPSHOTS, must_be_writable};
use crate::scratch::{Scratch, remove_snapshot};
use crate::tls::Certificates;

/// Paths that are looked for, or put in their places, at once.
const AT_ONCE_MAX: usize = 16;

/// What was done.
pub struct Restored {
    /// Files that came back, or were made as they were.
    pub files: u64,
    /// Files and trees that were not there then, and are gone.
    pub removed: u64,
    /// The name of the snapshot of before.
    pub before: String,
}

/// Makes a directory what it was.
pub async fn run(directory: &Path, name: &OsStr, certificates: &Certificates) -> anyhow::Result<Restored> {
    let directory = directory.canonicalize().with_context(|| directory.display().to_string())?;
    exists(&directory, name)?;
    let top = Place::find(&directory, certificates).await?;
    must_be_writable(&directory)?;
    let before = keep(&directory)?;
    let (old, new) =
        (top.below(&Path::new(SNAPSHOTS).join(name)).await?, top.below(&Path::new(SNAPSHOTS).join(&before)).await?);
    let mut found = Vec::new();
    top.meta.diff(old, new, Detail::Tops, &mut |difference| found.push(difference)).await?;
    let progress = CloneProgress::default();
    let restoring = Restoring { directory: &directory, top: &top, name, before: &before, progress: &progress };
    let left = format!("a part of it is done: run it again to go on, or restore {before}");
    let removed = watched(&progress, &left, restoring.run(&found)).await;
    top.meta.close().await;
    Ok(Restored { files: progress.files.load(Ordering::Relaxed), removed: removed?, before })
}

/// Makes a snapshot of what there is: its name.
fn keep(directory: &Path) -> anyhow::Result<String> {
    let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(['-', ':'], "");
    for number in 1.. {
        let more = if number == 1 { String::new() } else { format!("-{number}") };
        let before = format!("before-restore-{time}{more}");
        match super::make(&place(directory, &before)?) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            made => return made.map(|()| before).context("cannot create a snapshot of what there is"),
        }
    }
    unreachable!("numbers do not end")
}

struct Restoring<'a> {
    directory: &'a Path,
    top: &'a Place,
    name: &'a OsStr,
    /// The snapshot of the state before the restore.
    before: &'a str,
    progress: &'a CloneProgress,
}

fn path(difference: &Difference) -> PathBuf {
    PathBuf::from(OsStr::from_bytes(&difference.path))
}

fn name_of(path: &Path) -> anyhow::Result<FileName> {
    Ok(FileName::new(path.file_name().context("a difference has no name")?.as_bytes())?)
}

impl Restoring<'_> {
    async fn run(&self, found: &[Difference]) -> anyhow::Result<u64> {
        let new: Vec<PathBuf> = found.iter().filter(|found| found.change == Change::Added).map(path).collect();
        let scratch = self.prepare(&new).await?;
        // First what is in the way.
        for path in &new {
            let parent = self.parent(path).await?;
            let removed = self.top.meta.remove_tree(parent, &name_of(path)?).await;
            removed.with_context(|| format!("cannot remove {}", self.directory.join(path).display()))?;
        }
        let is_same_directory =
            |found: &&Difference| found.kind == FileKind::Directory && found.change == Change::Changed;
        let lost = found.iter().filter(|found| found.change != Change::Added && !is_same_directory(found));
        self.bring_back(scratch, lost.map(path).collect()).await?;
        let mut touched: BTreeSet<PathBuf> =
            found.iter().filter_map(|found| Some(path(found).parent()?.into())).collect();
        touched.extend(found.iter().filter(is_same_directory).map(path));
        touched.insert(PathBuf::new());
        for path in touched {
            let now = self.top.below(&path).await?;
            self.top.meta.copy_attributes(self.then(&path).await?, now).await?;
        }
        Ok(new.len() as u64)
    }

    /// The steps that can be refused, before any file is touched. A refusal leaves no snapshot.
    async fn prepare(&self, new: &[PathBuf]) -> anyhow::Result<Scratch> {
        let scratch = self.refuse_snapshots(new).await.and_then(|()| Scratch::within(self.directory));
        if scratch.is_err() {
            remove_snapshot(&self.directory.join(SNAPSHOTS).join(self.before));
        }
        scratch
    }

    /// A directory with snapshots cannot go: that is told before anything is done.
    async fn refuse_snapshots(&self, new: &[PathBuf]) -> anyhow::Result<()> {
        let mut going = HashSet::new();
        for path in new {
            going.insert(self.top.below(path).await?);
        }
        let all = self.top.meta.snapshots_of_directories(Vec::new()).await?;
        for known in all.iter().filter(|_| !going.is_empty()) {
            let mut at = known.snapshot.directory;
            while at != InodeId::ROOT && at != self.top.inode {
                if going.contains(&at) {
                    bail!(
                        "a directory that was not there then has a snapshot, {}; delete that first, and its schedule if it has one: nothing is changed yet",
                        known.name
                    );
                }
                at = self.top.meta.parent(at).await?.inode;
            }
        }
        Ok(())
    }

    async fn bring_back(&self, scratch: Scratch, paths: Vec<PathBuf>) -> anyhow::Result<()> {
        let here = scratch.inode(self.top).await?;
        let name = |number: usize| FileName::new(number.to_string().as_bytes());
        let sources = stream::iter(paths.iter().enumerate());
        let sources = sources.map(|(number, path)| async move { anyhow::Ok((self.then(path).await?, name(number)?)) });
        let sources = sources.buffered(AT_ONCE_MAX).try_collect().await?;
        self.top.meta.clone_trees(sources, here, Others::Joined, self.progress).await?;
        let moved = stream::iter(paths.iter().enumerate()).map(|(number, path)| async move {
            let (parent, new_name) = (self.parent(path).await?, name_of(path)?);
            let moved = self.top.meta.replace((here, name(number)?), (parent, new_name)).await;
            moved.with_context(|| path.display().to_string())
        });
        moved.buffer_unordered(AT_ONCE_MAX).try_collect().await
    }

    async fn parent(&self, path: &Path) -> anyhow::Result<InodeId> {
        self.top.below(path.parent().unwrap_or(path)).await
    }

    async fn then(&self, path: &Path) -> anyhow::Result<InodeId> {
        self.top.below(&Path::new(SNAPSHOTS).join(self.name).join(path)).await
    }
}
