//! Staged: a session whose segments are on its staging disk and not yet in the store. Only in shard
//! 0.
//!
//! Key: shard 0, session u64 BE. Value: version, the description of the staging folder in UTF-8.

use pando_types::{Format, FormatVersion, SessionId, ShardId};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Staged.only();

/// The key prefix of all records.
pub fn prefix() -> Vec<u8> {
    of_shard(KeyKind::Staged, ShardId(0), 8)
}

pub fn key(session: SessionId) -> Vec<u8> {
    let mut key = prefix();
    key.extend_from_slice(&session.0.to_be_bytes());
    key
}

/// The session, from the part of a key after the id.
pub fn parse(rest: &[u8]) -> Result<SessionId, Corrupt> {
    let mut fields = Fields::key("staged key", rest);
    let session = SessionId(fields.key_u64()?);
    fields.end()?;
    Ok(session)
}

pub fn encode(folder: &str) -> Vec<u8> {
    let mut value = vec![VERSION.number];
    value.extend_from_slice(folder.as_bytes());
    value
}

pub fn decode(bytes: &[u8]) -> Result<String, Corrupt> {
    let folder = Fields::value(Format::Staged, bytes)?.rest();
    String::from_utf8(folder.to_vec()).map_err(|_| Corrupt("staged record is not UTF-8".into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::PREFIX_BYTES;

    #[test]
    fn golden_bytes_round_trip() {
        let key = key(SessionId(7));
        assert_eq!(key, [255, 255, 255, 255, 0x4d, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7]);
        assert_eq!(parse(&key[PREFIX_BYTES..]).unwrap(), SessionId(7));
        assert_eq!(encode("n:/d"), [1, b'n', b':', b'/', b'd']);
        assert_eq!(decode(&encode("n:/d")).unwrap(), "n:/d");
        assert!(decode(&[1, 0xff]).is_err() && decode(&[]).is_err() && parse(&[0; 7]).is_err());
    }
}
