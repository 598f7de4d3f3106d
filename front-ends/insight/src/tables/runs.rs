//! The tables `runs` and `checkpoints`: the steps and losses of a training, and its best result.
//!
//! Invariant: every sign that a checkpoint is the best is believed, so a run can have several.

use std::collections::HashMap;
use std::sync::Arc;

use rusqlite::types::Value;

use super::catalog::Catalog;
use super::catalog::checkpoints::FoundCheckpoint;
use super::models::{self, FoundModel, facts_of};
use super::{OwnerNames, RowPages, count, one_page, optional, seconds, string};
use crate::formats::facts::FileFacts;
use crate::layouts::{name_of, parent_of};

/// The columns of `checkpoints` that need more than names.
pub(super) const NOTED_COLUMNS: [&str; 3] = ["loss", "eval_loss", "is_best"];

pub(super) struct FoundRun {
    pub path: String,
    /// The position of its directory. `None` if that is above the top.
    pub directory: Option<usize>,
    /// In the order of [`Catalog::checkpoints`].
    pub checkpoints: Vec<RankedCheckpoint>,
    /// Positions in `checkpoints`.
    pub last: usize,
    best: Option<usize>,
    /// That of the last checkpoint.
    pub model: Option<FoundModel>,
    /// The ends of the paths that its trainer calls the best. They may be of an earlier run.
    pub named_best: Vec<String>,
    loss: Option<f64>,
    eval_loss: Option<f64>,
}

pub(super) struct RankedCheckpoint {
    /// Its position in [`Catalog::checkpoints`].
    pub number: usize,
    pub is_best: bool,
    step: Option<u64>,
    loss: Option<f64>,
    eval_loss: Option<f64>,
}

/// For each path, the names of the symbolic links that lead to it or into it.
pub(super) fn links_by_target(catalog: &Catalog) -> HashMap<&str, Vec<&str>> {
    let mut links = HashMap::<&str, Vec<&str>>::new();
    for link in &catalog.links {
        let own = catalog.path(link.directory);
        let mut path = link.target.as_str();
        while path != "/" && crate::text::ancestor(own, path, 0).is_none() {
            links.entry(path).or_default().push(&link.name);
            path = parent_of(path);
        }
    }
    links
}

pub(super) fn find(catalog: &Catalog) -> Vec<FoundRun> {
    let links = links_by_target(catalog);
    let mut first = 0;
    let runs = catalog.checkpoints.chunk_by(|a, b| a.run == b.run).map(|run| {
        first += run.len();
        build(catalog, run, first - run.len(), &links)
    });
    runs.collect()
}

/// What the files beside the checkpoints say. Lightning's logger writes one level higher.
pub(super) fn facts_beside(catalog: &Catalog, directory: Option<usize>) -> Vec<&FileFacts> {
    let above = directory.filter(|at| name_of(catalog.path(*at)) == "checkpoints");
    let directories = directory.into_iter().chain(above.and_then(|at| catalog.tree.directories[at].parent));
    let inventories = directories.filter_map(|at| catalog.inventories.get(&at));
    inventories.flat_map(|one| one.facts.iter().chain(one.weights.values().map(|series| &series.facts))).collect()
}

fn build(catalog: &Catalog, run: &[FoundCheckpoint], first: usize, links: &HashMap<&str, Vec<&str>>) -> FoundRun {
    let recency = |at: &usize| (run[*at].newer == 0, run[*at].published_at.or(run[*at].written_at), run[*at].step());
    let last = (0..run.len()).max_by_key(recency).expect("a run has a checkpoint");
    let beside = facts_beside(catalog, run[0].run);
    let own: Vec<Vec<&FileFacts>> = run.iter().map(|checkpoint| facts_of(catalog, checkpoint)).collect();
    // An earlier checkpoint names what was the best at its time.
    let all = own.iter().flatten().chain(&beside).filter(|facts| facts.best.is_some());
    let latest_step = all.clone().map(|facts| facts.step).max().flatten();
    let latest = all.filter(|facts| facts.step == latest_step).chain(&own[last]);
    let named: Vec<String> = latest.flat_map(|facts| facts.best.iter().flatten()).cloned().collect();
    let rank = |(at, checkpoint): (usize, &FoundCheckpoint)| {
        let mut names = links.get(checkpoint.path.as_str()).into_iter().flatten().copied().chain([checkpoint.name()]);
        RankedCheckpoint {
            number: first + at,
            is_best: names.any(|name| {
                name.to_ascii_lowercase().contains("best") || named.iter().any(|best| name_of(best) == name)
            }),
            step: own[at].iter().find_map(|facts| facts.step).or(checkpoint.step()),
            loss: own[at].iter().find_map(|facts| facts.loss),
            eval_loss: own[at].iter().find_map(|facts| facts.eval_loss).or_else(|| loss_in_name(checkpoint.name())),
        }
    };
    let mut checkpoints: Vec<RankedCheckpoint> = run.iter().enumerate().map(rank).collect();
    let measured = checkpoints.iter().enumerate().filter_map(|(at, one)| Some((one.eval_loss?, one.step, at)));
    let lowest = measured.min_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1))).map(|(_, _, at)| at);
    let best = checkpoints.iter().position(|one| one.is_best).or(lowest);
    if let Some(best) = best {
        checkpoints[best].is_best = true;
    }
    let logged = || beside.iter().filter(|facts| facts.step.is_none());
    FoundRun {
        path: parent_of(&run[0].path).into(),
        directory: run[0].run,
        model: models::of_checkpoint(catalog, &run[last]),
        loss: checkpoints[last].loss.or_else(|| logged().find_map(|facts| facts.loss)),
        eval_loss: checkpoints[last].eval_loss.or_else(|| logged().find_map(|facts| facts.eval_loss)),
        named_best: named,
        checkpoints,
        last,
        best,
    }
}

/// As in `epoch=3-val_loss=0.31.ckpt`.
fn loss_in_name(name: &str) -> Option<f64> {
    let value = ["val_loss=", "eval_loss=", "valid_loss="].into_iter().find_map(|key| Some(name.split_once(key)?.1))?;
    let sign = usize::from(value.starts_with('-'));
    let digits = value[sign..].find(|letter: char| !letter.is_ascii_digit() && letter != '.')?;
    value[..sign + digits].trim_end_matches('.').parse().ok()
}

impl FoundRun {
    /// Otherwise only the names of its directories are like those of checkpoints.
    pub fn is_training(&self, catalog: &Catalog) -> bool {
        self.checkpoints.iter().any(|ranked| catalog.checkpoints[ranked.number].is_of_training)
    }

    pub fn steps(&self) -> Option<u64> {
        self.checkpoints[self.last].step
    }

    pub fn cell(&self, column: &str, catalog: &Catalog, owners: &OwnerNames) -> Value {
        let found = |at: usize| &catalog.checkpoints[self.checkpoints[at].number];
        let all = || (0..self.checkpoints.len()).map(found);
        match column {
            "path" => string(&self.path),
            "name" if name_of(&self.path) == "checkpoints" => string(name_of(parent_of(&self.path))),
            "name" => string(name_of(&self.path)),
            "owner" => owners.of(found(self.last).attr.uid),
            "checkpoints" => count(self.checkpoints.len() as u64),
            "steps" => optional(self.steps(), count),
            "loss" => optional(self.loss, Value::Real),
            "eval_loss" => optional(self.eval_loss, Value::Real),
            "last" => string(&found(self.last).path),
            "best" => optional(self.best, |best| string(&found(best).path)),
            "best_eval_loss" => optional(self.best.and_then(|best| self.checkpoints[best].eval_loss), Value::Real),
            "bytes" => count(all().map(|checkpoint| checkpoint.bytes).sum::<u64>()),
            "written_at" => optional(all().filter_map(|checkpoint| checkpoint.written_at).max(), seconds),
            other => optional(self.model.as_ref(), |model| model.cell(other, owners)),
        }
    }
}

pub(super) fn checkpoint_rows(catalog: Arc<Catalog>, owners: OwnerNames) -> RowPages {
    let rows = find(&catalog).into_iter().flat_map(|run| run.checkpoints);
    let rows = rows.map(|ranked| (catalog.checkpoints[ranked.number].path.clone(), ranked)).collect();
    one_page(rows, move |(_, ranked): &(String, RankedCheckpoint), column| match column {
        "loss" => optional(ranked.loss, Value::Real),
        "eval_loss" => optional(ranked.eval_loss, Value::Real),
        "is_best" => count(ranked.is_best),
        other => checkpoint_cell(&catalog.checkpoints[ranked.number], other, &owners),
    })
}

pub(super) fn checkpoint_cell(checkpoint: &FoundCheckpoint, column: &str, owners: &OwnerNames) -> Value {
    match column {
        "path" => string(&checkpoint.path),
        "run" => string(parent_of(&checkpoint.path)),
        "name" => string(checkpoint.name()),
        "step" => optional(checkpoint.step(), count),
        "owner" => owners.of(checkpoint.attr.uid),
        "is_published" => count(checkpoint.published_at.is_some()),
        "newer" => count(checkpoint.newer),
        "files" => count(checkpoint.files),
        "bytes" => count(checkpoint.bytes),
        "written_at" => seconds(checkpoint.written_at.unwrap_or(checkpoint.attr.mtime)),
        _ => optional(checkpoint.read_at, seconds),
    }
}
