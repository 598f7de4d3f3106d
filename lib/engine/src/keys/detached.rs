//! Detached: a directory without a name whose tree is being removed, or a fragment of one.
//!
//! Key: directory. Value: version, the last name that is removed (empty at first).
//! Invariant: the parent of a detached directory is the root, so walks up the tree end.

use pando_types::{FileName, Format, FormatVersion, InodeId};

use super::layout::Fields;
use super::{KeyKind, of_inode};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Detached.only();

pub fn key(directory: InodeId) -> Vec<u8> {
    of_inode(KeyKind::Detached, directory, 0)
}

pub fn encode(done_upto: Option<&FileName>) -> Vec<u8> {
    [&[VERSION.number][..], done_upto.map_or(&[][..], FileName::as_bytes)].concat()
}

pub fn decode(bytes: &[u8]) -> Result<Option<FileName>, Corrupt> {
    let name = Fields::value(Format::Detached, bytes)?.rest();
    let name = (!name.is_empty()).then(|| FileName::new(name)).transpose();
    name.map_err(|_| Corrupt("the record of a detached directory has an invalid name".into()))
}
