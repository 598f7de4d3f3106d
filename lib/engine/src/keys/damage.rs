//! Damage: the ranges in which a file lacks data that a write has accepted.
//!
//! Key: inode. Value: version, two lists. A list is a count u16, then start and end u64 of each.
//! Invariant: the record exists exactly if its inode has the flag `DAMAGED`, and is never empty.

use pando_types::{Format, FormatVersion, InodeId, RangeSet};

use super::layout::Fields;
use super::{KeyKind, of_inode};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Damage.only();

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileDamage {
    /// A client has dropped the writes to these ranges, which may lie beyond the file's end.
    pub dropped: RangeSet,
    /// The store lacks the segments of these ranges. A staging folder may still bring them.
    pub unstored: RangeSet,
}

pub fn key(file: InodeId) -> Vec<u8> {
    of_inode(KeyKind::Damage, file, 0)
}

impl FileDamage {
    pub fn is_empty(&self) -> bool {
        self.dropped.is_empty() && self.unstored.is_empty()
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut value = vec![VERSION.number];
        for ranges in [&self.dropped, &self.unstored] {
            let count = u16::try_from(ranges.len()).expect("the ranges were coarsened");
            value.extend_from_slice(&count.to_le_bytes());
            for (from, to) in ranges.iter() {
                value.extend_from_slice(&from.to_le_bytes());
                value.extend_from_slice(&to.to_le_bytes());
            }
        }
        value
    }

    pub fn decode(bytes: &[u8]) -> Result<FileDamage, Corrupt> {
        let mut fields = Fields::value(Format::Damage, bytes)?;
        let mut damage = FileDamage::default();
        for ranges in [&mut damage.dropped, &mut damage.unstored] {
            for _ in 0..fields.u16()? {
                ranges.insert(fields.u64()?, fields.u64()?);
            }
        }
        fields.end()?;
        Ok(damage)
    }
}
