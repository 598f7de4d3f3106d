//! The table `deletions`: why a checkpoint must stay, or else what deleting it would free.
//!
//! Not here: how many and how recent ones a person keeps (the report `cleanup`). Invariants: in
//! doubt a checkpoint stays. The bytes that are freed are never overstated.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::checkpoint::order::split_step;
use pando_types::uses::NamedJob;
use pando_types::{Attr, InodeId, Timestamp};
use rusqlite::types::Value;

use super::catalog::checkpoints::{FoundCheckpoint, now};
use super::catalog::{Catalog, CatalogDepth};
use super::runs::{self, FoundRun, RankedCheckpoint};
use super::uses::{self, DirectoryJobs};
use super::{RowPages, Tables, count, models, one_page, optional};
use crate::connection::unless_gone;
use crate::error::Result;
use crate::files::{self, FileQuery};
use crate::layouts::{checkpoint_file_name, is_checkpoint_name, name_of};
use crate::limits::REQUESTS_MAX;

/// A job that has loaded a checkpoint saves its own within this time.
const FIRST_SAVE_TIME_MAX: Duration = Duration::from_secs(86_400);
/// A checkpoint with a smaller share of its run's usual size may not be complete.
const COMPLETE_PERCENT_MIN: u64 = 90;

#[derive(Default)]
struct CheckpointVerdict {
    keep_reason: Option<String>,
    has_unknown_reader: bool,
    /// Only of one that may go.
    space: Option<HeldSpace>,
}

/// The space of a checkpoint, by what keeps it after a deletion.
#[derive(Clone, Copy, Default)]
struct HeldSpace {
    freed: u64,
    linked: u64,
    snapshots: u64,
    cloned: u64,
    /// The last change of any kind to one of its files or directories.
    changed_at: Timestamp,
}

pub(super) async fn read(tables: &Tables) -> Result<RowPages> {
    let catalog = tables.catalog(CatalogDepth::Fresh).await?;
    let read = catalog.checkpoints.iter().filter(|checkpoint| checkpoint.read_at.is_some());
    let lists =
        uses::of_directories(tables.asker().await?, read.flat_map(|one| inodes_of(&catalog, one)).collect()).await?;
    let links = runs::links_by_target(&catalog);
    let mut readers = ReaderJobs { tables, catalog: &catalog, lists, outputs: HashMap::new() };
    let mut verdicts = Vec::new();
    let runs = runs::find(&catalog);
    let mut named_best = HashMap::<&str, Vec<&Path>>::new();
    for end in runs.iter().flat_map(|run| &run.named_best).filter(|end| end.contains('/')) {
        named_best.entry(name_of(end)).or_default().push(Path::new(end));
    }
    for run in &runs {
        let doubt = doubt_about(&catalog, run);
        let complete = last_complete(&catalog, run);
        let latest: Vec<&str> =
            runs::facts_beside(&catalog, run.directory).iter().filter_map(|facts| facts.latest.as_deref()).collect();
        for ranked in &run.checkpoints {
            let checkpoint = &catalog.checkpoints[ranked.number];
            let link = links.get(checkpoint.path.as_str()).map(|_| "a symbolic link leads to it");
            let own =
                own_reason(&catalog, ranked, &latest).or(best_elsewhere(checkpoint, &named_best)).or(link).or(doubt);
            let reason = own.or((complete == Some(ranked.number)).then_some("the newer ones may be incomplete"));
            let verdict = match reason {
                Some(reason) => CheckpointVerdict { keep_reason: Some(reason.into()), ..Default::default() },
                None => readers.judge(checkpoint).await?,
            };
            verdicts.push((ranked.number, verdict));
        }
    }
    let measure = async |(number, mut verdict): (usize, CheckpointVerdict)| -> Result<_> {
        let checkpoint = &catalog.checkpoints[number];
        if verdict.keep_reason.is_none() {
            verdict.space = Some(held_space(tables, &catalog, checkpoint).await?);
        }
        Ok((checkpoint.path.clone(), (number, verdict)))
    };
    let rows: Vec<_> = stream::iter(verdicts).map(measure).buffer_unordered(REQUESTS_MAX / 4).try_collect().await?;
    let owners = tables.owners.clone();
    Ok(one_page(rows, move |(_, (number, verdict)): &(String, (usize, CheckpointVerdict)), column| match column {
        "keep_reason" => optional(verdict.keep_reason.clone(), Value::Text),
        "has_unknown_reader" => count(verdict.has_unknown_reader),
        "version" => optional(verdict.space, |space| {
            Value::Text(format!("{:x}-{:x}", catalog.checkpoints[*number].attr.inode.0, space.changed_at.0))
        }),
        "freed_bytes" => optional(verdict.space, |space| count(space.freed)),
        "linked_bytes" => optional(verdict.space, |space| count(space.linked)),
        "snapshot_bytes" => optional(verdict.space, |space| count(space.snapshots)),
        "cloned_bytes" => optional(verdict.space, |space| count(space.cloned)),
        other => runs::checkpoint_cell(&catalog.checkpoints[*number], other, &owners),
    }))
}

/// The directories whose lists tell who has read a checkpoint.
fn inodes_of(catalog: &Catalog, checkpoint: &FoundCheckpoint) -> Vec<InodeId> {
    let own = if checkpoint.directories.is_empty() { checkpoint.run.as_slice() } else { &checkpoint.directories };
    own.iter().map(|at| catalog.tree.directories[*at].attr.inode).collect()
}

fn own_reason(catalog: &Catalog, ranked: &RankedCheckpoint, latest: &[&str]) -> Option<&'static str> {
    let checkpoint = &catalog.checkpoints[ranked.number];
    let is_named = |word: &&str| {
        *word == name_of(&checkpoint.path) || word.parse().is_ok_and(|step| checkpoint.step() == Some(step))
    };
    if checkpoint.newer == 0 {
        Some("no checkpoint of its run is surely newer")
    } else if ranked.is_best {
        Some("it is the best of its run")
    } else if latest.iter().any(is_named) {
        Some("a restart of its run would load it")
    } else if checkpoint.directories.iter().any(|at| !catalog.tree.directories[*at].is_open) {
        Some("a directory in it cannot be listed")
    } else if !checkpoint.is_of_training {
        Some("it has no weights of a known format")
    } else if has_other_steps(catalog, checkpoint) {
        Some("it has other checkpoints in it")
    } else {
        None
    }
}

/// A trainer that has resumed into a new directory still names the best of the old one.
fn best_elsewhere(checkpoint: &FoundCheckpoint, named: &HashMap<&str, Vec<&Path>>) -> Option<&'static str> {
    let path = Path::new(checkpoint.path.trim_start_matches('/'));
    let is_named = named.get(checkpoint.name())?.iter().any(|end| path.ends_with(end) || end.ends_with(path));
    is_named.then_some("another run calls it the best")
}

/// Hugging Face's Trainer has a directory of DeepSpeed, of the same step, in its own.
fn has_other_steps(catalog: &Catalog, checkpoint: &FoundCheckpoint) -> bool {
    let is_other = |name: &str| is_checkpoint_name(name) && split_step(name).1 != checkpoint.step();
    let mut below = checkpoint.directories.iter().skip(1);
    let files = catalog.inventories_of(&checkpoint.directories).flat_map(|(_, files)| files.weights.keys());
    below.any(|at| is_other(name_of(catalog.path(*at))) || catalog.totals[*at].published_at.is_some())
        || files.filter_map(|name| checkpoint_file_name(name)).any(|name| split_step(&name).1 != checkpoint.step())
}

fn doubt_about(catalog: &Catalog, run: &FoundRun) -> Option<&'static str> {
    let own = run.checkpoints.iter().flat_map(|ranked| &catalog.checkpoints[ranked.number].directories);
    let mut inventories = own.chain(&run.directory).filter_map(|at| catalog.inventories.get(at));
    let hides_best = inventories.any(|inventory| inventory.hides_best);
    hides_best.then_some("a file that may name the best of its run cannot be read")
}

/// The newest checkpoint that is about as large as the others, and has no damaged file.
fn last_complete(catalog: &Catalog, run: &FoundRun) -> Option<usize> {
    let numbers = || run.checkpoints.iter().map(|ranked| ranked.number);
    let mut sizes: Vec<u64> = numbers().map(|number| catalog.checkpoints[number].bytes).collect();
    sizes.sort_unstable();
    let least = sizes[sizes.len() / 2] / 100 * COMPLETE_PERCENT_MIN;
    let is_complete = |checkpoint: &FoundCheckpoint| {
        checkpoint.bytes >= least
            && models::of_checkpoint(catalog, checkpoint).is_none_or(|model| model.counts.damaged == 0)
    };
    let complete = numbers().filter(|number| is_complete(&catalog.checkpoints[*number]));
    complete.min_by_key(|number| catalog.checkpoints[*number].newer)
}

/// Finds out whether the readers of a checkpoint have gone on from it.
struct ReaderJobs<'a> {
    tables: &'a Tables,
    catalog: &'a Catalog,
    lists: HashMap<InodeId, DirectoryJobs>,
    outputs: HashMap<NamedJob, JobOutputs>,
}

#[derive(Clone, Copy, Default)]
struct JobOutputs {
    /// Its last write of weights in this tree, and its last write where the asker cannot look.
    weights_at: Option<Timestamp>,
    elsewhere_at: Option<Timestamp>,
}

impl ReaderJobs<'_> {
    async fn judge(&mut self, checkpoint: &FoundCheckpoint) -> Result<CheckpointVerdict> {
        let Some(read_at) = checkpoint.read_at else { return Ok(CheckpointVerdict::default()) };
        // A file shares the record of its directory, where earlier reads were of other files.
        let since = if checkpoint.directories.is_empty() {
            checkpoint.attr.mtime.min(checkpoint.attr.ctime)
        } else {
            Timestamp(0)
        };
        let lists: Vec<&DirectoryJobs> =
            inodes_of(self.catalog, checkpoint).iter().filter_map(|id| self.lists.get(id)).collect();
        let all = lists.iter().flat_map(|list| &list.jobs).filter_map(|(job, used)| Some((job.clone(), used.read?)));
        let reads: Vec<_> = all.collect();
        let is_unrecorded = reads.iter().all(|(_, read)| read.last < read_at) && read_at >= since;
        let has_unnamed = lists.iter().any(|list| list.head.is_cut || list.head.unnamed_read_at >= Some(since));
        let mut verdict = CheckpointVerdict { has_unknown_reader: is_unrecorded || has_unnamed, ..Default::default() };
        for (job, read) in reads.into_iter().filter(|(_, read)| read.last >= since) {
            let outputs = self.outputs_of(&job).await?;
            if outputs.weights_at >= Some(read.first) {
                verdict.keep_reason = Some(format!("the job {} began from it", job.name));
                break;
            }
            if outputs.elsewhere_at >= Some(read.first) || read.last.plus(FIRST_SAVE_TIME_MAX) > now() {
                verdict.keep_reason = Some("a job has read it, and may have begun from it".into());
            }
        }
        Ok(verdict)
    }

    async fn outputs_of(&mut self, job: &NamedJob) -> Result<JobOutputs> {
        if let Some(known) = self.outputs.get(job) {
            return Ok(*known);
        }
        let list = uses::of_job(self.tables.asker().await?, job).await?;
        let mut outputs = JobOutputs { elsewhere_at: list.is_cut.then(now), ..JobOutputs::default() };
        for (inode, used) in list.directories {
            let written_at = used.written.map(|span| span.last);
            let Catalog { tree, inventories, is_part, .. } = self.catalog;
            match tree.open(inode).and(tree.position(inode)) {
                None => outputs.elsewhere_at = outputs.elsewhere_at.max(written_at),
                Some(at) if is_part[at] || inventories.get(&at).is_some_and(|files| !files.weights.is_empty()) => {
                    outputs.weights_at = outputs.weights_at.max(written_at);
                }
                Some(_) => {}
            }
        }
        self.outputs.insert(job.clone(), outputs);
        Ok(outputs)
    }
}

async fn held_space(tables: &Tables, catalog: &Catalog, checkpoint: &FoundCheckpoint) -> Result<HeldSpace> {
    let asker = tables.asker().await?;
    let directories = inodes_of(catalog, checkpoint);
    let snapshots = unless_gone(asker.snapshots_in(directories[0]).await)?.unwrap_or_default();
    let snapshot_at = snapshots.into_iter().map(|(_, created)| created).max();
    let mut names: Vec<Attr> = Vec::new();
    if checkpoint.directories.is_empty() {
        names.push(checkpoint.attr.clone());
    } else {
        for directory in directories {
            let pages =
                files::list(asker, &catalog.tree, directory, FileQuery { first_names: false, ..FileQuery::ALL });
            names.extend(pages.try_concat().await?.into_iter().map(|row| row.attr));
        }
    }
    let mut name_counts = HashMap::<InodeId, u32>::new();
    names.iter().for_each(|attr| *name_counts.entry(attr.inode).or_default() += 1);
    let mut seen = HashSet::new();
    let own = checkpoint.directories.iter().map(|at| &catalog.tree.directories[*at].attr);
    let changed_at = names.iter().chain(own).map(|attr| attr.ctime).max().unwrap_or_default();
    let mut space = HeldSpace { changed_at, ..HeldSpace::default() };
    let mut unheld = Vec::new();
    for attr in names.into_iter().filter(|attr| seen.insert(attr.inode)) {
        if name_counts[&attr.inode] < attr.nlink {
            space.linked += attr.allocated;
        } else if snapshot_at >= Some(attr.mtime.min(attr.ctime)) {
            space.snapshots += attr.allocated;
        } else {
            space.freed += attr.allocated;
            unheld.push(attr);
        }
    }
    let stored = unheld.iter().filter(|attr| attr.allocated > 0);
    let shared = stream::iter(stored).map(async |attr| unless_gone(asker.shared_bytes(attr.inode).await));
    let shared: Vec<Option<u64>> = shared.buffer_unordered(REQUESTS_MAX).try_collect().await?;
    space.cloned = shared.into_iter().flatten().sum::<u64>().min(space.freed);
    space.freed -= space.cloned;
    Ok(space)
}
