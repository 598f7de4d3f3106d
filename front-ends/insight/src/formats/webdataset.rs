//! WebDataset: a tar file in which neighbours with the same name up to its first dot are a sample.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{self, Read, Seek, SeekFrom};

use super::{BudgetedFile, FileDescription, invalid};
use crate::limits::{HEADER_BYTES_MAX, TAR_SAMPLE_BYTES};
use crate::text;

/// An archive with more extensions is no data set.
const EXTENSIONS_MAX: usize = 64;

/// Reads the start and estimates the rest, unless `is_whole`. `None` for another kind of archive.
pub fn describe(file: &mut (impl Read + Seek), size: u64, is_whole: bool) -> io::Result<Option<FileDescription>> {
    file.seek(SeekFrom::Start(0))?;
    let left_bytes = Cell::new(HEADER_BYTES_MAX);
    let mut archive = tar::Archive::new(BudgetedFile { file, left_bytes: &left_bytes });
    let (mut samples, mut key, mut extensions, mut estimate) = (0_u64, Vec::new(), BTreeSet::new(), None);
    for entry in archive.entries_with_seek()? {
        let entry = entry?;
        left_bytes.set(HEADER_BYTES_MAX);
        if entry.raw_file_position().saturating_add(entry.size()) > size {
            return Err(invalid("the file is cut short"));
        }
        let path = entry.path_bytes();
        let name = path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
        let dot = path[name..].iter().position(|byte| *byte == b'.').filter(|at| *at > 0);
        let Some(dot) = dot.filter(|_| entry.header().entry_type().is_file()).map(|at| name + at) else { continue };
        if path[..dot] != key {
            if !is_whole && samples > 0 && entry.raw_header_position() >= TAR_SAMPLE_BYTES {
                estimate = Some((size as f64 * samples as f64 / entry.raw_header_position() as f64).round() as u64);
                break;
            }
            (samples, key) = (samples + 1, path[..dot].to_vec());
        }
        extensions.insert(text::shorten(&text::of_name(&path[dot + 1..]), 255));
        if extensions.len() > EXTENSIONS_MAX {
            return Ok(None);
        }
    }
    Ok((samples > 0).then(|| FileDescription {
        samples: estimate.is_none().then_some(samples),
        estimated_samples: Some(estimate.unwrap_or(samples)),
        columns: Some(extensions.into_iter().collect()),
        ..Default::default()
    }))
}
