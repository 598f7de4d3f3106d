//! Logged: the object of a segment that came through the log and is not in the store yet.
//!
//! Key: as that of the segment. Value: version, the object without its seal.
//! Invariant: the record exists only while its segment is live.

use pando_types::{Format, FormatVersion, SegmentId};

use super::layout::Fields;
use super::{KeyKind, segment};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::LoggedSegment.only();

pub fn key(id: SegmentId) -> Vec<u8> {
    segment::slot_key(KeyKind::Logged, id)
}

pub fn encode(object: &[u8]) -> Vec<u8> {
    [&[VERSION.number][..], object].concat()
}

pub fn decode(bytes: &[u8]) -> Result<&[u8], Corrupt> {
    Ok(Fields::value(Format::LoggedSegment, bytes)?.rest())
}
