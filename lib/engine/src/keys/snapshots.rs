//! Snapshots: this shard's copy of the cluster's list.
//!
//! Key: shard. Value: version, the list in `pando_types::codec`.
//! Invariant: the list's version only grows.

use pando_types::{Format, FormatVersion, ShardId, Snapshots, codec};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Snapshots.only();

pub fn key(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::Snapshots, shard, 0)
}

pub fn encode(snapshots: &Snapshots) -> Vec<u8> {
    let mut value = vec![VERSION.number];
    value.extend(codec::encode(VERSION, snapshots));
    value
}

pub fn decode(bytes: &[u8]) -> Result<Snapshots, Corrupt> {
    let rest = Fields::value(Format::Snapshots, bytes)?.rest();
    codec::decode(Format::Snapshots, rest).map_err(|error| Corrupt(format!("snapshots: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::{Generation, InodeId, Snapshot};

    #[test]
    fn golden_bytes_round_trip() {
        assert_eq!(key(ShardId(2)), [255, 255, 255, 255, 0x4e, 0, 0, 0, 0, 0, 0, 0, 2]);
        let live = vec![Snapshot { generation: Generation(3), directory: InodeId(4) }];
        let snapshots = Snapshots { version: 1, upto: Generation(5), live };
        let value = encode(&snapshots);
        assert_eq!(value, [1, 1, 1, 5, 1, 3, 4]);
        assert_eq!(decode(&value).unwrap(), snapshots);
        assert!(decode(&value[..5]).is_err());
    }
}
