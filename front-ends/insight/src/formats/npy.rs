//! NumPy's npy: a line of Python with the type and the shape of one array.

use std::io::{self, Read, Seek};

use serde_json::json;

use super::{FileDescription, cut_short, invalid, read_at, unsupported};
use crate::limits::HEADER_BYTES_MAX;

/// Fails also if the file is shorter than its header says.
pub fn describe(file: &mut (impl Read + Seek), size: u64) -> io::Result<FileDescription> {
    let start = read_at(file, 0, 12)?;
    let (offset, length) = match start[6] {
        1 => (10, u64::from(u16::from_le_bytes([start[8], start[9]]))),
        2 | 3 => (12, u64::from(u32::from_le_bytes([start[8], start[9], start[10], start[11]]))),
        _ => return Err(unsupported("its version is not known")),
    };
    if length > HEADER_BYTES_MAX {
        return Err(invalid("its header is too large"));
    }
    let header = String::from_utf8_lossy(&read_at(file, offset, length)?).into_owned();
    let shape = shape(&header).ok_or_else(|| invalid("its header has no shape"))?;
    let kind = plain_type(&header);
    if let Some(item_bytes) = kind.and_then(item_bytes) {
        let bytes = shape.iter().copied().try_fold(item_bytes, u64::checked_mul);
        if bytes.is_none_or(|bytes| bytes > size.saturating_sub(offset + length)) {
            return Err(cut_short());
        }
    }
    let metadata = json!({ "dtype": kind, "shape": shape });
    Ok(FileDescription { rows: shape.first().copied(), metadata: Some(metadata), ..Default::default() })
}

/// The keys are sorted, so the last match is not the name of a field.
fn shape(header: &str) -> Option<Vec<u64>> {
    let lengths = header.rsplit_once("'shape':")?.1.trim_start().strip_prefix('(')?.split_once(')')?.0;
    let lengths = lengths.split(',').map(|length| length.trim().trim_end_matches('L'));
    lengths.filter(|length| !length.is_empty()).map(|length| length.parse().ok()).collect()
}

/// A type like `<f4`. `None` for records, whose type is a list.
fn plain_type(header: &str) -> Option<&str> {
    Some(header.split_once("'descr':")?.1.trim_start().strip_prefix('\'')?.split_once('\'')?.0)
}

/// `None` for objects and times.
fn item_bytes(kind: &str) -> Option<u64> {
    let count: u64 = kind.get(2..)?.parse().ok()?;
    match kind.get(1..2)? {
        "O" => None,
        "U" => count.checked_mul(4),
        _ => Some(count),
    }
}
