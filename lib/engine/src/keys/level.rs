//! Level: the feature level by which a shard applies its commands.
//!
//! Key: shard. Value: version, level u16. A shard at the first level has no such record.
//! Invariant: the level never goes down.

use pando_types::{FeatureLevel, Format, FormatVersion, ShardId};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::ShardLevel.only();

pub fn key(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::Level, shard, 0)
}

pub fn encode(level: FeatureLevel) -> Vec<u8> {
    [&[VERSION.number][..], &level.0.to_le_bytes()].concat()
}

pub fn decode(bytes: &[u8]) -> Result<FeatureLevel, Corrupt> {
    let mut fields = Fields::value(Format::ShardLevel, bytes)?;
    let level = FeatureLevel(fields.u16()?);
    fields.end()?;
    Ok(level)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden() {
        assert_eq!(key(ShardId(1)), [255, 255, 255, 255, 0x5a, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!(encode(FeatureLevel(2)), VERSION.golden);
    }
}
