//! Frozen: the shard waits for a merge.
//!
//! Key: shard. Value: version, the epoch of the map u64.
//! Invariant: while this record exists, no other record of the shard changes but its applied mark.

use pando_types::{Format, FormatVersion, MapEpoch, ShardId};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Frozen.only();

pub fn key(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::Frozen, shard, 0)
}

pub fn encode(epoch: MapEpoch) -> Vec<u8> {
    [&[VERSION.number][..], &epoch.0.to_le_bytes()].concat()
}

pub fn decode(bytes: &[u8]) -> Result<MapEpoch, Corrupt> {
    let mut fields = Fields::value(Format::Frozen, bytes)?;
    let epoch = MapEpoch(fields.u64()?);
    fields.end()?;
    Ok(epoch)
}
