//! Usage: the inodes and allocated bytes of a slot. A second record counts those that only
//! snapshots hold.
//!
//! Key: slot, id 0. Value: version, inodes, bytes u64. A missing record means zero.
//! Invariants: the first record equals the sums over the slot's inodes. The second equals the
//! removed inodes and lost bytes in the slot's history.

use pando_types::{Format, FormatVersion, SlotId};

use super::layout::Fields;
use super::{KeyKind, prefix};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Usage.only();

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SlotUsage {
    /// Inodes, orphans included.
    pub inodes: u64,
    /// Bytes of extents and inline data.
    pub bytes: u64,
}

pub fn key(slot: SlotId) -> Vec<u8> {
    prefix(slot.0, KeyKind::Usage, 0, 0)
}

/// The key of the snapshot-only usage.
pub fn snapshot_usage_key(slot: SlotId) -> Vec<u8> {
    prefix(slot.0, KeyKind::SnapshotUsage, 0, 0)
}

impl SlotUsage {
    pub fn encode(&self) -> Vec<u8> {
        let mut value = vec![VERSION.number];
        value.extend_from_slice(&self.inodes.to_le_bytes());
        value.extend_from_slice(&self.bytes.to_le_bytes());
        value
    }

    pub fn decode(bytes: &[u8]) -> Result<SlotUsage, Corrupt> {
        let mut fields = Fields::value(Format::Usage, bytes)?;
        let usage = SlotUsage { inodes: fields.u64()?, bytes: fields.u64()? };
        fields.end()?;
        Ok(usage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden() {
        assert_eq!(key(SlotId(2)), [0, 0, 0, 2, 0x11, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(snapshot_usage_key(SlotId(2)), [0, 0, 0, 2, 0x12, 0, 0, 0, 0, 0, 0, 0, 0]);
        let usage = SlotUsage { inodes: 3, bytes: 4 };
        assert_eq!(usage.encode(), [1, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]);
    }

    proptest! {
        #[test]
        fn round_trip(inodes: u64, bytes: u64) {
            let usage = SlotUsage { inodes, bytes };
            prop_assert_eq!(SlotUsage::decode(&usage.encode()).unwrap(), usage);
        }

        #[test]
        fn any_bytes_decode_or_are_corrupt(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _ = SlotUsage::decode(&bytes);
        }
    }
}
