//! What the small files beside models and datasets say: configurations, the state of a trainer,
//! indexes and README files.
//!
//! Invariants: the facts of a file fit into a note beside its description. A file that should name
//! a best or latest checkpoint, and cannot be read, says so.

use std::io::{Read, Seek};

use serde::de::{Deserializer, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::identify::without_byte_order_mark;
use super::read_at;
use crate::limits::{README_BYTES_MAX, SETTINGS_BYTES_MAX, TRAINER_STATE_BYTES_MAX};
use crate::text;

const NAME_BYTES_MAX: usize = 120;
const COLUMNS_MAX: usize = 24;
const COLUMN_BYTES_MAX: usize = 32;
const MEGATRON_INDEX: &[u8] = b"MMIDIDX\0\0";
/// The keys of the front matter of a Hugging Face card that say what the thing is.
const CARD_KEYS: [&str; 6] = ["language", "tags", "pipeline_tag", "task_categories", "pretty_name", "license"];

/// Stored as JSON, so keys stay and new ones are optional.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileFacts {
    pub architecture: Option<String>,
    /// The type of most parameters of the model, in a file that has other tensors too.
    pub precision: Option<String>,
    /// The parameters of the whole model, in a file that has only a part of them.
    pub all_parameters: Option<u64>,
    /// The library whose checkpoint this is.
    pub trainer: Option<String>,
    pub step: Option<u64>,
    pub loss: Option<f64>,
    pub eval_loss: Option<f64>,
    /// The ends of the paths of the checkpoints that the trainer holds to be the best.
    pub best: Option<Vec<String>>,
    /// The name or step of the checkpoint that a restart would load.
    pub latest: Option<String>,
    pub samples: Option<u64>,
    pub columns: Option<Vec<String>>,
    /// The start of a README or description.
    pub text: Option<String>,
    pub is_unreadable: Option<bool>,
}

/// A kind of file that describes others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SideFile {
    Settings,
    TrainerState,
    Latest,
    Metrics,
    Readme,
    TokenIndex,
    /// A small file in Hugging Face's cache, whose name is a hash.
    Cached,
}

impl SideFile {
    pub fn of(directory: &str, name: &[u8]) -> Option<SideFile> {
        Some(match name {
            b"config.json" | b"adapter_config.json" | b"dataset_info.json" | b"index.json" => SideFile::Settings,
            b"trainer_state.json" => SideFile::TrainerState,
            b"latest" | b"latest_checkpointed_iteration.txt" => SideFile::Latest,
            b"metrics.csv" => SideFile::Metrics,
            _ if name.ends_with(b".idx") => SideFile::TokenIndex,
            _ if [&b"readme"[..], b"readme.md", b"readme.txt"].iter().any(|one| name.eq_ignore_ascii_case(one)) => {
                SideFile::Readme
            }
            _ if name.len() == 40 && directory.ends_with("/blobs") => SideFile::Cached,
            _ => return None,
        })
    }

    /// `None` if the file says nothing.
    pub fn read(self, file: &mut (impl Read + Seek), size: u64) -> Option<FileFacts> {
        let length = match self {
            SideFile::TrainerState => TRAINER_STATE_BYTES_MAX,
            SideFile::Settings | SideFile::Cached | SideFile::Metrics => SETTINGS_BYTES_MAX,
            SideFile::Readme => 64 << 10,
            SideFile::Latest | SideFile::TokenIndex => 256,
        };
        let bytes = read_at(file, 0, size.min(length)).ok()?;
        let bytes = without_byte_order_mark(&bytes);
        let facts = match self {
            SideFile::TrainerState => {
                trainer_state(bytes).or(Some(FileFacts { is_unreadable: Some(true), ..FileFacts::default() }))
            }
            SideFile::Cached if bytes.starts_with(b"---") || bytes.starts_with(b"# ") => Some(readme(bytes)),
            SideFile::Settings | SideFile::Cached => settings(bytes),
            SideFile::Latest => {
                Some(FileFacts { latest: last_name(&String::from_utf8_lossy(bytes)), ..FileFacts::default() })
            }
            SideFile::Metrics if size <= length => metrics(&String::from_utf8_lossy(bytes)),
            SideFile::Metrics => None,
            SideFile::Readme => Some(readme(bytes)),
            SideFile::TokenIndex => token_index(bytes),
        };
        facts.filter(|facts| *facts != FileFacts::default())
    }
}

/// Enough of a path to tell a checkpoint from those of other runs, without a mount point.
pub(super) fn path_end(path: &str) -> Option<String> {
    let mut names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | "." | "..")).collect();
    let end = text::visible(&names.split_off(names.len().saturating_sub(3)).join("/"));
    if (1..=255).contains(&end.len()) { Some(end) } else { last_name(path) }
}

/// The last name of a path.
fn last_name(path: &str) -> Option<String> {
    let name = path.trim().rsplit(['/', '\\']).find(|name| !name.is_empty())?;
    Some(text::shorten(&text::visible(name), 255))
}

fn settings(bytes: &[u8]) -> Option<FileFacts> {
    let all: Value = serde_json::from_slice(bytes).ok()?;
    let names = [&all["architectures"][0], &all["architecture"], &all["_class_name"], &all["model_type"]];
    let adapter = all["base_model_name_or_path"].as_str().map(|base| format!("adapter of {base}"));
    let architecture = names.into_iter().find_map(Value::as_str).map(str::to_owned).or(adapter);
    // The indexes of MosaicML's streaming and of LitData.
    let sum = |list: &str, key: &str| {
        all[list].as_array()?.iter().try_fold(0_u64, |sum, part| sum.checked_add(part[key].as_u64()?))
    };
    let listed = all["shards"][0]["column_names"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let features = all["features"].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let columns = listed.chain(features).take(COLUMNS_MAX).map(|name| plain_words(name, COLUMN_BYTES_MAX));
    Some(FileFacts {
        architecture: architecture.map(|name| plain_words(&name, NAME_BYTES_MAX)),
        samples: sum("shards", "samples").or_else(|| sum("chunks", "chunk_size")),
        columns: Some(columns.collect::<Vec<_>>()).filter(|columns| !columns.is_empty()),
        text: all["description"]
            .as_str()
            .map(|words| plain_words(words, README_BYTES_MAX))
            .filter(|words| !words.is_empty()),
        ..FileFacts::default()
    })
}

#[derive(Deserialize)]
struct TrainerState {
    global_step: Option<u64>,
    best_model_checkpoint: Option<String>,
    #[serde(default, deserialize_with = "last_losses")]
    log_history: LoggedLosses,
}

#[derive(Default, Deserialize)]
struct LoggedLosses {
    loss: Option<f64>,
    eval_loss: Option<f64>,
}

impl<'de> Visitor<'de> for LoggedLosses {
    type Value = LoggedLosses;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a list of logged values")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut entries: A) -> Result<LoggedLosses, A::Error> {
        while let Some(entry) = entries.next_element::<LoggedLosses>()? {
            self.loss = entry.loss.or(self.loss);
            self.eval_loss = entry.eval_loss.or(self.eval_loss);
        }
        Ok(self)
    }
}

/// The history of a long run is not kept in memory.
fn last_losses<'de, D: Deserializer<'de>>(history: D) -> Result<LoggedLosses, D::Error> {
    history.deserialize_seq(LoggedLosses::default())
}

fn trainer_state(bytes: &[u8]) -> Option<FileFacts> {
    // Python writes a loss that has diverged as no JSON. It must not look like the loss before.
    let as_json = || {
        let words = [": NaN", ": Infinity", ": -Infinity"].into_iter();
        words.fold(String::from_utf8_lossy(bytes).into_owned(), |json, word| json.replace(word, ": 1e308"))
    };
    let state: TrainerState = serde_json::from_slice(bytes).or_else(|_| serde_json::from_str(&as_json())).ok()?;
    let is_finite = |loss: &f64| *loss < 1e307;
    Some(FileFacts {
        trainer: Some("huggingface".into()),
        step: state.global_step,
        loss: state.log_history.loss.filter(is_finite),
        eval_loss: state.log_history.eval_loss.filter(is_finite),
        best: state.best_model_checkpoint.and_then(|path| path_end(&path)).map(|name| vec![name]),
        ..FileFacts::default()
    })
}

/// The table of Lightning's logger has only names and numbers, and many empty cells.
fn metrics(table: &str) -> Option<FileFacts> {
    let (header, rows) = table.split_once('\n')?;
    let last_of = |names: &[&str]| {
        let at = names.iter().find_map(|name| header.trim().split(',').position(|column| column == *name))?;
        let last: f64 = rows.lines().rev().find_map(|row| row.split(',').nth(at)?.trim().parse().ok())?;
        last.is_finite().then_some(last)
    };
    Some(FileFacts {
        loss: last_of(&["train_loss", "train/loss", "train_loss_step", "loss"]),
        eval_loss: last_of(&["val_loss", "val/loss", "valid_loss", "eval_loss"]),
        ..FileFacts::default()
    })
}

/// Megatron's index: a version and a type, and then the number of sequences.
fn token_index(bytes: &[u8]) -> Option<FileFacts> {
    let count = bytes.strip_prefix(MEGATRON_INDEX)?.get(9..)?.first_chunk()?;
    Some(FileFacts { samples: Some(u64::from_le_bytes(*count)), ..FileFacts::default() })
}

fn readme(bytes: &[u8]) -> FileFacts {
    let whole = String::from_utf8_lossy(bytes);
    let (front, body) = whole.strip_prefix("---").and_then(|rest| rest.split_once("\n---")).unwrap_or(("", &whole));
    let mut labels = String::new();
    let mut key = "";
    for line in front.lines() {
        let value = match line.split_once(':') {
            Some((name, value)) if line.starts_with(char::is_alphabetic) => {
                key = name;
                value
            }
            _ => line,
        };
        if CARD_KEYS.contains(&key) {
            let words = value.split([',', '[', ']', '"', '\'', ' ']).filter(|word| !matches!(*word, "" | "-"));
            labels.extend(words.flat_map(|word| [if key == "language" { language(word) } else { word }, " "]));
        }
    }
    let prose = body.lines().filter(|line| !line.trim_start().starts_with(['<', '!', '|']) && !line.starts_with("[!"));
    let prose: Vec<&str> = prose.map(|line| line.trim_start_matches('#')).collect();
    let words = format!("{} {}", plain_words(&labels, README_BYTES_MAX / 4), prose.join(" "));
    FileFacts { text: Some(plain_words(&words, README_BYTES_MAX)), ..FileFacts::default() }
}

/// People search for a language by its name, and cards have its code.
fn language(code: &str) -> &str {
    const NAMES: &str = "ar Arabic bn Bengali cs Czech da Danish de German el Greek en English es Spanish fa Persian \
        fi Finnish fr French he Hebrew hi Hindi hu Hungarian id Indonesian it Italian ja Japanese ko Korean nl Dutch \
        no Norwegian pl Polish pt Portuguese ro Romanian ru Russian sv Swedish sw Swahili ta Tamil th Thai \
        tr Turkish uk Ukrainian ur Urdu vi Vietnamese zh Chinese";
    NAMES.split(' ').skip_while(|word| *word != code.trim() || word.len() != 2).nth(1).unwrap_or(code)
}

/// One line, in which JSON escapes nothing.
fn plain_words(words: &str, bytes_max: usize) -> String {
    let is_gap = |letter: char| letter.is_whitespace() || letter.is_control() || matches!(letter, '"' | '\\');
    text::shorten(&words.split(is_gap).filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" "), bytes_max)
}
