//! Counter: the next inode sequence of a slot.
//!
//! Key: slot, id 0. Value: version, next u64. Invariant: above every sequence that was ever given
//! out.

use pando_types::{Format, FormatVersion, InodeId, SlotId};

use super::layout::Fields;
use super::{KeyKind, prefix};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Counter.only();

/// The first sequence of a slot. 0 is never used, and 1 in slot 0 is the root.
pub fn first(slot: SlotId) -> u64 {
    if slot == InodeId::ROOT.slot() { InodeId::ROOT.sequence() + 1 } else { 1 }
}

pub fn key(slot: SlotId) -> Vec<u8> {
    prefix(slot.0, KeyKind::Counter, 0, 0)
}

pub fn encode(next: u64) -> Vec<u8> {
    let mut value = vec![VERSION.number];
    value.extend_from_slice(&next.to_le_bytes());
    value
}

pub fn decode(bytes: &[u8]) -> Result<u64, Corrupt> {
    let mut fields = Fields::value(Format::Counter, bytes)?;
    let next = fields.u64()?;
    fields.end()?;
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden() {
        assert_eq!(key(SlotId(2)), [0, 0, 0, 2, 0x10, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(encode(3), [1, 3, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!((first(SlotId(0)), first(SlotId(1))), (2, 1));
    }

    proptest! {
        #[test]
        fn round_trip(next: u64) {
            prop_assert_eq!(decode(&encode(next)).unwrap(), next);
        }
    }
}
