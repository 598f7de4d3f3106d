//! Describes files from their headers, without running anything that is in them.
//!
//! Not here: finding and opening files (`reading.rs`). Invariants: the input is untrusted, so each
//! reader has a limit on bytes. A number is right or absent. Only damage is an error: a file that
//! is beyond a reader gets a remark.

pub mod arrow;
pub mod facts;
pub mod gguf;
mod identify;
pub mod json_lines;
pub mod npy;
pub mod parquet;
pub mod pickle;
pub mod pytorch;
pub mod safetensors;
mod tensors;
mod training;
pub mod webdataset;

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use pando_types::limits::NOTE_BYTES_MAX;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::identify::FileFormat;
use crate::limits::CHECKSUM_PART_BYTES;
use crate::text;

const ERROR_BYTES_MAX: usize = 200;
/// Raised when the readers learn something, so that files with older notes are read again.
pub(crate) const READERS_VERSION: u32 = 1;

/// The note about a file. It is stored as JSON, so keys stay and new ones are optional.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileDescription {
    pub checksum: Option<String>,
    /// Always set. Version 0.2.0 reads a file again without it.
    pub was_parsed: bool,
    pub readers_version: u32,
    /// The format that its name promised when it was read.
    pub named_as: Option<String>,
    pub format: Option<String>,
    pub tensors: Option<u64>,
    pub parameters: Option<u64>,
    /// Without optimizers and random generators.
    pub model_parameters: Option<u64>,
    pub types: Option<BTreeMap<String, u64>>,
    pub rows: Option<u64>,
    pub columns: Option<Vec<String>>,
    pub samples: Option<u64>,
    pub estimated_samples: Option<u64>,
    pub metadata: Option<Value>,
    pub error: Option<String>,
    /// Why something is left out, although the file may be sound.
    pub remark: Option<String>,
    /// What it says about a model, a dataset or a run.
    pub facts: Option<facts::FileFacts>,
}

impl FileDescription {
    fn of_no_tensors() -> FileDescription {
        let none = Some(0);
        let types = Some(BTreeMap::new());
        FileDescription { tensors: none, parameters: none, model_parameters: none, types, ..Default::default() }
    }

    /// Returns the number of its elements.
    fn add_tensor(&mut self, kind: &str, shape: impl IntoIterator<Item = u64>) -> io::Result<u64> {
        let elements = shape.into_iter().try_fold(1_u64, u64::checked_mul);
        let all = elements.and_then(|elements| elements.checked_add(self.parameters.unwrap_or(0)));
        let (elements, all) = elements.zip(all).ok_or_else(|| invalid("a tensor has an impossible shape"))?;
        *self.types.get_or_insert_default().entry(kind.to_owned()).or_default() += elements;
        self.tensors = Some(self.tensors.unwrap_or(0) + 1);
        self.parameters = Some(all);
        self.model_parameters = Some(all);
        Ok(elements)
    }

    /// JSON that fits into a note. As far as needed, it leaves out the longest values of the
    /// metadata, then the last columns, and then the types.
    pub fn to_note(&self) -> String {
        let whole = self.to_json();
        if whole.len() <= NOTE_BYTES_MAX {
            return whole;
        }
        let remark = self.remark.clone().or_else(|| Some("its columns or metadata are too long to keep all".into()));
        let (columns, metadata) =
            (self.columns.as_ref().map(|_| Vec::new()), self.metadata.as_ref().map(|_| json!({})));
        let mut short = FileDescription { columns, metadata, remark, ..self.clone() };
        if short.to_json().len() > NOTE_BYTES_MAX {
            short.types = None;
        }
        let mut left_bytes = NOTE_BYTES_MAX.checked_sub(short.to_json().len());
        let mut fits = |value: Value| {
            left_bytes = left_bytes.and_then(|left| left.checked_sub(value.to_string().len() + 1));
            left_bytes.is_some()
        };
        let columns = self.columns.iter().flatten().take_while(|name| fits(json!(name))).cloned().collect();
        short.columns = short.columns.and(Some(columns));
        let mut entries: Vec<_> = self.metadata.iter().filter_map(Value::as_object).flatten().collect();
        entries.sort_by_cached_key(|entry| json!(entry).to_string().len());
        let entries = entries.into_iter().take_while(|entry| fits(json!(entry)));
        short.metadata = short.metadata.and(Some(entries.map(|(key, value)| (key.clone(), value.clone())).collect()));
        short.to_json()
    }

    fn to_json(&self) -> String {
        let mut fields: BTreeMap<String, Value> =
            serde_json::to_value(self).and_then(serde_json::from_value).unwrap_or_default();
        fields.retain(|_, value| !value.is_null());
        if let Some(Value::Object(facts)) = fields.get_mut("facts") {
            facts.retain(|_, value| !value.is_null());
        }
        serde_json::to_string(&fields).unwrap_or_default()
    }
}

/// What the bytes of a file have shown.
#[derive(Debug)]
pub enum FileFinding {
    Unknown,
    Described(FileFormat, Box<FileDescription>),
    /// Only a worker may parse it.
    ParquetFooter(Vec<u8>),
}

/// Describes a file whose name promises the format `named`. `is_whole` counts all its samples.
pub fn examine(file: &mut (impl Read + Seek), size: u64, named: Option<FileFormat>, is_whole: bool) -> FileFinding {
    let Ok(start) = read_at(file, 0, size.min(CHECKSUM_PART_BYTES)) else { return FileFinding::Unknown };
    let mut format = FileFormat::of_start(&start);
    let is_ours = named.is_some() || pytorch::begins_with_pickle(&start);
    if format == Some(FileFormat::Pytorch) && is_ours {
        let has_several = pytorch::last_archive_bytes(file, size).is_ok_and(|bytes| bytes < size);
        format = if has_several || named == Some(FileFormat::DcpPart) { Some(FileFormat::DcpPart) } else { format };
    }
    let found = match format {
        None => Ok(None),
        Some(FileFormat::Safetensors) => safetensors::describe(file, size).map(Some),
        // Damage in any other zip file is none of a model.
        Some(FileFormat::Pytorch) => {
            pytorch::describe(file, size).or_else(|error| if is_ours { Err(error) } else { Ok(None) })
        }
        Some(FileFormat::OldPytorch) => pytorch::describe_old(file, size).map(Some),
        Some(FileFormat::DcpIndex) => pytorch::describe_index(file, size).map(Some),
        Some(FileFormat::DcpPart) => pytorch::last_archive_bytes(file, size).map(|_| Some(FileDescription::default())),
        Some(FileFormat::Gguf) => gguf::describe(file, size).map(Some),
        Some(FileFormat::Arrow) => arrow::describe(file, size, is_whole),
        Some(FileFormat::Npy) => npy::describe(file, size).map(Some),
        Some(FileFormat::JsonLines) => json_lines::describe(file, size, named == format, is_whole),
        Some(FileFormat::WebDataset) => webdataset::describe(file, size, is_whole),
        Some(FileFormat::Parquet) => match parquet::footer(file, size) {
            Ok(footer) => return FileFinding::ParquetFooter(footer),
            Err(error) => Err(error),
        },
    };
    let found = found.unwrap_or_else(|error| Some(undescribed(&error)));
    let by_name = || Some((named?, damaged(&named?.damage_of_unknown(&start, size)?)));
    match format.zip(found).or_else(by_name) {
        Some((format, description)) => FileFinding::Described(format, Box::new(description)),
        None => FileFinding::Unknown,
    }
}

pub(crate) fn damaged(error: &dyn std::fmt::Display) -> FileDescription {
    FileDescription { error: Some(text::shorten(&error.to_string(), ERROR_BYTES_MAX)), ..Default::default() }
}

fn undescribed(error: &io::Error) -> FileDescription {
    match error.kind() {
        io::ErrorKind::Unsupported => FileDescription { remark: Some(error.to_string()), ..Default::default() },
        _ => damaged(error),
    }
}

/// The count for a whole, from that of a part of it.
fn estimate(count: u64, part: u64, whole: u64) -> u64 {
    if part >= whole { count } else { (whole as f64 * count as f64 / part as f64).round() as u64 }
}

/// The error for a file that may be sound.
fn unsupported(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, why)
}

fn cut_short() -> io::Error {
    invalid("the file is cut short")
}

pub(crate) fn invalid(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}

pub(crate) fn read_at(file: &mut (impl Read + Seek), offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(offset))?;
    file.take(length).read_to_end(&mut bytes)?;
    if bytes.len() as u64 == length { Ok(bytes) } else { Err(cut_short()) }
}

/// A checksum of the start, the middle and the end. It covers all of a small file.
pub(crate) fn checksum(file: &mut (impl Read + Seek), size: u64) -> io::Result<String> {
    let (part, mut sum) = (CHECKSUM_PART_BYTES, 0);
    let parts = if size <= 3 * part {
        vec![(0, size)]
    } else {
        vec![(0, part), ((size - part) / 2, part), (size - part, part)]
    };
    for (offset, length) in parts {
        sum = crc32c::crc32c_append(sum, &read_at(file, offset, length)?);
    }
    Ok(format!("{sum:08x}"))
}

/// A file that fails once more than a number of bytes have been read.
struct BudgetedFile<'a, F> {
    file: &'a mut F,
    left_bytes: &'a std::cell::Cell<u64>,
}

impl<F: Read> Read for BudgetedFile<'_, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        let left =
            self.left_bytes.get().checked_sub(count as u64).ok_or_else(|| unsupported("its headers are too large"))?;
        self.left_bytes.set(left);
        Ok(count)
    }

    /// The zip parser allocates what the zip64 end record claims: its size, and its entries.
    fn read_exact(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        self.by_ref().take(buffer.len() as u64).read_exact(buffer)?;
        let is_huge = |at: usize| buffer[at..].first_chunk().is_some_and(|field| u64::from_le_bytes(*field) > 1 << 20);
        match buffer.len() == 56 && buffer.starts_with(b"PK\x06\x06") && [4, 24, 32].into_iter().any(is_huge) {
            true => Err(unsupported("its directory is too large")),
            false => Ok(()),
        }
    }
}

impl<F: Seek> Seek for BudgetedFile<'_, F> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}
