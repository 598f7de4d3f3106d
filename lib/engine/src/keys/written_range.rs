//! Written range: who has last changed some bytes of a file that several clients write.
//!
//! Key: inode, last byte u64, so that one seek finds the range around an offset. Value: version,
//! start, end, content version and session u64.
//! Invariants: the ranges of a file do not overlap, and the file has a write history.

use pando_types::{Format, FormatVersion, InodeId, SessionId};

use super::layout::Fields;
use super::{KeyKind, of_inode};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::WrittenRange.only();

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WrittenRange {
    pub start: u64,
    pub end: u64,
    /// The file's version after the change.
    pub version: u64,
    /// The leader's id for appended bytes, which may be those of several sessions.
    pub session: SessionId,
}

pub fn key(file: InodeId, last_byte: u64) -> Vec<u8> {
    let mut key = of_inode(KeyKind::WrittenRange, file, 8);
    key.extend_from_slice(&last_byte.to_be_bytes());
    key
}

impl WrittenRange {
    pub fn key(&self, file: InodeId) -> Vec<u8> {
        key(file, self.end - 1)
    }

    pub fn encode(&self) -> Vec<u8> {
        let words = [self.start, self.end, self.version, self.session.0];
        [VERSION.number].into_iter().chain(words.into_iter().flat_map(u64::to_le_bytes)).collect()
    }

    pub fn decode(bytes: &[u8]) -> Result<WrittenRange, Corrupt> {
        let mut fields = Fields::value(Format::WrittenRange, bytes)?;
        let start = fields.u64()?;
        let end = fields.u64()?;
        let range = WrittenRange { start, end, version: fields.u64()?, session: SessionId(fields.u64()?) };
        fields.end()?;
        if start < end { Ok(range) } else { Err(Corrupt("a written range is empty".into())) }
    }
}
