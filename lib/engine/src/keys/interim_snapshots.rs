//! InterimSnapshots: what this shard knows of snapshots beyond the list of shard 0.
//!
//! Key: shard. Value: version, the changes in `pando_types::codec`.
//! Invariant: the stored list has these changes already.

use pando_types::interim::InterimSnapshots;
use pando_types::{Format, FormatVersion, ShardId, codec};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::InterimSnapshots.only();

pub fn key(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::InterimSnapshots, shard, 0)
}

pub fn encode(interim: &InterimSnapshots) -> Vec<u8> {
    let mut value = vec![VERSION.number];
    value.extend(codec::encode(VERSION, interim));
    value
}

pub fn decode(bytes: &[u8]) -> Result<InterimSnapshots, Corrupt> {
    let rest = Fields::value(Format::InterimSnapshots, bytes)?.rest();
    codec::decode(Format::InterimSnapshots, rest).map_err(|error| Corrupt(format!("interim snapshots: {error}")))
}
