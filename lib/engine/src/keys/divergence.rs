//! The last comparison in which a shard's replicas differed; absent while they agree.
//!
//! Key: shard. Value: version, then `types::codec` of the comparison.

use pando_types::comparison::Comparison;
use pando_types::{Format, FormatVersion, ShardId, codec};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Divergence.only();

pub fn key(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::Divergence, shard, 0)
}

pub fn encode(comparison: &Comparison) -> Vec<u8> {
    [vec![VERSION.number], codec::encode(VERSION, comparison)].concat()
}

pub fn decode(bytes: &[u8]) -> Result<Comparison, Corrupt> {
    let rest = Fields::value(Format::Divergence, bytes)?.rest();
    codec::decode(Format::Divergence, rest).map_err(|e| Corrupt(format!("divergence record: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::NodeId;

    #[test]
    fn golden_bytes_round_trip() {
        let (digests, skipped) = (vec![(NodeId(4), 5)], vec![(NodeId(6), "x".into())]);
        let comparison = Comparison { shard: ShardId(2), index: 3, digests, skipped };
        assert_eq!(key(ShardId(2)), [255, 255, 255, 255, 0x58, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(encode(&comparison), [1, 1, 2, 3, 1, 4, 5, 1, 6, 1, b'x']);
        assert_eq!(decode(&encode(&comparison)).unwrap(), comparison);
        assert!(decode(&[1, 1, 2]).is_err());
    }
}
