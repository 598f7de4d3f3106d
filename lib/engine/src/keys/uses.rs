//! Use: a record in the list of a directory's jobs, or in that of a job's directories.
//!
//! Key: directory, list u64, entry u64. Value: version, postcard. Invariants: a list with entries
//! has a head that counts them. A record outlives its directory until the sweep finds it.

use pando_types::uses::{UseKey, UseRecord};
use pando_types::{Format, FormatVersion, InodeId, codec};

use super::layout::Fields;
use super::{KeyKind, after, of_inode, owner};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Use.only();

pub fn key(place: UseKey) -> Vec<u8> {
    let mut key = list_prefix(place.directory, place.list);
    key.extend_from_slice(&place.entry.to_be_bytes());
    key
}

/// The first key after a list.
pub fn list_end(directory: InodeId, list: u64) -> Vec<u8> {
    after(&list_prefix(directory, list))
}

fn list_prefix(directory: InodeId, list: u64) -> Vec<u8> {
    let mut key = of_inode(KeyKind::Use, directory, 16);
    key.extend_from_slice(&list.to_be_bytes());
    key
}

pub fn encode(value: &UseRecord) -> Vec<u8> {
    codec::encode(VERSION, value)
}

pub fn decode(bytes: &[u8]) -> Result<UseRecord, Corrupt> {
    codec::decode(Format::Use, bytes).map_err(|error| Corrupt(format!("record of a use: {error}")))
}

pub fn parse(key: &[u8], value: &[u8]) -> Result<(UseKey, UseRecord), Corrupt> {
    let (directory, rest) = owner(key)?;
    let mut fields = Fields::key("key of a use", rest);
    let place = UseKey { directory, list: fields.key_u64()?, entry: fields.key_u64()? };
    fields.end()?;
    Ok((place, decode(value)?))
}
