//! WebDataset: a tar file in which neighbours with the same name up to its first dot are a sample.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{self, Read, Seek, SeekFrom};

use super::{BudgetedFile, FileDescription, cut_short, estimate, read_at};
use crate::limits::{HEADER_BYTES_MAX, SAMPLED_BYTES};
use crate::text;

/// An archive with more extensions is no data set.
const EXTENSIONS_MAX: usize = 64;
/// An archive with these is source code, unless its files come in groups as samples do.
const CODE_EXTENSIONS: [&str; 12] = ["py", "c", "cc", "cpp", "cu", "h", "rs", "go", "java", "js", "sh", "so"];
/// An archive consists of such blocks, and its last one has only zeros.
const BLOCK_BYTES: u64 = 512;

/// Reads the start and estimates the rest, unless `is_whole`. `None` for another kind of archive.
pub fn describe(file: &mut (impl Read + Seek), size: u64, is_whole: bool) -> io::Result<Option<FileDescription>> {
    let last_block = read_at(file, size.saturating_sub(BLOCK_BYTES), BLOCK_BYTES)?;
    if !size.is_multiple_of(BLOCK_BYTES) || last_block.iter().any(|byte| *byte != 0) {
        return Err(cut_short());
    }
    file.seek(SeekFrom::Start(0))?;
    let left_bytes = Cell::new(HEADER_BYTES_MAX);
    let mut archive = tar::Archive::new(BudgetedFile { file, left_bytes: &left_bytes });
    let mut samples = 0_u64;
    let mut key = Vec::new();
    let mut extensions = BTreeSet::new();
    let mut estimated = None;
    let mut files = 0_u64;
    for entry in archive.entries_with_seek()? {
        let entry = entry?;
        left_bytes.set(HEADER_BYTES_MAX);
        if entry.raw_file_position().saturating_add(entry.size()) > size {
            return Err(cut_short());
        }
        let path = entry.path_bytes();
        let name = path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
        let dot = path[name..].iter().position(|byte| *byte == b'.').filter(|at| *at > 0);
        let Some(dot) = dot.filter(|_| entry.header().entry_type().is_file()).map(|at| name + at) else { continue };
        if path[..dot] != key {
            if !is_whole && samples > 0 && entry.raw_header_position() >= SAMPLED_BYTES {
                estimated = Some(estimate(samples, entry.raw_header_position(), size));
                break;
            }
            (samples, key) = (samples + 1, path[..dot].to_vec());
        }
        files += 1;
        extensions.insert(text::shorten(&text::of_name(&path[dot + 1..]), 255));
        if extensions.len() > EXTENSIONS_MAX {
            return Ok(None);
        }
    }
    let is_code = files < 2 * samples && CODE_EXTENSIONS.iter().any(|code| extensions.contains(*code));
    Ok((samples > 0 && !is_code).then(|| FileDescription {
        samples: estimated.is_none().then_some(samples),
        estimated_samples: Some(estimated.unwrap_or(samples)),
        columns: Some(extensions.into_iter().collect()),
        ..Default::default()
    }))
}
