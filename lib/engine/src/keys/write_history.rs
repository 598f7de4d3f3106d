//! Write history: the versions of a file between which its written ranges record every change.
//!
//! Key: inode. Value: version, first and last content version u64. Only a commit whose write lease
//! was interrupted depends on it. Not here: the ranges (`written_range.rs`).

use pando_types::{Format, FormatVersion, InodeId};

use super::layout::Fields;
use super::{KeyKind, of_inode};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::WriteHistory.only();

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteHistory {
    /// The file's version before the first recorded change.
    pub first: u64,
    /// Its version after the last one. Any other change of the file leaves the history behind.
    pub last: u64,
}

pub fn key(file: InodeId) -> Vec<u8> {
    of_inode(KeyKind::WriteHistory, file, 0)
}

impl WriteHistory {
    pub fn encode(&self) -> Vec<u8> {
        let words = [self.first, self.last];
        [VERSION.number].into_iter().chain(words.into_iter().flat_map(u64::to_le_bytes)).collect()
    }

    pub fn decode(bytes: &[u8]) -> Result<WriteHistory, Corrupt> {
        let mut fields = Fields::value(Format::WriteHistory, bytes)?;
        let history = WriteHistory { first: fields.u64()?, last: fields.u64()? };
        fields.end()?;
        Ok(history)
    }
}
