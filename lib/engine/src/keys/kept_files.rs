//! KeptFiles: the files that a client which waits through outages may have open.
//!
//! Key: shard, session u64. Value: version, has unlisted u8, then start and end u64 of each range.
//! Invariant: the record's session is open, or has a record as an ended session.

use pando_types::kept_files::KeptFiles;
use pando_types::{Format, FormatVersion, InodeId, SessionId, ShardId};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::KeptFiles.only();

pub fn key(shard: ShardId, session: SessionId) -> Vec<u8> {
    [&prefix(shard)[..], &session.0.to_be_bytes()].concat()
}

pub fn prefix(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::KeptFiles, shard, 0)
}

pub fn encode(files: &KeptFiles) -> Vec<u8> {
    let mut value = vec![VERSION.number, u8::from(files.has_unlisted)];
    for (start, end) in &files.listed {
        value.extend_from_slice(&start.0.to_le_bytes());
        value.extend_from_slice(&end.0.to_le_bytes());
    }
    value
}

pub fn decode(bytes: &[u8]) -> Result<KeptFiles, Corrupt> {
    let mut fields = Fields::value(Format::KeptFiles, bytes)?;
    let mut files = KeptFiles { listed: Vec::new(), has_unlisted: fields.u8()? != 0 };
    while !fields.is_empty() {
        let start = InodeId(fields.u64()?);
        let end = InodeId(fields.u64()?);
        files.listed.push((start, end));
    }
    Ok(files)
}
