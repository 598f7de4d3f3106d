//! The files of one directory, added up by what they are a part of.
//!
//! Invariant: a sum is absent unless each of its files has a number.

use std::collections::{BTreeMap, BTreeSet};

use pando_types::{Attr, Timestamp};

use crate::files::FileRow;
use crate::formats::FileDescription;
use crate::formats::facts::{FileFacts, SideFile};
use crate::layouts::{self, FileRole};
use crate::text;

/// A directory with more sets of weights has the samples of a dataset as tensors.
const SERIES_MAX: usize = 256;
/// The checkpoints of a run that are single files.
const CHECKPOINT_FILES_MAX: usize = 16_384;
const COLUMNS_MAX: usize = 200;
const FACTS_MAX: usize = 16;

#[derive(Default)]
pub(in crate::tables) struct DirectoryInventory {
    /// By the name that the shards share.
    pub weights: BTreeMap<String, WeightSeries>,
    /// By format, and by the split that the files' names say.
    pub data: BTreeMap<(FileRole, Option<&'static str>), DataFiles>,
    pub facts: Vec<FileFacts>,
    /// A file that may name a best checkpoint has no description, or cannot be read.
    pub hides_best: bool,
    checkpoint_files: usize,
    has_tensor_samples: bool,
}

/// What all sets of files have.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::tables) struct FileCounts {
    pub files: u64,
    pub size: u64,
    /// `pando insight read` has not seen them, or the asker may not read them.
    pub unread: u64,
    pub damaged: u64,
    pub written_at: Timestamp,
}

/// The shards of one set of weights, or one file.
pub(in crate::tables) struct WeightSeries {
    /// The least name, and its file.
    pub name: String,
    pub attr: Attr,
    pub format: &'static str,
    pub counts: FileCounts,
    pub tensors: u64,
    pub parameters: u64,
    pub model_parameters: u64,
    /// Some file has no numbers, although it should.
    pub has_gaps: bool,
    pub types: BTreeMap<String, u64>,
    pub facts: FileFacts,
}

#[derive(Debug, Clone, Default)]
pub(in crate::tables) struct DataFiles {
    pub counts: FileCounts,
    pub samples: u64,
    pub has_gaps: bool,
    pub is_estimated: bool,
    pub columns: BTreeSet<String>,
}

impl FileCounts {
    pub fn add(&mut self, more: FileCounts) {
        self.files += more.files;
        self.size = self.size.saturating_add(more.size);
        self.unread += more.unread;
        self.damaged += more.damaged;
        self.written_at = self.written_at.max(more.written_at);
    }

    fn of(row: &FileRow, needs_reading: bool) -> FileCounts {
        let found = row.description.as_deref();
        FileCounts {
            files: 1,
            size: row.attr.size,
            unread: (needs_reading && found.is_none()).into(),
            damaged: found.is_some_and(|found| found.error.is_some()).into(),
            written_at: row.attr.mtime,
        }
    }
}

impl DataFiles {
    pub fn add(&mut self, more: &DataFiles) {
        self.counts.add(more.counts);
        self.samples = self.samples.saturating_add(more.samples);
        self.has_gaps |= more.has_gaps;
        self.is_estimated |= more.is_estimated;
        self.add_columns(&more.columns);
    }

    pub fn add_columns<'a>(&mut self, columns: impl IntoIterator<Item = &'a String>) {
        for column in columns {
            if self.columns.len() < COLUMNS_MAX && !self.columns.contains(column) {
                self.columns.insert(column.clone());
            }
        }
    }
}

/// Whether a file can say which checkpoint is the best or the latest.
pub(super) fn names_best(row: &FileRow) -> bool {
    let name = row.name.as_bytes();
    let is_state = matches!(SideFile::of("", name), Some(SideFile::TrainerState | SideFile::Latest));
    row.attr.kind == pando_types::FileKind::File && (is_state || name.ends_with(b".ckpt"))
}

impl DirectoryInventory {
    pub fn is_empty(&self) -> bool {
        self.weights.is_empty() && self.data.is_empty() && self.facts.is_empty() && !self.hides_best
    }

    pub fn add(&mut self, row: &FileRow) {
        let name = row.name.as_bytes();
        let found = row.description.as_deref();
        let facts = found.and_then(|found| found.facts.as_ref());
        if names_best(row) {
            let has_remark = found.is_some_and(|found| found.remark.is_some());
            self.hides_best |=
                found.is_none() || has_remark || facts.is_some_and(|facts| facts.is_unreadable.is_some());
        }
        let role = match found {
            Some(FileDescription { format: Some(format), .. }) => FileRole::of_format(format),
            Some(_) => FileRole::without_reader(name, row.attr.size),
            None => FileRole::of_name(name, row.attr.size),
        };
        match (role, facts) {
            (Some(FileRole::Weights(format)), _) => self.add_weights(row, format),
            // Hugging Face's `map` leaves its results beside the dataset.
            (Some(FileRole::Data("arrow")), _) if name.starts_with(b"cache-") => {}
            (Some(role), _) => self.add_data(row, role),
            (None, Some(facts)) if name.ends_with(b".idx") => self.add_tokens(row, facts),
            (None, Some(facts)) if self.facts.len() < FACTS_MAX => self.facts.push(facts.clone()),
            (None, _) => {}
        }
    }

    fn add_weights(&mut self, row: &FileRow, format: &'static str) {
        let name = text::of_name(row.name.as_bytes());
        let key = layouts::series_name(&name);
        let is_new = !self.weights.contains_key(&key);
        if is_new && layouts::checkpoint_file_name(&name).is_some() {
            self.hides_best |= self.checkpoint_files == CHECKPOINT_FILES_MAX;
            if self.checkpoint_files == CHECKPOINT_FILES_MAX {
                return;
            }
            self.checkpoint_files += 1;
        } else if self.has_tensor_samples || (is_new && self.weights.len() - self.checkpoint_files == SERIES_MAX) {
            self.hides_best |= names_best(row);
            return self.add_tensor_sample(FileCounts::of(row, false));
        }
        // The index of a distributed checkpoint has the numbers of all its parts.
        let is_part = format == "dcp" && name != ".metadata";
        let series = self.weights.entry(key).or_insert_with(|| WeightSeries::new(row, name.clone(), format));
        series.counts.add(FileCounts::of(row, !is_part));
        series.has_gaps |= !is_part && row.description.as_ref().is_none_or(|found| found.parameters.is_none());
        if let Some(found) = row.description.as_deref().filter(|_| !is_part) {
            series.add_numbers(found);
        }
        if name < series.name {
            series.name = name;
            series.attr = row.attr.clone();
        }
    }

    fn add_tensor_sample(&mut self, mut counts: FileCounts) {
        if !std::mem::replace(&mut self.has_tensor_samples, true) {
            let samples =
                self.weights.extract_if(.., |_, series| layouts::checkpoint_file_name(&series.name).is_none());
            for (name, series) in samples {
                self.hides_best |= name.ends_with(".ckpt");
                counts.add(FileCounts { unread: 0, ..series.counts });
            }
        }
        let more = DataFiles { counts, samples: counts.files, ..DataFiles::default() };
        self.data.entry((FileRole::Media("tensors"), None)).or_default().add(&more);
    }

    fn add_data(&mut self, row: &FileRow, role: FileRole) {
        let FileRole::Data(format) = role else {
            let files = self.data.entry((role, None)).or_default();
            files.counts.add(FileCounts::of(row, false));
            files.samples += 1;
            return;
        };
        let split = str::from_utf8(row.name.as_bytes()).ok().and_then(layouts::split_in);
        let files = self.data.entry((role, split)).or_default();
        let found = row.description.as_deref();
        let exact = found.and_then(|found| found.rows.or(found.samples));
        let samples = exact.or(found.and_then(|found| found.estimated_samples));
        let has_reader =
            FileRole::of_format(format).is_some() && FileRole::without_reader(row.name.as_bytes(), 0).is_none();
        files.counts.add(FileCounts::of(row, has_reader));
        files.samples = files.samples.saturating_add(samples.unwrap_or(0));
        files.has_gaps |= samples.is_none();
        files.is_estimated |= exact != samples;
        files.add_columns(found.iter().flat_map(|found| found.columns.iter().flatten()));
    }

    fn add_tokens(&mut self, row: &FileRow, index: &FileFacts) {
        let split = str::from_utf8(row.name.as_bytes()).ok().and_then(layouts::split_in);
        let more = DataFiles {
            counts: FileCounts::of(row, true),
            samples: index.samples.unwrap_or(0),
            ..DataFiles::default()
        };
        self.data.entry((FileRole::Data("megatron"), split)).or_default().add(&more);
    }
}

impl WeightSeries {
    fn new(row: &FileRow, name: String, format: &'static str) -> WeightSeries {
        WeightSeries {
            name,
            attr: row.attr.clone(),
            format,
            counts: FileCounts::default(),
            tensors: 0,
            parameters: 0,
            model_parameters: 0,
            has_gaps: false,
            types: BTreeMap::new(),
            facts: FileFacts::default(),
        }
    }

    /// The shards that a name like `model-1-of-3.safetensors` promises, and that are not there.
    pub fn missing_files(&self) -> u64 {
        let digits =
            self.name.rsplit_once("-of-").and_then(|(_, end)| end.split(|one: char| !one.is_ascii_digit()).next());
        digits.and_then(|digits| digits.parse::<u64>().ok()).map_or(0, |all| all.saturating_sub(self.counts.files))
    }

    fn add_numbers(&mut self, found: &FileDescription) {
        self.tensors = self.tensors.saturating_add(found.tensors.unwrap_or(0));
        self.parameters = self.parameters.saturating_add(found.parameters.unwrap_or(0));
        self.model_parameters = self.model_parameters.saturating_add(found.model_parameters.unwrap_or(0));
        for (kind, elements) in found.types.iter().flatten() {
            let sum = self.types.entry(kind.clone()).or_default();
            *sum = sum.saturating_add(*elements);
        }
        if let Some(facts) = &found.facts {
            self.facts = facts.clone();
        }
        if let Some(name) = found.metadata.as_ref().and_then(|metadata| metadata["general.architecture"].as_str()) {
            self.facts.architecture = Some(name.into());
        }
    }
}
