//! PyTorch archives: a zip file whose `data.pkl` lists the tensors. Their bytes are not read.

use std::cell::Cell;
use std::io::{self, Read, Seek};

use super::{BudgetedFile, FileDescription, invalid, pickle, read_at};
use crate::limits::HEADER_BYTES_MAX;

/// `None` if it is no such archive: other programs use the same extensions.
pub fn describe(file: &mut (impl Read + Seek), size: u64) -> io::Result<Option<FileDescription>> {
    if read_at(file, 0, size.min(4))? != b"PK\x03\x04" {
        return Ok(None);
    }
    // One half for the directory, and one for the pickle.
    let left_bytes = Cell::new(2 * HEADER_BYTES_MAX);
    let mut archive = zip::ZipArchive::new(BudgetedFile { file, left_bytes: &left_bytes }).map_err(invalid)?;
    let is_pickle = |name: &&str| name.split_once('/').is_some_and(|(_, rest)| rest == "data.pkl");
    let Some(name) = archive.file_names().find(is_pickle).map(str::to_owned) else { return Ok(None) };
    let mut bytes = Vec::new();
    archive.by_name(&name).map_err(invalid)?.take(HEADER_BYTES_MAX).read_to_end(&mut bytes)?;
    pickle::describe(&bytes).map(Some)
}
