//! The files of `torch.save`, and those of distributed checkpoints. A pickle lists the tensors,
//! whose bytes are not read.

use std::cell::Cell;
use std::io::{self, Read, Seek};

use super::{BudgetedFile, FileDescription, cut_short, invalid, pickle, read_at, tensors, unsupported};
use crate::limits::{CHECKSUM_PART_BYTES, HEADER_BYTES_MAX};

const END_RECORD: &[u8] = b"PK\x05\x06";
const END_RECORD_BYTES: usize = 22;
const ZIP64_LOCATOR: &[u8] = b"PK\x06\x07";
const ZIP64_LOCATOR_BYTES: usize = 20;
const ZIP64_END_RECORD_BYTES: u64 = 56;
/// An old file has the pickles of a magic number, a version and the machine before its own.
const OLD_PICKLES_BEFORE: usize = 3;

/// A zip file with a `data.pkl`. `None` for another zip file.
pub fn describe(file: &mut (impl Read + Seek), size: u64) -> io::Result<Option<FileDescription>> {
    if read_at(file, 0, size.min(4))? != b"PK\x03\x04" {
        return Ok(None);
    }
    last_archive_bytes(file, size)?;
    // One half for the directory, and one for the pickle.
    let left_bytes = Cell::new(2 * HEADER_BYTES_MAX);
    let mut archive = zip::ZipArchive::new(BudgetedFile { file, left_bytes: &left_bytes }).map_err(zip_error)?;
    let is_pickle = |name: &[u8]| name.splitn(2, |byte| *byte == b'/').nth(1) == Some(b"data.pkl");
    let Some(at) = archive.file_names_raw().position(is_pickle) else {
        return Ok(None);
    };
    let (is_stored, has_crc) = {
        let member = archive.by_index_raw(at).map_err(zip_error)?;
        (member.compression() == zip::CompressionMethod::Stored, member.crc32() != 0)
    };
    if !is_stored {
        return Err(unsupported("its pickle is compressed"));
    }
    // PyTorch can be told to write no checksums.
    let member = if has_crc { archive.by_index(at) } else { archive.by_index_raw(at) }.map_err(zip_error)?;
    if member.size() > HEADER_BYTES_MAX {
        return Err(unsupported("its pickle is too large"));
    }
    let mut bytes = Vec::new();
    member.take(HEADER_BYTES_MAX).read_to_end(&mut bytes)?;
    pickle::describe(&bytes).map(Some)
}

fn zip_error(error: zip::result::ZipError) -> io::Error {
    match error {
        zip::result::ZipError::Io(error) => error,
        other => invalid(other),
    }
}

/// Whether the first member of a zip file is PyTorch's pickle.
pub(super) fn begins_with_pickle(start: &[u8]) -> bool {
    let length = start.get(26..28).map_or(0, |field| usize::from(u16::from_le_bytes([field[0], field[1]])));
    start.get(30..30 + length).is_some_and(|name| name.ends_with(b"/data.pkl"))
}

/// The length of the zip archive with which a file ends. A part of a distributed checkpoint has one
/// archive for each tensor.
pub(super) fn last_archive_bytes(file: &mut (impl Read + Seek), size: u64) -> io::Result<u64> {
    let length = size.min(CHECKSUM_PART_BYTES);
    let tail = read_at(file, size - length, length)?;
    let at = tail.windows(END_RECORD_BYTES).rposition(|record| record.starts_with(END_RECORD)).ok_or_else(cut_short)?;
    let number = |bytes: &[u8]| bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
    if tail.len() - at != END_RECORD_BYTES + number(&tail[at + 20..at + 22]) as usize {
        return Err(cut_short());
    }
    let before = match at.checked_sub(ZIP64_LOCATOR_BYTES).map(|start| &tail[start..at]) {
        Some(locator) if locator.starts_with(ZIP64_LOCATOR) => {
            number(&locator[8..16]).saturating_add(ZIP64_END_RECORD_BYTES + ZIP64_LOCATOR_BYTES as u64)
        }
        _ => number(&tail[at + 12..at + 16]) + number(&tail[at + 16..at + 20]),
    };
    Ok(before.saturating_add((tail.len() - at) as u64))
}

/// A file of PyTorch before 1.6: some pickles, and then the bytes of the storages.
pub fn describe_old(file: &mut (impl Read + Seek), size: u64) -> io::Result<FileDescription> {
    let mut length = size.min(CHECKSUM_PART_BYTES);
    loop {
        let bytes = read_at(file, 0, length)?;
        let mut rest = bytes.as_slice();
        let skipped = (0..OLD_PICKLES_BEFORE).try_for_each(|_| pickle::read(&mut rest).map(drop));
        match skipped.and_then(|()| pickle::read(&mut rest)) {
            Ok(graph) => {
                let (description, stored_bytes) = tensors::count(&graph)?;
                let left_bytes = size - length + rest.len() as u64;
                return if stored_bytes > left_bytes { Err(cut_short()) } else { Ok(description) };
            }
            Err(error) if length == size => return Err(error),
            Err(_) if length >= HEADER_BYTES_MAX => return Err(unsupported("its pickle is too large")),
            Err(_) => length = size.min(4 * length),
        }
    }
}

/// The file `.metadata` of a distributed checkpoint.
pub fn describe_index(file: &mut (impl Read + Seek), size: u64) -> io::Result<FileDescription> {
    if size > HEADER_BYTES_MAX {
        return Err(unsupported("its pickle is too large"));
    }
    pickle::describe(&read_at(file, 0, size)?)
}
