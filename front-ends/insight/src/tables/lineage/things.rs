//! Turns the directories that a job has used into checkpoints, models and datasets with paths.
//!
//! Invariants: a directory gets a path only if the asker could find it by listing from the top. The
//! cost is that of these directories and of those above them.

use std::collections::{BTreeMap, HashMap, HashSet};

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::checkpoint::MARKER_FILE;
use pando_client::user_view::{FoundInode, UserView};
use pando_types::request::ScanFilter;
use pando_types::uses::DirectoryUse;
use pando_types::{FileKind, InodeId};

use crate::connection::unless_gone;
use crate::error::Result;
use crate::job::TopDirectory;
use crate::layouts::{self, FileRole, name_of, parent_of};
use crate::limits::REQUESTS_MAX;
use crate::tree::{LIST, find_top};
use crate::{names, text};

pub(super) const OTHER: &str = "other";
const CHECKPOINT: &str = "checkpoint";
const MODEL: &str = "model";
const DATASET: &str = "dataset";
/// A directory of single samples, which may be one class of a dataset.
const SAMPLES: &str = "samples";
/// The names that show what a directory holds.
const SAMPLED_NAMES: usize = 256;
/// So many directories of code or settings beside each other are shown as their parent.
const OTHER_SIBLINGS_MIN: usize = 3;

#[derive(Clone)]
pub(super) struct UsedThing {
    pub path: String,
    pub kind: &'static str,
    /// Those of its directories that were used.
    pub directories: Vec<InodeId>,
    pub used: DirectoryUse,
}

impl UsedThing {
    pub fn without_directories(&self) -> UsedThing {
        UsedThing { path: self.path.clone(), kind: self.kind, directories: Vec::new(), used: self.used }
    }
}

pub(super) struct ThingFinder<'a> {
    asker: &'a UserView,
    top: String,
    /// `None` for a directory that is gone, or that the asker cannot list.
    paths: HashMap<InodeId, Option<String>>,
    kinds: HashMap<InodeId, &'static str>,
}

impl<'a> ThingFinder<'a> {
    pub async fn new(asker: &'a UserView, top: &TopDirectory) -> Result<ThingFinder<'a>> {
        let (top, attr) = find_top(asker, top).await?;
        let is_open = asker.may((&attr).into(), LIST).await?;
        let paths = HashMap::from([(asker.root(), None), (attr.inode, is_open.then(|| top.clone()))]);
        Ok(ThingFinder { asker, top, paths, kinds: HashMap::new() })
    }

    /// The kind of a directory, or without one that of a file.
    pub async fn kind_of(&mut self, path: &str, directory: Option<InodeId>) -> Result<&'static str> {
        let own = match directory {
            Some(directory) if self.asker.may((&self.asker.getattr(directory).await?).into(), LIST).await? => {
                kind_by_listing(self.asker, directory).await?
            }
            Some(_) => OTHER,
            None => kind_by_names([name_of(path).as_bytes()].into_iter()),
        };
        Ok(self.thing_at(path, own, false).1)
    }

    /// In the order of their first use.
    pub async fn things_of(&mut self, mut used: Vec<(InodeId, DirectoryUse)>) -> Result<Vec<UsedThing>> {
        self.find_paths(used.iter().map(|(directory, _)| *directory).collect()).await?;
        used.retain(|(directory, _)| self.path(*directory).is_some());
        let asker = self.asker;
        let unknown: Vec<InodeId> = used.iter().map(|(id, _)| *id).filter(|id| !self.kinds.contains_key(id)).collect();
        let kinds = stream::iter(unknown).map(async |id| kind_by_listing(asker, id).await.map(|kind| (id, kind)));
        self.kinds.extend(kinds.buffer_unordered(REQUESTS_MAX).try_collect::<Vec<_>>().await?);
        let path_of = |directory: &InodeId| self.path(*directory).expect("the others were dropped");
        let mut sample_directories = HashMap::<&str, usize>::new();
        for (directory, _) in used.iter().filter(|(directory, _)| self.kinds[directory] == SAMPLES) {
            *sample_directories.entry(parent_of(path_of(directory))).or_default() += 1;
        }
        let mut things = BTreeMap::<&str, UsedThing>::new();
        for (directory, used) in &used {
            let kind = self.kinds[directory];
            let is_class = kind == SAMPLES && sample_directories[parent_of(path_of(directory))] > 1;
            let (path, kind) = self.thing_at(path_of(directory), kind, is_class);
            merge(&mut things, path, UsedThing { path: path.into(), kind, directories: vec![*directory], used: *used });
        }
        self.fold_others(&mut things);
        let mut things: Vec<UsedThing> = things.into_values().collect();
        things
            .sort_by_key(|thing| (thing.kind == OTHER, thing.used.written.or(thing.used.read).map(|span| span.first)));
        Ok(things)
    }

    fn path(&self, directory: InodeId) -> Option<&str> {
        self.paths.get(&directory)?.as_deref()
    }

    fn thing_at<'p>(&self, path: &'p str, own: &'static str, is_class: bool) -> (&'p str, &'static str) {
        let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
        let mut above = ends.filter(|end| *end >= self.top.len()).map(|end| &path[..end]);
        if let Some(checkpoint) = above.find(|path| layouts::is_checkpoint_name(name_of(path))) {
            return (checkpoint, CHECKPOINT);
        }
        match (layouts::cached_repository(path), own) {
            (Some((repository, kind, _)), _) if repository.len() >= self.top.len() => (repository, kind),
            (_, DATASET | SAMPLES) => (layouts::dataset_root(path, &self.top, is_class).0, DATASET),
            _ => (path, own),
        }
    }

    /// Counts other directories for a thing above them, or else for the parent of several.
    fn fold_others(&self, things: &mut BTreeMap<&str, UsedThing>) {
        let mut waiting: Vec<&str> =
            things.iter().filter(|(_, thing)| thing.kind == OTHER).map(|(path, _)| *path).collect();
        let depth_of = |path: &str| path.matches('/').count();
        for depth in (2..=waiting.iter().map(|path| depth_of(path)).max().unwrap_or(0)).rev() {
            let mut by_parent = HashMap::<&str, Vec<&str>>::new();
            for path in waiting.extract_if(.., |path| depth_of(path) == depth) {
                by_parent.entry(parent_of(path)).or_default().push(path);
            }
            for (parent, children) in by_parent.into_iter().filter(|(parent, _)| parent.len() >= self.top.len()) {
                let is_used = things.contains_key(parent);
                if !is_used && children.len() < OTHER_SIBLINGS_MIN && !parent.contains("/site-packages") {
                    continue;
                }
                for child in children {
                    let thing = things.remove(child).expect("each path is folded once");
                    merge(things, parent, UsedThing { path: parent.into(), ..thing });
                }
                if !is_used {
                    waiting.push(parent);
                }
            }
        }
    }

    /// Goes up to directories with known paths, and then down again with the asker's rights.
    async fn find_paths(&mut self, mut level: HashSet<InodeId>) -> Result<()> {
        let asker = self.asker;
        let mut children = HashMap::<InodeId, HashSet<InodeId>>::new();
        let mut asked = HashSet::new();
        while !level.is_empty() {
            level.retain(|id| !self.paths.contains_key(id) && asked.insert(*id));
            let parents = stream::iter(std::mem::take(&mut level)).map(async |id| (id, asker.parent(id).await));
            for (id, parent) in parents.buffer_unordered(REQUESTS_MAX).collect::<Vec<_>>().await {
                match parent {
                    Ok(parent) => {
                        children.entry(parent).or_default().insert(id);
                        level.insert(parent);
                    }
                    // A list may have any number.
                    Err(error) if error.kind == pando_types::ErrorKind::User => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        let mut open: Vec<InodeId> = children.keys().copied().filter(|id| self.path(*id).is_some()).collect();
        while !open.is_empty() {
            let mut rows = Vec::new();
            let mut pages = names::list(asker, std::mem::take(&mut open), true);
            while let Some(page) = pages.try_next().await? {
                rows.extend(page.rows.into_iter().filter(|row| children[&row.parent].contains(&row.inode)));
            }
            let directories = ScanFilter { directories: true, ..ScanFilter::FILES };
            for row in asker.complete_names(rows, directories, false, false).await? {
                let Some((found, parent)) = row.found.zip(self.path(row.parent)) else { continue };
                let path = text::join(parent, &text::of_name(row.name.as_bytes()));
                let is_open = asker.may(FoundInode { attr: &found.attr, is_plain: !found.has_acl }, LIST).await?;
                if is_open && self.paths.insert(row.inode, Some(path)).is_none() && children.contains_key(&row.inode) {
                    open.push(row.inode);
                }
            }
        }
        asked.into_iter().for_each(|id| _ = self.paths.entry(id).or_default());
        Ok(())
    }
}

fn merge<'p>(things: &mut BTreeMap<&'p str, UsedThing>, path: &'p str, more: UsedThing) {
    let Some(thing) = things.get_mut(path) else {
        things.insert(path, more);
        return;
    };
    thing.directories.extend(more.directories);
    thing.used.add(&more.used);
    if thing.kind == OTHER {
        thing.kind = more.kind;
    }
}

async fn kind_by_listing(asker: &UserView, directory: InodeId) -> Result<&'static str> {
    let Some(page) = unless_gone(asker.page(directory, None, false, SAMPLED_NAMES).await)? else { return Ok(OTHER) };
    let files = page.entries.iter().filter(|entry| entry.kind != FileKind::Directory);
    Ok(kind_by_names(files.map(|entry| entry.name.as_bytes())))
}

fn kind_by_names<'n>(names: impl Iterator<Item = &'n [u8]>) -> &'static str {
    let mut counts = HashMap::<&str, usize>::new();
    for name in names {
        let is_checkpoint =
            name == MARKER_FILE.as_bytes() || layouts::checkpoint_file_name(&text::of_name(name)).is_some();
        let kind = match FileRole::of_name(name, u64::MAX) {
            _ if is_checkpoint => CHECKPOINT,
            Some(FileRole::Weights(_)) => MODEL,
            Some(FileRole::Media(_)) => SAMPLES,
            Some(FileRole::Data(_)) if name != b"metrics.csv" => DATASET,
            None if name.ends_with(b".idx") || name.ends_with(b".bin") => DATASET,
            _ => OTHER,
        };
        *counts.entry(kind).or_default() += 1;
    }
    let count = |kind| counts.get(kind).copied().unwrap_or(0);
    let has_samples = count(SAMPLES) > 0 && 2 * count(SAMPLES) >= count(OTHER);
    let others = if has_samples { SAMPLES } else { OTHER };
    [CHECKPOINT, MODEL, DATASET].into_iter().find(|kind| count(kind) > 0).unwrap_or(others)
}
