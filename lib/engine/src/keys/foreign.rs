//! Foreign: the imported object that a foreign segment stands for.
//!
//! Key: as that of the segment. Value: version, postcard.
//! Invariant: the record lives as long as the segment's live or dead record.

use pando_types::foreign::ForeignObject;
use pando_types::{Format, FormatVersion, SegmentId, codec};

use super::{KeyKind, segment};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::ForeignObject.only();

pub fn key(id: SegmentId) -> Vec<u8> {
    segment::slot_key(KeyKind::Foreign, id)
}

pub fn encode(value: &ForeignObject) -> Vec<u8> {
    codec::encode(VERSION, value)
}

pub fn decode(bytes: &[u8]) -> Result<ForeignObject, Corrupt> {
    codec::decode(Format::ForeignObject, bytes)
        .map_err(|error| Corrupt(format!("record of an imported object: {error}")))
}
