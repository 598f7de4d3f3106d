//! Projects: this shard's copy of the cluster's table.
//!
//! Key: shard. Value: the table in `pando_types::codec`. Invariant: its version only grows.

use pando_types::{Format, FormatVersion, Projects, ShardId, codec};

use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Projects.only();

pub fn key(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::Projects, shard, 0)
}

pub fn encode(projects: &Projects) -> Vec<u8> {
    codec::encode(VERSION, projects)
}

pub fn decode(bytes: &[u8]) -> Result<Projects, Corrupt> {
    codec::decode(Format::Projects, bytes).map_err(|error| Corrupt(format!("projects: {error}")))
}
