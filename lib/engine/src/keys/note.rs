//! Note: when a directory was last read from, or what a file contains.
//!
//! Key: inode. Value: version, postcard. Invariant: it is removed with its inode.

use pando_types::note::Note;
use pando_types::{Format, FormatVersion, InodeId, codec};

use super::{KeyKind, of_inode};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Note.only();

pub fn key(inode: InodeId) -> Vec<u8> {
    of_inode(KeyKind::Note, inode, 0)
}

pub fn encode(value: &Note) -> Vec<u8> {
    codec::encode(VERSION, value)
}

pub fn decode(bytes: &[u8]) -> Result<Note, Corrupt> {
    codec::decode(Format::Note, bytes).map_err(|error| Corrupt(format!("note: {error}")))
}
