//! EndedSession: a session that has ended in this shard, and must not return to it by a join or a
//! merge. In shard 0 these records are also the work of the search for leaked segments.
//!
//! Key: shard, session u64. Value: version, time i64, swept folders u16. Version 2 is for a session
//! whose replies are kept, and adds the first sequence of these, u64.

use std::time::Duration;

use pando_types::limits::REPLIES_KEPT_SECONDS;
use pando_types::{FeatureLevel, Format, SessionId, ShardId, Timestamp};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndedSession {
    pub time: Timestamp,
    /// So many folders of the store have no leaked segment of the session.
    pub swept_folders: u16,
    /// Each operation from this sequence on has a stored reply, or was not applied. `None` if the
    /// replies were deleted.
    pub replies_from: Option<u64>,
}

pub fn key(shard: ShardId, session: SessionId) -> Vec<u8> {
    [&prefix(shard)[..], &session.0.to_be_bytes()].concat()
}

pub fn prefix(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::EndedSession, shard, 0)
}

impl EndedSession {
    /// Whether the session's client may still ask for its replies.
    pub fn keeps_replies(&self, now: Timestamp) -> bool {
        self.replies_from.is_some() && now < self.time.plus(Duration::from_secs(REPLIES_KEPT_SECONDS))
    }

    pub fn encode(&self) -> Vec<u8> {
        let level = if self.replies_from.is_some() { FeatureLevel::KEPT_REPLIES } else { FeatureLevel::ENDED_SESSIONS };
        let mut value = vec![Format::EndedSession.at(level).number];
        value.extend_from_slice(&self.time.0.to_le_bytes());
        value.extend_from_slice(&self.swept_folders.to_le_bytes());
        if let Some(sequence) = self.replies_from {
            value.extend_from_slice(&sequence.to_le_bytes());
        }
        value
    }

    pub fn decode(bytes: &[u8]) -> Result<EndedSession, Corrupt> {
        let mut fields = Fields::value(Format::EndedSession, bytes)?;
        let mut ended =
            EndedSession { time: Timestamp(fields.i64()?), swept_folders: fields.u16()?, replies_from: None };
        if bytes[0] >= Format::EndedSession.at(FeatureLevel::KEPT_REPLIES).number {
            ended.replies_from = Some(fields.u64()?);
        }
        fields.end()?;
        Ok(ended)
    }
}
