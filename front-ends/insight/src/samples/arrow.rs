//! The first rows of an Arrow file. Only texts and numbers are shown, and read.

use std::io::{self, Read, Seek};

use polars_arrow_format::ipc::planus::ReadAsRoot;
use polars_arrow_format::ipc::{FieldRef, MessageHeaderRef, MessageRef, Precision, RecordBatchRef, SchemaRef, TypeRef};

use super::{VALUE_BYTES_MAX, value_of};
use crate::formats::{invalid, read_at};
use crate::limits::{HEADER_BYTES_MAX, PEEK_SAMPLES};

/// Dictionaries may come between the schema and the first batch.
const MESSAGES_MAX: usize = 64;
const COLUMNS_MAX: usize = 32;
/// The fields of a column with all its levels. A damaged schema can have circles.
const FIELDS_MAX: usize = 4096;

pub(super) fn rows(file: &mut (impl Read + Seek), size: u64) -> io::Result<Vec<String>> {
    // A file is a stream between a magic number and a footer.
    let mut offset = if read_at(file, 0, 6)? == b"ARROW1" { 8 } else { 0 };
    let mut first = None;
    for _ in 0..MESSAGES_MAX {
        let length = if offset < size { number(&read_at(file, offset + 4, 4)?) } else { 0 };
        if length == 0 || length > HEADER_BYTES_MAX {
            break;
        }
        let bytes = read_at(file, offset + 8, length)?;
        let message = MessageRef::read_as_root(&bytes).map_err(invalid)?;
        let body = offset + 8 + length;
        let start = MessageRef::read_as_root(first.get_or_insert_with(|| bytes.clone())).map_err(invalid)?;
        if let Some(MessageHeaderRef::RecordBatch(batch)) = message.header().map_err(invalid)?
            && let Some(MessageHeaderRef::Schema(schema)) = start.header().map_err(invalid)?
        {
            return batch_rows(file, schema, batch, body);
        }
        offset = body.saturating_add(message.body_length().map_err(invalid)? as u64);
    }
    Ok(Vec::new())
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

fn batch_rows(
    file: &mut (impl Read + Seek),
    schema: SchemaRef<'_>,
    batch: RecordBatchRef<'_>,
    body: u64,
) -> io::Result<Vec<String>> {
    if batch.compression().map_err(invalid)?.is_some() {
        return Err(invalid("its batches are compressed"));
    }
    let listed = batch.buffers().map_err(invalid)?;
    let place = |offset: i64, length: i64| (body.saturating_add(offset as u64), length as u64);
    let buffers: Vec<_> =
        listed.iter().flat_map(|all| all.iter()).map(|one| place(one.offset(), one.length())).collect();
    let count = batch.length().map_err(invalid)?.clamp(0, PEEK_SAMPLES as i64);
    let mut rows = vec![Vec::new(); count as usize];
    let mut next = Some(0);
    for field in schema.fields().map_err(invalid)?.iter().flat_map(|all| all.iter()).take(COLUMNS_MAX) {
        let field = field.map_err(invalid)?;
        let own = next.and_then(|next| buffers.get(next..)).unwrap_or_default();
        for (row, cells) in (0..).zip(&mut rows) {
            let cell = cell(file, field, own, row).unwrap_or_else(|| "<not shown>".into());
            cells.push(format!("{}: {cell}", field.name().map_err(invalid)?.unwrap_or_default()));
        }
        next = next.zip(buffer_count(field)).map(|(next, count)| next + count);
    }
    Ok(rows.into_iter().map(|cells| format!("{{{}}}", cells.join(", "))).collect())
}

/// `None` for a type whose buffers cannot be counted from the schema.
fn buffer_count(column: FieldRef<'_>) -> Option<usize> {
    let mut count = 0;
    let mut waiting = vec![column];
    for _ in 0..FIELDS_MAX {
        let Some(field) = waiting.pop() else { return Some(count) };
        if field.dictionary().ok()?.is_some() {
            count += 2;
            continue;
        }
        count += match field.type_().ok()?? {
            TypeRef::Null(_) | TypeRef::RunEndEncoded(_) => 0,
            TypeRef::Struct(_) | TypeRef::FixedSizeList(_) => 1,
            TypeRef::Utf8(_) | TypeRef::LargeUtf8(_) | TypeRef::Binary(_) | TypeRef::LargeBinary(_) => 3,
            TypeRef::ListView(_) | TypeRef::LargeListView(_) => 3,
            TypeRef::Union(_) | TypeRef::BinaryView(_) | TypeRef::Utf8View(_) => return None,
            _ => 2,
        };
        waiting.extend(field.children().ok()?.iter().flat_map(|all| all.iter()).take(FIELDS_MAX).flatten());
    }
    None
}

/// The first buffer of a column says which values are not null.
fn cell(file: &mut (impl Read + Seek), field: FieldRef<'_>, buffers: &[(u64, u64)], row: u64) -> Option<String> {
    let mut read =
        |buffer: usize, at: u64, length: u64| read_at(file, buffers.get(buffer)?.0.checked_add(at)?, length).ok();
    let kind = field.type_().ok()??;
    if matches!(kind, TypeRef::Null(_)) || (buffers.first()?.1 > 0 && read(0, 0, 1)?[0] >> row & 1 == 0) {
        return Some("null".into());
    }
    Some(match kind {
        _ if field.dictionary().ok()?.is_some() => return None,
        TypeRef::Bool(_) => (read(1, 0, 1)?[0] >> row & 1 == 1).to_string(),
        TypeRef::Int(int) => {
            let bits = u64::try_from(int.bit_width().ok()?).ok().filter(|bits| (8..=64).contains(bits))?;
            let value = number(&read(1, row * bits / 8, bits / 8)?);
            let signed = (value << (64 - bits)) as i64 >> (64 - bits);
            if int.is_signed().ok()? { signed.to_string() } else { value.to_string() }
        }
        TypeRef::FloatingPoint(real) => match real.precision().ok()? {
            Precision::Single => f32::from_bits(number(&read(1, row * 4, 4)?) as u32).to_string(),
            Precision::Double => f64::from_bits(number(&read(1, row * 8, 8)?)).to_string(),
            Precision::Half => return None,
        },
        TypeRef::Utf8(_) | TypeRef::LargeUtf8(_) | TypeRef::Binary(_) | TypeRef::LargeBinary(_) => {
            let width = if matches!(kind, TypeRef::Utf8(_) | TypeRef::Binary(_)) { 4 } else { 8 };
            let start = number(&read(1, row * width, width)?);
            let length = number(&read(1, (row + 1) * width, width)?).checked_sub(start)?;
            value_of(&read(2, start, length.min(VALUE_BYTES_MAX as u64 + 8))?, length)
        }
        _ => return None,
    })
}
