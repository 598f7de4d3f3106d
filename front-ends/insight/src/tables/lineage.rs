//! The table `lineage('PATH')`: what went into a path, and what was made from it.
//!
//! Not here: paths and kinds of directories (`lineage/things.rs`). Invariants: no tree is read but
//! that of the path. An input counts only if it was first read before the output was last written.

mod things;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use pando_client::user_view::UserView;
use pando_types::uses::{DirectoryUse, NamedJob, TimeSpan};
use pando_types::{FileKind, InodeId, Timestamp};
use rusqlite::types::Value;

use self::things::{OTHER, ThingFinder, UsedThing};
use super::uses::{self, DirectoryJobs, JobDirectories};
use super::{RowPages, Tables, count, one_page, optional, seconds, string};
use crate::error::Result;
use crate::limits::LINEAGE_JOBS_MAX;
use crate::locate;
use crate::tree::DirectoryTree;

/// A job has read an input, and then written an output.
struct LineageEdge {
    is_upstream: bool,
    depth: u32,
    job: NamedJob,
    input: Option<UsedThing>,
    output: Option<UsedThing>,
    is_cut: bool,
}

struct LineageWalk<'a> {
    asker: &'a UserView,
    finder: ThingFinder<'a>,
    lists: HashMap<NamedJob, Arc<JobDirectories>>,
    edges: Vec<LineageEdge>,
    /// Some jobs were left out.
    is_cut: bool,
}

pub(super) async fn read(tables: &Tables, path: &str) -> Result<RowPages> {
    let asker = tables.asker().await?;
    let top = &tables.scope()?.top;
    let found = locate::find(asker, top, path).await?;
    let mut finder = ThingFinder::new(asker, top).await?;
    let is_file = found.attr.kind != FileKind::Directory;
    let directories =
        if is_file { vec![found.parent] } else { DirectoryTree::load(asker, &found.top).await?.open_inodes(0) };
    let kind = finder.kind_of(&found.path, if is_file { None } else { Some(found.attr.inode) }).await?;
    let subject = UsedThing { path: found.path, kind, directories, used: DirectoryUse::default() };
    let mut walk = LineageWalk { asker, finder, lists: HashMap::new(), edges: Vec::new(), is_cut: false };
    walk.upstream(subject.clone(), is_file.then_some(found.attr.mtime)).await?;
    walk.downstream(subject).await?;
    let LineageWalk { edges, is_cut, .. } = walk;
    let owners = tables.owners.clone();
    Ok(one_page(edges.into_iter().enumerate().collect(), move |(_, edge): &(usize, LineageEdge), column| {
        let LineageEdge { input, output, .. } = edge;
        match column {
            "direction" => string(if edge.is_upstream { "before" } else { "after" }),
            "depth" => count(edge.depth),
            "job" => string(&edge.job.name),
            "owner" => owners.of(edge.job.uid),
            "input" => optional(input.as_ref(), |thing| string(&thing.path)),
            "input_kind" => optional(input.as_ref(), |thing| string(thing.kind)),
            "output" => optional(output.as_ref(), |thing| string(&thing.path)),
            "output_kind" => optional(output.as_ref(), |thing| string(thing.kind)),
            "read_at" => optional(input.as_ref().and_then(|thing| thing.used.read), |span| seconds(span.first)),
            "written_at" => optional(output.as_ref().and_then(|thing| thing.used.written), |span| seconds(span.last)),
            _ => Value::Integer((edge.is_cut || is_cut).into()),
        }
    }))
}

/// What each job has done in any directory of a thing, in the order of the jobs' names.
fn jobs_of(thing: &UsedThing, lists: &HashMap<InodeId, DirectoryJobs>) -> Vec<(NamedJob, DirectoryUse)> {
    let mut jobs = BTreeMap::<(&str, u64), (NamedJob, DirectoryUse)>::new();
    for (job, used) in thing.directories.iter().filter_map(|id| lists.get(id)).flat_map(|list| &list.jobs) {
        jobs.entry((&job.name, job.number())).or_insert_with(|| (job.clone(), DirectoryUse::default())).1.add(used);
    }
    jobs.into_values().collect()
}

/// The writers of a directory that can have written a file of it at `mtime`.
fn writers_at(mut writers: Vec<(NamedJob, TimeSpan)>, mtime: Timestamp) -> Vec<(NamedJob, TimeSpan)> {
    let slack = std::time::Duration::from_millis(10);
    let started = writers.iter().map(|(_, span)| span.first).filter(|first| *first <= mtime.plus(slack)).max();
    // A copy keeps an older time.
    let Some(latest) = started else { return writers };
    // The last write of a running job is reported late, so the job that began last may be it too.
    writers.retain(|(_, span)| span.first == latest || (span.first < latest && mtime <= span.last.plus(slack)));
    writers.into_iter().map(|(job, span)| (job, TimeSpan { last: mtime.max(span.first), ..span })).collect()
}

impl LineageWalk<'_> {
    /// `None` once too many jobs have been read.
    async fn list_of(&mut self, job: &NamedJob) -> Result<Option<Arc<JobDirectories>>> {
        if !self.lists.contains_key(job) && self.lists.len() < LINEAGE_JOBS_MAX {
            self.lists.insert(job.clone(), Arc::new(uses::of_job(self.asker, job).await?));
        }
        self.is_cut |= !self.lists.contains_key(job);
        Ok(self.lists.get(job).cloned())
    }

    async fn lists_of<'t>(
        &self,
        things: impl Iterator<Item = &'t UsedThing>,
    ) -> Result<HashMap<InodeId, DirectoryJobs>> {
        uses::of_directories(self.asker, things.flat_map(|thing| thing.directories.clone()).collect()).await
    }

    async fn upstream(&mut self, subject: UsedThing, mtime: Option<Timestamp>) -> Result<()> {
        let mut seen = HashSet::from([subject.path.clone()]);
        // Each with the job that has read it.
        let mut level = vec![(subject, None)];
        let mut depth = 1;
        while !level.is_empty() {
            let lists = self.lists_of(level.iter().map(|(thing, _)| thing)).await?;
            for (thing, reader) in std::mem::take(&mut level) {
                let all = jobs_of(&thing, &lists).into_iter().filter(|(job, _)| Some(job) != reader.as_ref());
                let mut writers: Vec<_> = all.filter_map(|(job, used)| Some((job, used.written?))).collect();
                writers.retain(|(_, written)| thing.used.read.is_none_or(|read| written.first <= read.last));
                if let Some(mtime) = mtime.filter(|_| depth == 1) {
                    writers = writers_at(writers, mtime);
                }
                for (job, written) in writers {
                    let inputs = self.add_inputs(&thing, &job, written, depth).await?;
                    let new = inputs.into_iter().filter(|input| input.kind != OTHER && seen.insert(input.path.clone()));
                    level.extend(new.map(|input| (input, Some(job.clone()))));
                }
            }
            depth += 1;
        }
        Ok(())
    }

    async fn add_inputs(
        &mut self,
        thing: &UsedThing,
        job: &NamedJob,
        written: TimeSpan,
        depth: u32,
    ) -> Result<Vec<UsedThing>> {
        let Some(list) = self.list_of(job).await? else { return Ok(Vec::new()) };
        let own: HashSet<&InodeId> = thing.directories.iter().collect();
        // A run whose checkpoints are files reads the earlier ones in the same directory.
        let is_input = |(directory, used): &&(InodeId, DirectoryUse)| {
            used.read
                .is_some_and(|read| read.first <= if own.contains(directory) { written.first } else { written.last })
        };
        let mut inputs = self.finder.things_of(list.directories.iter().filter(is_input).copied().collect()).await?;
        inputs.retain(|input| input.path != thing.path && (input.kind != OTHER || input.used.written.is_none()));
        let used = DirectoryUse { written: Some(written), ..DirectoryUse::default() };
        let output = UsedThing { used, ..thing.without_directories() };
        for input in at_least_one(&inputs) {
            let output = Some(output.clone());
            self.edges.push(LineageEdge {
                is_upstream: true,
                depth,
                job: job.clone(),
                input,
                output,
                is_cut: list.is_cut,
            });
        }
        Ok(inputs)
    }

    async fn downstream(&mut self, subject: UsedThing) -> Result<()> {
        let mut seen = HashSet::from([subject.path.clone()]);
        // Each with the job that has written it.
        let mut level = vec![(subject, None)];
        let mut depth = 1;
        while !level.is_empty() {
            let lists = self.lists_of(level.iter().map(|(thing, _)| thing)).await?;
            self.is_cut |= lists.values().any(|list| list.head.is_cut);
            for (thing, writer) in std::mem::take(&mut level) {
                for (job, used) in jobs_of(&thing, &lists).into_iter().filter(|(job, _)| Some(job) != writer.as_ref()) {
                    let is_later =
                        |read: &TimeSpan| thing.used.written.is_none_or(|written| written.first <= read.last);
                    let Some(read) = used.read.filter(is_later) else { continue };
                    let outputs = self.add_outputs(&thing, &job, read, depth).await?;
                    let new =
                        outputs.into_iter().filter(|output| output.kind != OTHER && seen.insert(output.path.clone()));
                    level.extend(new.map(|output| (output, Some(job.clone()))));
                }
            }
            depth += 1;
        }
        Ok(())
    }

    async fn add_outputs(
        &mut self,
        thing: &UsedThing,
        job: &NamedJob,
        read: TimeSpan,
        depth: u32,
    ) -> Result<Vec<UsedThing>> {
        let Some(list) = self.list_of(job).await? else { return Ok(Vec::new()) };
        let is_output =
            |(_, used): &&(InodeId, DirectoryUse)| used.written.is_some_and(|written| written.last >= read.first);
        let mut outputs = self.finder.things_of(list.directories.iter().filter(is_output).copied().collect()).await?;
        if outputs.is_empty() && !uses::is_own(self.asker, job) {
            return Ok(outputs);
        }
        outputs.retain(|output| output.path != thing.path);
        let used = DirectoryUse { read: Some(read), ..DirectoryUse::default() };
        let input = UsedThing { used, ..thing.without_directories() };
        for output in at_least_one(&outputs) {
            let input = Some(input.clone());
            self.edges.push(LineageEdge {
                is_upstream: false,
                depth,
                job: job.clone(),
                input,
                output,
                is_cut: list.is_cut,
            });
        }
        Ok(outputs)
    }
}

/// A job has a row also if nothing is known at its other end.
fn at_least_one(things: &[UsedThing]) -> Vec<Option<UsedThing>> {
    if things.is_empty() {
        return vec![None];
    }
    things.iter().map(|thing| Some(thing.without_directories())).collect()
}
