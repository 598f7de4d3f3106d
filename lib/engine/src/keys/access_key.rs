//! Access key: an S3 key without its secret. Only in shard 0.
//!
//! Key: shard 0, the 20 characters of the id. Value: version, postcard.

use pando_types::access_key::{AccessKey, AccessKeyId};
use pando_types::{Format, FormatVersion, ShardId, codec};

use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::AccessKey.only();

/// The key prefix of all records.
pub fn prefix() -> Vec<u8> {
    of_shard(KeyKind::AccessKey, ShardId(0), size_of::<AccessKeyId>())
}

pub fn key(id: AccessKeyId) -> Vec<u8> {
    [&prefix()[..], &id.0].concat()
}

/// The id, from the part of a key after the prefix.
pub fn parse(rest: &[u8]) -> Result<AccessKeyId, Corrupt> {
    rest.try_into().map(AccessKeyId).map_err(|_| Corrupt("the id of an S3 key has a wrong length".into()))
}

pub fn encode(value: &AccessKey) -> Vec<u8> {
    codec::encode(VERSION, value)
}

pub fn decode(bytes: &[u8]) -> Result<AccessKey, Corrupt> {
    codec::decode(Format::AccessKey, bytes).map_err(|error| Corrupt(format!("S3 key: {error}")))
}
