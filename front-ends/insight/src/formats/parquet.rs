//! Parquet: the footer has the columns and the number of rows.

use std::io::{self, Read, Seek};

use parquet::file::metadata::{ParquetMetaDataReader, RowGroupMetaData};

use super::{FileDescription, invalid, read_at, unsupported};
use crate::limits::HEADER_BYTES_MAX;

/// The bytes for [`describe`].
pub fn footer(file: &mut (impl Read + Seek), size: u64) -> io::Result<Vec<u8>> {
    let tail = read_at(file, size.saturating_sub(8), 8)?;
    let length = u64::from(u32::from_le_bytes([tail[0], tail[1], tail[2], tail[3]]));
    match (size - 8).checked_sub(length) {
        Some(_) if &tail[4..] == b"PAR1" && length > HEADER_BYTES_MAX => Err(unsupported("its footer is too large")),
        Some(_) if &tail[4..] == b"PARE" => Err(unsupported("its footer is encrypted")),
        Some(start) if &tail[4..] == b"PAR1" => read_at(file, start, length),
        _ => Err(invalid("it has no footer")),
    }
}

/// A damaged footer can exhaust the parser's stack or memory, so only a worker calls this.
pub(crate) fn describe(footer: &[u8]) -> io::Result<FileDescription> {
    let schema = ParquetMetaDataReader::decode_schema(footer).map_err(invalid)?;
    let columns = Some(schema.root_schema().get_fields().iter().map(|field| field.name().to_owned()).collect());
    Ok(match ParquetMetaDataReader::decode_metadata(footer) {
        Ok(metadata) => {
            // Some writers leave the file's own number at 0.
            let add = |sum: u64, group: &RowGroupMetaData| sum.checked_add(group.num_rows().try_into().ok()?);
            FileDescription { rows: metadata.row_groups().iter().try_fold(0, add), columns, ..Default::default() }
        }
        // Other readers accept fields of the wrong type, which some writers leave.
        Err(_) => FileDescription { columns, ..super::undescribed(&unsupported("its row groups cannot be parsed")) },
    })
}
