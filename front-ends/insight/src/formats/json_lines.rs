//! JSON Lines: one object in each line.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};

use serde::de::IgnoredAny;

use super::identify::without_byte_order_mark;
use super::{FileDescription, cut_short, estimate, invalid, read_at, unsupported};
use crate::limits::{CHECKSUM_PART_BYTES, HEADER_BYTES_MAX, SAMPLED_BYTES};

/// No more keys would fit into a note.
const KEYS_MAX: usize = 1000;

/// Reads the start and estimates the rest, unless `is_whole`. `None` for other JSON; one line
/// counts only if the file `is_named` as this format.
pub fn describe(
    file: &mut (impl Read + Seek),
    size: u64,
    is_named: bool,
    is_whole: bool,
) -> io::Result<Option<FileDescription>> {
    file.seek(SeekFrom::Start(0))?;
    let mut lines = BufReader::new(&mut *file);
    let mut line = Vec::new();
    let mut columns = BTreeSet::new();
    let mut rows = 0;
    let mut position = 0;
    let mut number = 0;
    while position < size && (is_whole || position < SAMPLED_BYTES || rows < 2) {
        line.clear();
        let length = lines.by_ref().take(HEADER_BYTES_MAX).read_until(b'\n', &mut line)? as u64;
        position += length;
        number += 1;
        if length > 0 && line.trim_ascii().is_empty() {
            continue;
        }
        match keys(without_byte_order_mark(&line)) {
            Some(keys) => columns.extend(keys.into_keys().take(KEYS_MAX.saturating_sub(columns.len()))),
            None if rows == 0 || (rows == 1 && !is_named) => return Ok(None),
            None if length == HEADER_BYTES_MAX => return Err(unsupported("a line is too long")),
            None if !line.ends_with(b"\n") => return Err(cut_short()),
            None => return Err(invalid(format!("line {number} is no JSON object"))),
        }
        rows += 1;
    }
    if position < size && ends_within_a_line(file, size)? {
        return Err(cut_short());
    }
    Ok((rows > 1 || is_named).then(|| FileDescription {
        rows: (position >= size).then_some(rows),
        estimated_samples: Some(estimate(rows, position, size)),
        columns: Some(columns.into_iter().collect()),
        ..Default::default()
    }))
}

/// Python writes and reads `NaN` and `Infinity`, which JSON does not have.
fn keys(line: &[u8]) -> Option<BTreeMap<String, IgnoredAny>> {
    let as_python = || String::from_utf8_lossy(line).replace("NaN", "0").replace("Infinity", "0");
    serde_json::from_slice(line).or_else(|_| serde_json::from_str(&as_python())).ok()
}

fn ends_within_a_line(file: &mut (impl Read + Seek), size: u64) -> io::Result<bool> {
    let length = size.min(CHECKSUM_PART_BYTES);
    let tail = read_at(file, size - length, length)?;
    let tail = tail.trim_ascii_end();
    Ok(match tail.iter().rposition(|byte| *byte == b'\n') {
        Some(at) => keys(&tail[at..]).is_none(),
        None => tail.last().is_some_and(|last| *last != b'}'),
    })
}
