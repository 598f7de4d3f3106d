//! Segment accounting: live bytes of each segment, and segments that are dead.
//!
//! Live: key (slot, session, sequence u64); value version, length, live, birth u64. Version 2
//! means that the segment is lost. Dead: the same key under its own kind; value version, length
//! u64, and in version 2 died u64.
//! Invariants: live = sum of the extents in it, never 0; a segment is live or dead, not both.

use pando_types::{FeatureLevel, Format, FormatVersion, Generation, SegmentId, SessionId};

use super::layout::Fields;
use super::{KeyKind, prefix, split};
use crate::error::Corrupt;

const DEAD_SEGMENT_VERSION: &FormatVersion = Format::DeadSegment.at(FeatureLevel::FIRST);
const HELD_SEGMENT_VERSION: &FormatVersion = Format::DeadSegment.at(FeatureLevel::BACKUPS);
const LIVE_SEGMENT_VERSION: &FormatVersion = Format::LiveSegment.at(FeatureLevel::FIRST);
const LOST_SEGMENT_VERSION: &FormatVersion = Format::LiveSegment.at(FeatureLevel::DAMAGE);

/// The live record's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    /// Bytes of data in the object.
    pub length: u64,
    /// Bytes that extents refer to.
    pub live: u64,
    /// Generation of its commit, or of its last write before [`FeatureLevel::BACKUPS`].
    pub birth: Generation,
    /// Its writer has lost it before the upload.
    pub is_lost: bool,
}

/// The live record's key.
pub fn key(id: SegmentId) -> Vec<u8> {
    slot_key(KeyKind::Segment, id)
}

pub(super) fn slot_key(kind: KeyKind, id: SegmentId) -> Vec<u8> {
    let mut key = prefix(id.slot().0, kind, id.session.0, 8);
    key.extend_from_slice(&id.sequence.to_be_bytes());
    key
}

/// The dead record's key.
pub fn dead_key(id: SegmentId) -> Vec<u8> {
    slot_key(KeyKind::DeadSegment, id)
}

/// The dead record's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadSegment {
    pub length: u64,
    /// The generation of its death, if it was alive at the end of an earlier one. The restore
    /// points of those generations need it.
    pub died: Option<Generation>,
}

impl DeadSegment {
    /// Whether a restore point may need it, if the oldest one has the generation `released`.
    pub fn is_held(&self, released: Generation) -> bool {
        self.died > Some(released)
    }

    pub fn encode(&self) -> Vec<u8> {
        let version = if self.died.is_some() { HELD_SEGMENT_VERSION } else { DEAD_SEGMENT_VERSION };
        let mut value = vec![version.number];
        value.extend_from_slice(&self.length.to_le_bytes());
        if let Some(died) = self.died {
            value.extend_from_slice(&died.0.to_le_bytes());
        }
        value
    }

    pub fn decode(bytes: &[u8]) -> Result<DeadSegment, Corrupt> {
        let mut fields = Fields::value(Format::DeadSegment, bytes)?;
        let length = fields.u64()?;
        let died = if bytes[0] == HELD_SEGMENT_VERSION.number { Some(Generation(fields.u64()?)) } else { None };
        fields.end()?;
        Ok(DeadSegment { length, died })
    }
}

/// Segment of a live or dead record's key.
pub fn parse(key: &[u8]) -> Result<SegmentId, Corrupt> {
    let (slot, _, session, rest) = split(key)?;
    let mut fields = Fields::key("segment key", rest);
    let id = SegmentId { session: SessionId(session), sequence: fields.key_u64()? };
    fields.end()?;
    if id.slot().0 == slot { Ok(id) } else { Err(Corrupt(format!("segment {id} is stored in the wrong slot"))) }
}

impl Segment {
    pub fn encode(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(25);
        let version = if self.is_lost { LOST_SEGMENT_VERSION } else { LIVE_SEGMENT_VERSION };
        value.push(version.number);
        for field in [self.length, self.live, self.birth.0] {
            value.extend_from_slice(&field.to_le_bytes());
        }
        value
    }

    pub fn decode(bytes: &[u8]) -> Result<Segment, Corrupt> {
        let mut fields = Fields::value(Format::LiveSegment, bytes)?;
        let is_lost = bytes[0] == LOST_SEGMENT_VERSION.number;
        let segment = Segment { length: fields.u64()?, live: fields.u64()?, birth: Generation(fields.u64()?), is_lost };
        fields.end()?;
        Ok(segment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::SlotId;
    use proptest::prelude::*;

    #[test]
    fn golden() {
        let id = SegmentId::new(SessionId(2), SlotId(1), 3);
        let rest = [0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0x10, 0, 0, 0, 0, 3];
        let head = |kind| [0, 0, 0, 1, kind];
        assert_eq!(key(id), [&head(0x26)[..], &rest].concat());
        assert_eq!(dead_key(id), [&head(0x27)[..], &rest].concat());
        let segment = Segment { length: 4, live: 5, birth: Generation(6), is_lost: false };
        assert_eq!(segment.encode(), [1, 4, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(DeadSegment { length: 9, died: None }.encode(), [1, 9, 0, 0, 0, 0, 0, 0, 0]);
    }

    proptest! {
        #[test]
        fn round_trip(session: u64, sequence: u64, numbers: [u64; 3], is_lost: bool) {
            let id = SegmentId { session: SessionId(session), sequence };
            prop_assert_eq!(parse(&dead_key(id)).unwrap(), id);
            let dead = DeadSegment { length: numbers[0], died: Some(Generation(numbers[1])) };
            prop_assert_eq!(DeadSegment::decode(&dead.encode()).unwrap(), dead);
            let segment = Segment { length: numbers[0], live: numbers[1], birth: Generation(numbers[2]), is_lost };
            prop_assert_eq!(Segment::decode(&segment.encode()).unwrap(), segment);
        }

        #[test]
        fn any_bytes_decode_or_are_corrupt(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _ = (parse(&bytes), Segment::decode(&bytes), DeadSegment::decode(&bytes));
        }
    }
}
