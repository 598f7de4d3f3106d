//! safetensors: 8 bytes with the length of a JSON header, which lists the tensors.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};

use serde::Deserialize;
use serde::de::{Deserializer as _, MapAccess, Visitor};

use super::{FileDescription, cut_short, read_at, unsupported};
use crate::limits::HEADER_BYTES_MAX;

#[derive(Deserialize)]
struct TensorHeader {
    dtype: String,
    shape: Vec<u64>,
    data_offsets: (u64, u64),
}

/// Takes only the shapes that the format allows: other JSON can need 100 times its size.
#[derive(Default)]
struct WholeHeader {
    metadata: Option<BTreeMap<String, String>>,
    tensors: BTreeMap<String, TensorHeader>,
}

impl<'de> Visitor<'de> for WholeHeader {
    type Value = WholeHeader;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a map of tensors")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<WholeHeader, A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            match name.as_str() {
                "__metadata__" => self.metadata = map.next_value()?,
                _ => drop(self.tensors.insert(name, map.next_value()?)),
            }
        }
        Ok(self)
    }
}

/// Fails also if the file is shorter than its header says.
pub fn describe(file: &mut (impl Read + Seek), size: u64) -> io::Result<FileDescription> {
    let length = u64::from_le_bytes(read_at(file, 0, 8)?.try_into().expect("8 bytes were read"));
    if length > size.saturating_sub(8) {
        return Err(cut_short());
    }
    if length > HEADER_BYTES_MAX {
        return Err(unsupported("its header is too large"));
    }
    let bytes = read_at(file, 8, length)?;
    let mut parser = serde_json::Deserializer::from_slice(&bytes);
    let header = parser.deserialize_map(WholeHeader::default())?;
    parser.end()?;
    let mut description = FileDescription::of_no_tensors();
    description.metadata = header.metadata.map(serde_json::to_value).transpose()?;
    for tensor in header.tensors.into_values() {
        if tensor.data_offsets.1 > size.saturating_sub(8 + length) {
            return Err(cut_short());
        }
        description.add_tensor(&tensor.dtype, tensor.shape)?;
    }
    Ok(description)
}
