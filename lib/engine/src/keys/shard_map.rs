//! Shard map: the owners of slots, and the nodes. Only in shard 0.
//!
//! Key: shard 0. Value: version, the map in `pando_types::codec`.
//! Invariant: the epoch grows by one with each change.

use pando_types::shard_map::ShardMap;
use pando_types::{FeatureLevel, Format, ShardId, codec};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

pub fn key() -> Vec<u8> {
    of_shard(KeyKind::ShardMap, ShardId(0), 0)
}

pub fn encode(map: &ShardMap, level: FeatureLevel) -> Vec<u8> {
    let version = Format::ShardMap.at(level);
    [vec![version.number], codec::encode(version, map)].concat()
}

pub fn decode(bytes: &[u8]) -> Result<ShardMap, Corrupt> {
    let rest = Fields::value(Format::ShardMap, bytes)?.rest();
    let map: ShardMap =
        codec::decode(Format::ShardMap, rest).map_err(|error| Corrupt(format!("shard map: {error}")))?;
    map.validate().map_err(|problem| Corrupt(format!("shard map: {problem}")))?;
    Ok(map)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::NodeId;

    #[test]
    fn golden_bytes_round_trip() {
        assert_eq!(key(), [255, 255, 255, 255, 0x47, 0, 0, 0, 0, 0, 0, 0, 0]);
        let map = ShardMap::single(NodeId(1), "h:1".into());
        let value = encode(&map, FeatureLevel::FIRST);
        let golden: &[u8] =
            &[1, 1, 1, 1, 0, 255, 255, 63, 0, 1, 0, 1, 1, 1, 1, 1, 1, 3, b'h', b':', b'1', 0, 0, 0, 0, 2, 3, 0];
        assert_eq!(value, golden);
        assert_eq!(decode(&value).unwrap(), map);
        assert!(decode(&value[..value.len() - 1]).is_err());
    }
}
