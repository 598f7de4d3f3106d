//! The table `cards`: a few words about each model, dataset, run and documented directory.

use std::collections::HashSet;

use rusqlite::types::Value;

use super::catalog::Catalog;
use super::models::{FoundModel, short_name};
use super::{RowPages, datasets, models, one_page, optional, runs, string};
use crate::layouts;

/// More say nothing about what a dataset is.
const COLUMNS_MAX: usize = 24;

struct ThingCard {
    summary: String,
    /// The directory whose README belongs to it.
    directory: Option<usize>,
}

pub(super) fn read(catalog: &Catalog, hides_text: bool) -> RowPages {
    let mut cards = Vec::new();
    for model in models::find(catalog).into_iter().filter(|model| !model.is_checkpoint) {
        let summary = format!("{}: {}", short_name(&model.path), about_model(&model));
        cards.push(((model.path, "model"), ThingCard { summary, directory: Some(model.directory) }));
    }
    for dataset in datasets::find(catalog) {
        let summary = format!("{}: {}", short_name(&dataset.path), about_dataset(&dataset));
        cards.push(((dataset.path, "dataset"), ThingCard { summary, directory: Some(dataset.directory) }));
    }
    for run in runs::find(catalog).into_iter().filter(|run| run.is_training(catalog)) {
        let mut parts = vec![format!("training run with {} checkpoints", run.checkpoints.len())];
        parts.extend(run.steps().map(|steps| format!("{steps} steps")));
        parts.extend(run.model.as_ref().map(about_model));
        let summary = format!("{}: {}", short_name(&run.path), parts.join(", "));
        cards.push(((run.path, "run"), ThingCard { summary, directory: run.directory }));
    }
    let mut described: HashSet<usize> = cards.iter().filter_map(|(_, card)| card.directory).collect();
    // The files of a dataset are often one level below its README.
    for (_, card) in &mut cards {
        let directory = card.directory.filter(|at| catalog.text_of(*at).is_none());
        let parent = directory.filter(|at| layouts::name_of(catalog.path(*at)) == "data");
        card.directory = parent.and_then(|at| catalog.tree.directories[at].parent).or(card.directory);
        described.extend(card.directory);
    }
    for (at, _) in catalog.loose().filter(|(at, _)| !described.contains(at) && catalog.text_of(*at).is_some()) {
        let summary = format!("{}: directory with a README", short_name(catalog.path(at)));
        cards.push(((catalog.path(at).into(), "directory"), ThingCard { summary, directory: Some(at) }));
    }
    let text_of = |card: &ThingCard| if hides_text { None } else { catalog.text_of(card.directory?) };
    let rows = cards.into_iter().map(|(key, card)| (key, (text_of(&card), card.summary))).collect();
    one_page(
        rows,
        |((path, kind), (text, summary)): &((String, &str), (Option<String>, String)), column| match column {
            "path" => string(path),
            "kind" => string(kind),
            "summary" => string(summary),
            _ => optional(text.clone(), Value::Text),
        },
    )
}

fn about_model(model: &FoundModel) -> String {
    let mut parts = vec![format!("{} model", model.architecture.as_deref().unwrap_or(&model.layout))];
    parts.extend(model.parameters.map(|parameters| format!("{parameters} parameters")));
    parts.extend(model.precision.clone());
    parts.join(", ")
}

fn about_dataset(dataset: &datasets::FoundDataset) -> String {
    let mut parts = vec![format!("dataset of {}", dataset.format)];
    let about = if dataset.files.is_estimated { "about " } else { "" };
    parts.extend(datasets::samples_of(&dataset.files).map(|samples| format!("{about}{samples} samples")));
    let columns: Vec<&str> = dataset.files.columns.iter().take(COLUMNS_MAX).map(String::as_str).collect();
    let splits: Vec<&str> = dataset.splits.keys().copied().collect();
    for (label, names) in [("columns", columns), ("splits", splits)] {
        if !names.is_empty() {
            parts.push(format!("{label} {}", names.join(" ")));
        }
    }
    parts.join(", ")
}
