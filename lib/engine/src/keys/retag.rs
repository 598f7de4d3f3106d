//! Retag: a directory whose entries do not all have its project yet.
//!
//! Key: directory. Value: version, cause u64, the last name that is done (empty at first).
//! Invariant: the record is one step that has begun and not ended in the account of its cause.

use pando_types::{FileName, Format, FormatVersion, InodeId, ProjectId};

use super::layout::Fields;
use super::{KeyKind, of_inode};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Retag.only();

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retag {
    /// The project that is being counted or dissolved, and waits for this directory.
    pub cause: ProjectId,
    pub done_upto: Option<FileName>,
}

pub fn key(directory: InodeId) -> Vec<u8> {
    of_inode(KeyKind::Retag, directory, 0)
}

impl Retag {
    pub fn encode(&self) -> Vec<u8> {
        let name = self.done_upto.as_ref().map_or(&[][..], FileName::as_bytes);
        [&[VERSION.number][..], &self.cause.0.to_le_bytes(), name].concat()
    }

    pub fn decode(bytes: &[u8]) -> Result<Retag, Corrupt> {
        let mut fields = Fields::value(Format::Retag, bytes)?;
        let (cause, name) = (ProjectId(fields.u64()?), fields.rest());
        let name = (!name.is_empty()).then(|| FileName::new(name)).transpose();
        Ok(Retag { cause, done_upto: name.map_err(|_| Corrupt("a retag record has an invalid name".into()))? })
    }
}
