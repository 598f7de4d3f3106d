//! Session: a client's registration and the replies that it has acknowledged.
//!
//! Key: shard, session u64. Value: version, acked u64, opened i64 (nanoseconds since 1970), and the
//! mount id u64 unless it is 0. Version 2 is for a session with a declaration. It always has the
//! mount id, then the declaration's number u64, and its slots as two u64 unless the client is away.

use pando_types::holdings::{Declaration, Holdings, SlotMask};
use pando_types::{FeatureLevel, Format, SessionId, ShardId, Timestamp};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Session {
    /// Replies of operations below this are forgotten.
    pub acked: u64,
    /// When it was opened.
    pub opened: Timestamp,
    /// Identifies the mount across restarts, so that its next session can end this one. 0: none.
    pub mount_id: u64,
    pub declaration: Option<Declaration>,
}

pub fn key(shard: ShardId, session: SessionId) -> Vec<u8> {
    let mut key = of_shard(KeyKind::Session, shard, 8);
    key.extend_from_slice(&session.0.to_be_bytes());
    key
}

/// The key prefix of a shard's sessions.
pub fn prefix(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::Session, shard, 0)
}

/// The session of a key's rest.
pub fn parse(rest: &[u8]) -> Result<SessionId, Corrupt> {
    let mut fields = Fields::key("session key", rest);
    let session = SessionId(fields.key_u64()?);
    fields.end()?;
    Ok(session)
}

impl Session {
    pub fn holdings(&self) -> Holdings {
        self.declaration.map_or(Holdings::ANY, |declaration| declaration.holdings)
    }

    pub fn encode(&self) -> Vec<u8> {
        let level = if self.declaration.is_some() { FeatureLevel::HOLDINGS } else { FeatureLevel::FIRST };
        let mut value = vec![Format::Session.at(level).number];
        value.extend_from_slice(&self.acked.to_le_bytes());
        value.extend_from_slice(&self.opened.0.to_le_bytes());
        if self.mount_id != 0 || self.declaration.is_some() {
            value.extend_from_slice(&self.mount_id.to_le_bytes());
        }
        if let Some(Declaration { number, holdings }) = self.declaration {
            value.extend_from_slice(&number.to_le_bytes());
            if let Holdings::Present(SlotMask(words)) = holdings {
                value.extend(words.into_iter().flat_map(u64::to_le_bytes));
            }
        }
        value
    }

    pub fn decode(bytes: &[u8]) -> Result<Session, Corrupt> {
        let mut fields = Fields::value(Format::Session, bytes)?;
        let (acked, opened) = (fields.u64()?, Timestamp(fields.i64()?));
        let mount_id = if fields.is_empty() { 0 } else { fields.u64()? };
        let mut declaration = None;
        if bytes[0] >= Format::Session.at(FeatureLevel::HOLDINGS).number {
            let number = fields.u64()?;
            let holdings = if fields.is_empty() {
                Holdings::Away
            } else {
                Holdings::Present(SlotMask([fields.u64()?, fields.u64()?]))
            };
            declaration = Some(Declaration { number, holdings });
        }
        fields.end()?;
        Ok(Session { acked, opened, mount_id, declaration })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden() {
        let key = key(ShardId(1), SessionId(2));
        assert_eq!(key, [255, 255, 255, 255, 0x42, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]);
        let session = Session { acked: 3, opened: Timestamp(4), mount_id: 0, declaration: None };
        assert_eq!(session.encode(), [1, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]);
    }

    proptest! {
        #[test]
        fn round_trip(id: u64, acked: u64, opened: i64, mount_id: u64, number: Option<u64>, slots: Option<[u64; 2]>) {
            let key = key(ShardId(0), SessionId(id));
            prop_assert_eq!(parse(&key[super::super::PREFIX_BYTES..]).unwrap(), SessionId(id));
            let holdings = slots.map_or(Holdings::Away, |words| Holdings::Present(SlotMask(words)));
            let declaration = number.map(|number| Declaration { number, holdings });
            let session = Session { acked, opened: Timestamp(opened), mount_id, declaration };
            prop_assert_eq!(Session::decode(&session.encode()).unwrap(), session);
        }
    }
}
