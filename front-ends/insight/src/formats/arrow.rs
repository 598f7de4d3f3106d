//! Arrow: a schema and batches of rows, as a file with a footer, or as a stream like those of
//! Hugging Face's datasets. Only each batch knows the number of its rows.

use std::io::{self, Read, Seek};

use polars_arrow_format::ipc::planus::{self, ReadAsRoot};
use polars_arrow_format::ipc::{FooterRef, MessageHeaderRef, MessageRef, SchemaRef};

use super::{FileDescription, cut_short, estimate, invalid, read_at};
use crate::limits::{HEADER_BYTES_MAX, SAMPLED_BATCHES};
use crate::text;

const FILE_MAGIC: &[u8] = b"ARROW1";
/// Stands before the length of a message.
const CONTINUATION: [u8; 4] = [0xff; 4];
/// Every message is padded to a multiple of this.
const ALIGNMENT: u64 = 8;
/// No more columns would fit into a note.
const COLUMNS_MAX: usize = 1000;

/// What is needed of a message.
#[derive(Default)]
struct ArrowMessage {
    columns: Option<Vec<String>>,
    rows: u64,
    /// Where the next one begins.
    end: u64,
}

/// Reads the first batches and estimates the rest, unless `is_whole`. `None` for a file that only
/// begins like a stream.
pub fn describe(file: &mut (impl Read + Seek), size: u64, is_whole: bool) -> io::Result<Option<FileDescription>> {
    let batches_max = if is_whole { usize::MAX } else { SAMPLED_BATCHES };
    if read_at(file, 0, size.min(6))? == FILE_MAGIC {
        return describe_file(file, size, batches_max).map(Some);
    }
    let Ok(Some(ArrowMessage { columns: Some(columns), mut end, .. })) = message(file, 0, size) else {
        return Ok(None);
    };
    if !size.is_multiple_of(ALIGNMENT) {
        return Err(cut_short());
    }
    let mut rows = 0_u64;
    for _ in 0..batches_max {
        let Some(next) = message(file, end, size)? else { return Ok(Some(table(columns, Some(rows), rows))) };
        rows = rows.saturating_add(next.rows);
        end = next.end;
    }
    Ok(Some(table(columns, None, estimate(rows, end, size))))
}

fn table(columns: Vec<String>, rows: Option<u64>, estimated: u64) -> FileDescription {
    FileDescription { columns: Some(columns), rows, estimated_samples: Some(estimated), ..Default::default() }
}

fn describe_file(file: &mut (impl Read + Seek), size: u64, batches_max: usize) -> io::Result<FileDescription> {
    let tail = read_at(file, size.saturating_sub(10), 10)?;
    if &tail[4..] != FILE_MAGIC {
        return Err(cut_short());
    }
    let length = u64::from(u32::from_le_bytes([tail[0], tail[1], tail[2], tail[3]]));
    let start = (size - 10).checked_sub(length).filter(|_| length <= HEADER_BYTES_MAX);
    let bytes = read_at(file, start.ok_or_else(|| invalid("its footer is too large"))?, length)?;
    let footer = FooterRef::read_as_root(&bytes).map_err(invalid)?;
    let schema = footer.schema().map_err(invalid)?.ok_or_else(|| invalid("it has no schema"))?;
    let blocks = footer.record_batches().map_err(invalid)?;
    let offsets: Vec<u64> = blocks.iter().flat_map(|blocks| blocks.iter()).map(|block| block.offset() as u64).collect();
    let mut rows = 0_u64;
    for offset in offsets.iter().take(batches_max) {
        rows = rows.saturating_add(message(file, *offset, size)?.ok_or_else(cut_short)?.rows);
    }
    let all = estimate(rows, offsets.len().min(batches_max) as u64, offsets.len() as u64);
    Ok(table(columns(schema).map_err(invalid)?, (offsets.len() <= batches_max).then_some(rows), all))
}

/// `None` at the end of the stream.
fn message(file: &mut (impl Read + Seek), offset: u64, size: u64) -> io::Result<Option<ArrowMessage>> {
    if offset >= size {
        return Ok(None);
    }
    let prefix = read_at(file, offset, 8)?;
    let length = u64::from(u32::from_le_bytes([prefix[4], prefix[5], prefix[6], prefix[7]]));
    if prefix[..4] != CONTINUATION || length > HEADER_BYTES_MAX {
        return Err(invalid("a batch has no valid header"));
    }
    if length == 0 {
        return Ok(None);
    }
    let found = parse(&read_at(file, offset + 8, length)?, offset + 8 + length).map_err(invalid)?;
    if found.end > size { Err(cut_short()) } else { Ok(Some(found)) }
}

fn parse(bytes: &[u8], body_offset: u64) -> planus::Result<ArrowMessage> {
    let message = MessageRef::read_as_root(bytes)?;
    let mut found =
        ArrowMessage { end: body_offset.saturating_add(message.body_length()? as u64), ..Default::default() };
    match message.header()? {
        Some(MessageHeaderRef::Schema(schema)) => found.columns = Some(columns(schema)?),
        Some(MessageHeaderRef::RecordBatch(batch)) => found.rows = batch.length()?.max(0) as u64,
        _ => {}
    }
    Ok(found)
}

fn columns(schema: SchemaRef<'_>) -> planus::Result<Vec<String>> {
    let fields = schema.fields()?;
    let fields = fields.iter().flat_map(|fields| fields.iter()).take(COLUMNS_MAX);
    fields.map(|field| Ok(text::shorten(field?.name()?.unwrap_or_default(), 255))).collect()
}
