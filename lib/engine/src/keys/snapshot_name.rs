//! A snapshot's name and creation time. Only in shard 0.
//!
//! Key: shard 0, directory u64 BE, name. Value: version, generation u64, creation time i64.
//! Invariant: the snapshot is in the list of snapshots.

use pando_types::{FileName, Format, FormatVersion, Generation, InodeId, NamedSnapshot, ShardId, Snapshot, Timestamp};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::SnapshotName.only();

/// The key prefix of all snapshot names.
pub fn all() -> Vec<u8> {
    of_shard(KeyKind::SnapshotName, ShardId(0), 8)
}

/// The key prefix of a directory's snapshot names.
pub fn prefix(directory: InodeId) -> Vec<u8> {
    let mut key = all();
    key.extend_from_slice(&directory.0.to_be_bytes());
    key
}

pub fn key(directory: InodeId, name: &FileName) -> Vec<u8> {
    [&prefix(directory), name.as_bytes()].concat()
}

pub fn encode(generation: Generation, created: Timestamp) -> Vec<u8> {
    let mut value = vec![VERSION.number];
    value.extend_from_slice(&generation.0.to_le_bytes());
    value.extend_from_slice(&created.0.to_le_bytes());
    value
}

/// Decodes a record. `rest` is the part of the key after the id.
pub fn decode(rest: &[u8], value: &[u8]) -> Result<NamedSnapshot, Corrupt> {
    let mut key_fields = Fields::key("snapshot name key", rest);
    let directory = key_fields.key_inode()?;
    let name = FileName::new(key_fields.rest()).map_err(|_| Corrupt("a snapshot has an invalid name".into()))?;
    let mut fields = Fields::value(Format::SnapshotName, value)?;
    let (generation, created) = (Generation(fields.u64()?), Timestamp(fields.i64()?));
    fields.end()?;
    Ok(NamedSnapshot { snapshot: Snapshot { generation, directory }, name, created })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::PREFIX_BYTES;

    #[test]
    fn golden_bytes_round_trip() {
        let name = FileName::new(b"daily").unwrap();
        let (key, value) = (key(InodeId(5), &name), encode(Generation(2), Timestamp(3)));
        let rest = [0, 0, 0, 0, 0, 0, 0, 5, b'd', b'a', b'i', b'l', b'y'];
        assert_eq!(key, [&[255, 255, 255, 255, 0x4f, 0, 0, 0, 0, 0, 0, 0, 0][..], &rest].concat());
        assert_eq!(value, [1, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        let snapshot = Snapshot { generation: Generation(2), directory: InodeId(5) };
        let expected = NamedSnapshot { snapshot, name, created: Timestamp(3) };
        assert_eq!(decode(&key[PREFIX_BYTES..], &value).unwrap(), expected);
        assert!(decode(&rest[..8], &value).is_err() && decode(&rest, &value[1..]).is_err());
    }
}
