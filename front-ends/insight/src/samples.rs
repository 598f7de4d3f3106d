//! The start of a text file, or the first samples of a dataset's file, as text.
//!
//! Only a worker calls this, since a damaged file can exhaust a parser. Invariants: the bytes that
//! are read, and the text, have limits. Bytes that are no text are only counted.

mod arrow;

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};

use bytes::Bytes;
use parking_lot::Mutex;
use parquet::errors::ParquetError;
use parquet::file::reader::{ChunkReader, FileReader, Length, SerializedFileReader};
use parquet::record::Field;

use crate::formats::{FileFormat, invalid, read_at};
use crate::limits::{PEEK_BYTES_MAX, PEEK_READ_BYTES_MAX, PEEK_SAMPLES};
use crate::text;

/// One value of a sample.
const VALUE_BYTES_MAX: usize = 300;
/// The files of the first samples of a tar file.
const MEMBERS_MAX: usize = 12;
/// The header of a page of Parquet, with its statistics.
const PAGE_HEADER_BYTES_MAX: u64 = 1 << 20;

/// `name` tells JSON Lines from other JSON.
pub fn peek(mut file: impl Read + Seek + Send + 'static, size: u64, name: &[u8]) -> io::Result<String> {
    let start = read_at(&mut file, 0, size.min(PEEK_BYTES_MAX as u64))?;
    file.rewind()?;
    let lines = match FileFormat::of_start(&start) {
        Some(FileFormat::Parquet) => parquet_rows(file, size).map_err(invalid)?,
        Some(FileFormat::Arrow) => arrow::rows(&mut file, size)?,
        Some(FileFormat::WebDataset) => tar_members(file)?,
        Some(FileFormat::JsonLines) if FileFormat::of_name(name) == Some(FileFormat::JsonLines) => {
            let lines = BufReader::new(file.take(PEEK_READ_BYTES_MAX)).split(b'\n').take(PEEK_SAMPLES);
            let line = |line: Vec<u8>| text::shorten(&text::of_bytes(&line), PEEK_BYTES_MAX / PEEK_SAMPLES - 8);
            lines.map(|read| read.map(line)).collect::<io::Result<_>>()?
        }
        _ => {
            let words = as_text(&start).ok_or_else(|| invalid("it is neither text nor a dataset of a known format"))?;
            let rest = size - words.len() as u64;
            return Ok(if rest == 0 { words.into() } else { format!("{words}\n[{rest} more bytes]") });
        }
    };
    Ok(text::shorten(&lines.join("\n"), PEEK_BYTES_MAX))
}

/// The last character may be cut.
fn as_text(bytes: &[u8]) -> Option<&str> {
    let words = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    (bytes.len() - words.len() < char::MAX.len_utf8() && !words.contains('\0')).then_some(words)
}

fn value_of(start: &[u8], size: u64) -> String {
    as_text(start).map_or(format!("<{size} bytes>"), |words| text::shorten(words, VALUE_BYTES_MAX))
}

fn tar_members(file: impl Read + Seek) -> io::Result<Vec<String>> {
    let mut lines = Vec::new();
    for entry in tar::Archive::new(file).entries_with_seek()?.take(MEMBERS_MAX) {
        let mut entry = entry?;
        let mut start = Vec::new();
        (&mut entry).take(VALUE_BYTES_MAX as u64 + 8).read_to_end(&mut start)?;
        lines.push(format!("{}: {}", text::of_bytes(&entry.path_bytes()), value_of(&start, entry.size())));
    }
    Ok(lines)
}

fn parquet_rows(file: impl Read + Seek + Send + 'static, size: u64) -> Result<Vec<String>, ParquetError> {
    let reader = SerializedFileReader::new(ParquetFile { size, file: Mutex::new((file, PEEK_READ_BYTES_MAX)) })?;
    let rows = reader.get_row_iter(None)?.with_batch_size(PEEK_SAMPLES).take(PEEK_SAMPLES);
    rows.map(|row| Ok(show(&Field::Group(row?)))).collect()
}

fn show(field: &Field) -> String {
    match field {
        Field::Bytes(bytes) => value_of(bytes.data(), bytes.len() as u64),
        Field::Group(row) => {
            let fields = row.get_column_iter().map(|(name, field)| format!("{name}: {}", show(field)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
        other => text::shorten(&other.to_string(), VALUE_BYTES_MAX),
    }
}

struct ParquetFile<F> {
    size: u64,
    /// With the bytes that may still be read.
    file: Mutex<(F, u64)>,
}

impl<F> Length for ParquetFile<F> {
    fn len(&self) -> u64 {
        self.size
    }
}

impl<F: Read + Seek + Send> ChunkReader for ParquetFile<F> {
    type T = io::Cursor<Vec<u8>>;

    fn get_read(&self, start: u64) -> Result<Self::T, ParquetError> {
        let file = &mut self.file.lock().0;
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(start))?;
        file.take(PAGE_HEADER_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(io::Cursor::new(bytes))
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes, ParquetError> {
        let (file, left) = &mut *self.file.lock();
        *left = left.checked_sub(length as u64).ok_or_else(|| invalid("its first pages are too large"))?;
        Ok(read_at(file, start, length as u64)?.into())
    }
}
