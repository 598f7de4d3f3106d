//! safetensors: 8 bytes with the length of a JSON header, which lists the tensors.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};

use serde::Deserialize;

use super::{FileDescription, invalid, read_at};
use crate::limits::HEADER_BYTES_MAX;

#[derive(Deserialize)]
struct TensorHeader {
    dtype: String,
    shape: Vec<u64>,
    data_offsets: (u64, u64),
}

/// Fails also if the file is shorter than its header says.
pub fn describe(file: &mut (impl Read + Seek), size: u64) -> io::Result<FileDescription> {
    let length = u64::from_le_bytes(read_at(file, 0, 8)?.try_into().expect("8 bytes were read"));
    if length > HEADER_BYTES_MAX {
        return Err(invalid("its header is too large"));
    }
    let header: BTreeMap<String, serde_json::Value> = serde_json::from_slice(&read_at(file, 8, length)?)?;
    let mut description = FileDescription::of_no_tensors();
    for (name, value) in header {
        if name == "__metadata__" {
            description.metadata = Some(value);
            continue;
        }
        let tensor: TensorHeader = serde_json::from_value(value)?;
        if tensor.data_offsets.1 > size.saturating_sub(8 + length) {
            return Err(invalid("the file is cut short"));
        }
        description.add_tensor(&tensor.dtype, tensor.shape)?;
    }
    Ok(description)
}
