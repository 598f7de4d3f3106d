//! HomeSnapshot: a snapshot's name in the slot of its directory, for when shard 0 is down.
//!
//! Key: directory, generation u64 BE. Value: version, creation time i64, name.
//! Invariant: the snapshot is in the list of the slot's shard.

use pando_types::{FileName, Format, FormatVersion, Generation, InodeId, NamedSnapshot, Snapshot, Timestamp};

use super::layout::Fields;
use super::{KeyKind, of_inode, split};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::HomeSnapshot.only();

pub fn prefix(directory: InodeId) -> Vec<u8> {
    of_inode(KeyKind::HomeSnapshot, directory, 8)
}

pub fn key(snapshot: Snapshot) -> Vec<u8> {
    [&prefix(snapshot.directory)[..], &snapshot.generation.0.to_be_bytes()].concat()
}

pub fn encode(named: &NamedSnapshot) -> Vec<u8> {
    [&[VERSION.number][..], &named.created.0.to_le_bytes(), named.name.as_bytes()].concat()
}

pub fn decode(key: &[u8], value: &[u8]) -> Result<NamedSnapshot, Corrupt> {
    let (_, _, directory, rest) = split(key)?;
    let mut key_fields = Fields::key("key of a snapshot at its home", rest);
    let snapshot = Snapshot { generation: Generation(key_fields.key_u64()?), directory: InodeId(directory) };
    key_fields.end()?;
    let mut fields = Fields::value(Format::HomeSnapshot, value)?;
    let created = Timestamp(fields.i64()?);
    let name = FileName::new(fields.rest()).map_err(|_| Corrupt("a snapshot has an invalid name".into()))?;
    Ok(NamedSnapshot { snapshot, name, created })
}
