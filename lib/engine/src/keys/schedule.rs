//! A snapshot schedule. Only in shard 0.
//!
//! Key: shard 0, directory u64 BE, name. Value: version, interval in seconds u32, number to keep
//! u32. Neither number is 0.

use pando_types::{FileName, Format, FormatVersion, InodeId, Schedule, ShardId};

use super::layout::Fields;
use super::{KeyKind, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Schedule.only();

/// The key prefix of all schedules.
pub fn prefix() -> Vec<u8> {
    of_shard(KeyKind::Schedule, ShardId(0), 0)
}

/// The key prefix of a directory's schedules.
pub fn prefix_of(directory: InodeId) -> Vec<u8> {
    [&prefix()[..], &directory.0.to_be_bytes()].concat()
}

pub fn key(directory: InodeId, name: &FileName) -> Vec<u8> {
    [&prefix_of(directory), name.as_bytes()].concat()
}

pub fn encode(schedule: &Schedule) -> Vec<u8> {
    let mut value = vec![VERSION.number];
    value.extend_from_slice(&schedule.every.to_le_bytes());
    value.extend_from_slice(&schedule.keep.to_le_bytes());
    value
}

/// Decodes a record. `rest` is the part of the key after the id.
pub fn decode(rest: &[u8], value: &[u8]) -> Result<Schedule, Corrupt> {
    let mut key_fields = Fields::key("schedule key", rest);
    let directory = key_fields.key_inode()?;
    let name = FileName::new(key_fields.rest()).map_err(|_| Corrupt("a schedule has an invalid name".into()))?;
    let mut fields = Fields::value(Format::Schedule, value)?;
    let (every, keep) = (fields.u32()?, fields.u32()?);
    fields.end()?;
    Ok(Schedule { directory, name, every, keep })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::PREFIX_BYTES;

    #[test]
    fn golden_bytes_round_trip() {
        let schedule = Schedule { directory: InodeId(5), name: FileName::new(b"daily").unwrap(), every: 2, keep: 3 };
        let (key, value) = (key(schedule.directory, &schedule.name), encode(&schedule));
        let rest = [0, 0, 0, 0, 0, 0, 0, 5, b'd', b'a', b'i', b'l', b'y'];
        assert_eq!(key, [&[255, 255, 255, 255, 0x50, 0, 0, 0, 0, 0, 0, 0, 0][..], &rest].concat());
        assert_eq!(value, [1, 2, 0, 0, 0, 3, 0, 0, 0]);
        assert_eq!(decode(&key[PREFIX_BYTES..], &value).unwrap(), schedule);
        assert!(decode(&rest[..8], &value).is_err() && decode(&rest, &value[1..]).is_err());
    }
}
