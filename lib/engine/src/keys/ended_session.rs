//! EndedSession: a session that has ended in this shard, and must not return to it by a join or a
//! merge. In shard 0 these records are also the work of the search for leaked segments.
//!
//! Key: shard, session u64. Value: version, time i64, swept folders u16.

use pando_types::{Format, FormatVersion, SessionId, ShardId, Timestamp};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::EndedSession.only();

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndedSession {
    pub time: Timestamp,
    /// So many folders of the store have no leaked segment of the session.
    pub swept_folders: u16,
}

pub fn key(shard: ShardId, session: SessionId) -> Vec<u8> {
    [&prefix(shard)[..], &session.0.to_be_bytes()].concat()
}

pub fn prefix(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::EndedSession, shard, 0)
}

impl EndedSession {
    pub fn encode(&self) -> Vec<u8> {
        [&[VERSION.number][..], &self.time.0.to_le_bytes(), &self.swept_folders.to_le_bytes()].concat()
    }

    pub fn decode(bytes: &[u8]) -> Result<EndedSession, Corrupt> {
        let mut fields = Fields::value(Format::EndedSession, bytes)?;
        let ended = EndedSession { time: Timestamp(fields.i64()?), swept_folders: fields.u16()? };
        fields.end()?;
        Ok(ended)
    }
}
