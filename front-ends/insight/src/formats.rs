//! Describes files from their headers, without running anything that is in them.
//!
//! Not here: finding and opening files (`reading.rs`). Invariants: the input is untrusted, so each
//! reader has a limit on bytes. A number is right or absent.

pub mod parquet;
pub mod pickle;
pub mod pytorch;
pub mod safetensors;
pub mod webdataset;

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use pando_types::limits::NOTE_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::limits::CHECKSUM_PART_BYTES;
use crate::text;

const ERROR_BYTES_MAX: usize = 200;

/// The note about a file. It is stored as JSON, so keys stay and new ones are optional.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileDescription {
    pub checksum: Option<String>,
    /// Its name had the extension of a known format when it was read.
    pub was_parsed: bool,
    pub format: Option<String>,
    pub tensors: Option<u64>,
    pub parameters: Option<u64>,
    pub types: Option<BTreeMap<String, u64>>,
    pub rows: Option<u64>,
    pub columns: Option<Vec<String>>,
    pub samples: Option<u64>,
    pub estimated_samples: Option<u64>,
    pub metadata: Option<serde_json::Value>,
    pub error: Option<String>,
}

impl FileDescription {
    fn of_no_tensors() -> FileDescription {
        FileDescription { tensors: Some(0), parameters: Some(0), types: Some(BTreeMap::new()), ..Default::default() }
    }

    fn add_tensor(&mut self, kind: &str, shape: impl IntoIterator<Item = u64>) -> io::Result<()> {
        let elements = shape.into_iter().try_fold(1_u64, u64::checked_mul);
        let all = elements.and_then(|elements| elements.checked_add(self.parameters.unwrap_or(0)));
        let (elements, all) = elements.zip(all).ok_or_else(|| invalid("a tensor has an impossible shape"))?;
        *self.types.get_or_insert_default().entry(kind.to_owned()).or_default() += elements;
        (self.tensors, self.parameters) = (Some(self.tensors.unwrap_or(0) + 1), Some(all));
        Ok(())
    }

    /// JSON that fits into a note. The long values are left out whole, as far as needed.
    pub fn to_note(&self) -> String {
        let mut fields: BTreeMap<String, serde_json::Value> =
            serde_json::to_value(self).and_then(serde_json::from_value).unwrap_or_default();
        fields.retain(|_, value| !value.is_null());
        let text = |fields: &BTreeMap<_, _>| serde_json::to_string(fields).unwrap_or_default();
        for long in ["metadata", "columns", "types"] {
            if text(&fields).len() > NOTE_BYTES_MAX {
                fields.remove(long);
            }
        }
        text(&fields)
    }
}

/// The format that a file's extension suggests.
pub(crate) fn by_extension(name: &[u8]) -> Option<&'static str> {
    match text::extension(name).as_str() {
        "safetensors" => Some("safetensors"),
        "pt" | "pth" | "bin" | "ckpt" => Some("pytorch"),
        "parquet" | "parq" | "pq" => Some("parquet"),
        "tar" => Some("webdataset"),
        _ => None,
    }
}

pub(crate) fn damaged(error: &dyn std::fmt::Display) -> FileDescription {
    FileDescription { error: Some(text::shorten(&error.to_string(), ERROR_BYTES_MAX)), ..Default::default() }
}

fn invalid(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}

fn read_at(file: &mut (impl Read + Seek), offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(offset))?;
    file.take(length).read_to_end(&mut bytes)?;
    if bytes.len() as u64 == length { Ok(bytes) } else { Err(invalid("the file is cut short")) }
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
            self.left_bytes.get().checked_sub(count as u64).ok_or_else(|| invalid("its headers are too large"))?;
        self.left_bytes.set(left);
        Ok(count)
    }

    /// The zip parser allocates what the zip64 end record claims: its size, and its entries.
    fn read_exact(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        self.by_ref().take(buffer.len() as u64).read_exact(buffer)?;
        let is_huge = |at: usize| buffer[at..].first_chunk().is_some_and(|field| u64::from_le_bytes(*field) > 1 << 20);
        match buffer.len() == 56 && buffer.starts_with(b"PK\x06\x06") && [4, 24, 32].into_iter().any(is_huge) {
            true => Err(invalid("its directory is too large")),
            false => Ok(()),
        }
    }
}

impl<F: Seek> Seek for BudgetedFile<'_, F> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}
