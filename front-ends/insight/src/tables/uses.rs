//! The lists of uses, and the tables `jobs` and `heat`.
//!
//! Invariant: a job is shown only to root, to its own user, and to those who can list a directory
//! in which it has written.

use std::collections::{HashMap, HashSet};

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::user_view::UserView;
use pando_types::InodeId;
use pando_types::limits::NOTES_PER_COMMAND_MAX;
use pando_types::uses::{DayHeat, DirectoryUse, NamedJob, UseListHead, UseRecord};
use rusqlite::types::Value;

use super::{RowPages, Tables, count, one_page, optional, seconds, string};
use crate::connection::unless_gone;
use crate::error::Result;
use crate::limits::REQUESTS_MAX;

const DAY_SECONDS: i64 = 86_400;

/// The list of a directory.
#[derive(Default)]
pub(super) struct DirectoryJobs {
    pub head: UseListHead,
    pub jobs: Vec<(NamedJob, DirectoryUse)>,
}

/// The list of a job.
#[derive(Default)]
pub(super) struct JobDirectories {
    /// It may lack directories, or could not be read.
    pub is_cut: bool,
    pub directories: Vec<(InodeId, DirectoryUse)>,
}

/// The lists of those directories that have one.
pub(super) async fn of_directories(asker: &UserView, mut all: Vec<InodeId>) -> Result<HashMap<InodeId, DirectoryJobs>> {
    all.sort_unstable();
    all.dedup();
    let batches = all.chunk_by(|a, b| a.slot() == b.slot()).flat_map(|slot| slot.chunks(NOTES_PER_COMMAND_MAX));
    let mut pages = stream::iter(batches).map(|batch| asker.uses(batch, 0)).buffer_unordered(REQUESTS_MAX);
    let mut lists = HashMap::<InodeId, DirectoryJobs>::new();
    while let Some(page) = pages.try_next().await? {
        for (key, record) in page {
            let list = lists.entry(key.directory).or_default();
            match record {
                UseRecord::Head(head) => list.head = head,
                UseRecord::Job(job, used) => list.jobs.push((job, used)),
                UseRecord::Directory(_) | UseRecord::Sweep(_) => {}
            }
        }
    }
    Ok(lists)
}

pub(super) async fn of_job(asker: &UserView, job: &NamedJob) -> Result<JobDirectories> {
    // A tenant cannot read the list of a job whose mounts were not confined to it.
    let mut list = JobDirectories { is_cut: job.root != asker.root(), directories: Vec::new() };
    for (key, record) in unless_gone(asker.uses(&[job.root], job.number()).await)?.unwrap_or_default() {
        match record {
            UseRecord::Head(head) if head.job.as_ref() != Some(job) => {
                return Ok(JobDirectories { is_cut: true, ..list });
            }
            UseRecord::Head(head) => list.is_cut = head.is_cut,
            UseRecord::Directory(used) => list.directories.push((InodeId(key.entry), used)),
            UseRecord::Job(..) | UseRecord::Sweep(_) => {}
        }
    }
    Ok(list)
}

/// The users of a tenant, also its root, are not those of the mounts outside it.
pub(super) fn is_own(asker: &UserView, job: &NamedJob) -> bool {
    let is_within = asker.root() == job.root || asker.root() == InodeId::ROOT;
    is_within && (asker.user().is_root() || asker.user().uid == job.uid)
}

pub(super) async fn jobs(tables: &Tables) -> Result<RowPages> {
    let asker = tables.asker().await?;
    let tree = tables.tree().await?;
    let lists = of_directories(asker, tree.open_inodes(0)).await?;
    let all = lists.values().flat_map(|list| &list.jobs);
    let writers: HashSet<&NamedJob> = all.filter(|(_, used)| used.written.is_some()).map(|(job, _)| job).collect();
    let mut rows = Vec::new();
    for (inode, list) in &lists {
        let Some(directory) = tree.open(*inode) else { continue };
        let visible = list.jobs.iter().filter(|(job, _)| is_own(asker, job) || writers.contains(job));
        rows.extend(visible.map(|(job, used)| ((directory.path.to_string(), job.clone()), *used)));
    }
    let owners = tables.owners.clone();
    Ok(one_page(rows, move |((directory, job), used): &((String, NamedJob), DirectoryUse), column| match column {
        "directory" => string(directory),
        "job" => string(&job.name),
        "owner" => owners.of(job.uid),
        "first_read_at" => optional(used.read, |span| seconds(span.first)),
        "read_at" => optional(used.read, |span| seconds(span.last)),
        "written_at" => optional(used.written, |span| seconds(span.last)),
        "opens" => count(used.opens),
        _ => count(used.read_bytes),
    }))
}

pub(super) async fn heat(tables: &Tables) -> Result<RowPages> {
    let tree = tables.tree().await?;
    let read = tree.directories.iter().filter(|directory| directory.read_at.is_some());
    let lists = of_directories(tables.asker().await?, read.map(|directory| directory.attr.inode).collect()).await?;
    let mut rows = Vec::new();
    for (inode, list) in lists {
        let Some(directory) = tree.open(inode) else { continue };
        rows.extend(list.head.days.into_iter().map(|heat| ((directory.path.to_string(), heat.day), heat)));
    }
    Ok(one_page(rows, |((directory, _), heat): &((String, i64), DayHeat), column| match column {
        "directory" => string(directory),
        "day_at" => Value::Integer(heat.day * DAY_SECONDS),
        "opens" => count(heat.opens),
        _ => count(heat.read_bytes),
    }))
}
