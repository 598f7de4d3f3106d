//! Damage mark: a file anywhere below a directory is damaged, or was so. The root has no marks.
//!
//! Key: directory, file u64 BE. Value: version, stamp u64.
//! Invariant: a directory has marks exactly if it has the flag `DAMAGED`.

use pando_types::command::DamageMark;
use pando_types::{Format, FormatVersion, InodeId};

use super::layout::Fields;
use super::{KeyKind, of_inode, owner};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::DamageMark.only();

pub fn prefix(directory: InodeId) -> Vec<u8> {
    of_inode(KeyKind::DamageMark, directory, 8)
}

pub fn key(directory: InodeId, file: InodeId) -> Vec<u8> {
    let mut key = prefix(directory);
    key.extend_from_slice(&file.0.to_be_bytes());
    key
}

pub fn encode(stamp: u64) -> Vec<u8> {
    [&[VERSION.number][..], &stamp.to_le_bytes()].concat()
}

pub fn decode(bytes: &[u8]) -> Result<u64, Corrupt> {
    let mut fields = Fields::value(Format::DamageMark, bytes)?;
    let stamp = fields.u64()?;
    fields.end()?;
    Ok(stamp)
}

pub fn parse(key: &[u8], value: &[u8]) -> Result<DamageMark, Corrupt> {
    let mut fields = Fields::key("damage mark key", owner(key)?.1);
    let file = fields.key_inode()?;
    fields.end()?;
    Ok(DamageMark { file, stamp: decode(value)? })
}
