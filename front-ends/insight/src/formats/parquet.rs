//! Parquet: the footer has the columns and the number of rows.

use std::io::{self, Read, Seek};

use parquet::file::metadata::ParquetMetaDataReader;

use super::{FileDescription, invalid, read_at};
use crate::limits::HEADER_BYTES_MAX;

/// The bytes for [`describe`].
pub fn footer(file: &mut (impl Read + Seek), size: u64) -> io::Result<Vec<u8>> {
    let tail = read_at(file, size.saturating_sub(8), 8)?;
    let length = u64::from(u32::from_le_bytes([tail[0], tail[1], tail[2], tail[3]]));
    match (size - 8).checked_sub(length) {
        Some(_) if &tail[4..] == b"PAR1" && length > HEADER_BYTES_MAX => Err(invalid("its footer is too large")),
        Some(start) if &tail[4..] == b"PAR1" => read_at(file, start, length),
        _ => Err(invalid("it has no plain footer")),
    }
}

/// A damaged footer can exhaust the parser's stack or memory, so only a worker calls this.
pub(crate) fn describe(footer: &[u8]) -> io::Result<FileDescription> {
    let metadata = ParquetMetaDataReader::decode_metadata(footer).map_err(invalid)?;
    let file = metadata.file_metadata();
    let columns = file.schema_descr().root_schema().get_fields().iter().map(|field| field.name().to_owned());
    Ok(FileDescription {
        rows: file.num_rows().try_into().ok(),
        columns: Some(columns.collect()),
        ..Default::default()
    })
}
