//! The ordinary user to whom a snapshot is charged. In the state of shard 0 alone.
//!
//! Key: shard 0, generation u64 BE. Value: version, uid u32. Snapshots of root and of schedules
//! have no such record. Invariant: the generation is in the list of snapshots.

use pando_types::{Format, FormatVersion, Generation, ShardId};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::SnapshotOwner.only();

/// The prefix of all keys.
pub fn prefix() -> Vec<u8> {
    of_shard(KeyKind::SnapshotOwner, ShardId(0), 8)
}

pub fn key(generation: Generation) -> Vec<u8> {
    [&prefix()[..], &generation.0.to_be_bytes()].concat()
}

/// The generation, from the part of a key after the id.
pub fn parse(rest: &[u8]) -> Result<Generation, Corrupt> {
    let mut fields = Fields::key("snapshot owner key", rest);
    let generation = Generation(fields.key_u64()?);
    fields.end()?;
    Ok(generation)
}

pub fn encode(uid: u32) -> Vec<u8> {
    [&[VERSION.number][..], &uid.to_le_bytes()].concat()
}

/// The uid of a value.
pub fn decode(value: &[u8]) -> Result<u32, Corrupt> {
    let mut fields = Fields::value(Format::SnapshotOwner, value)?;
    let uid = fields.u32()?;
    fields.end()?;
    Ok(uid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::PREFIX_BYTES;

    #[test]
    fn golden_bytes_round_trip() {
        let (key, value) = (key(Generation(2)), encode(7));
        assert_eq!(key, [255, 255, 255, 255, 0x59, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(value, [1, 7, 0, 0, 0]);
        assert_eq!((parse(&key[PREFIX_BYTES..]).unwrap(), decode(&value).unwrap()), (Generation(2), 7));
        assert!(decode(&value[..4]).is_err());
    }
}
