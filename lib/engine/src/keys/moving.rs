//! Moving: a directory whose names are moving to its fragments, and the end of the frozen batch.
//!
//! Key: shard; directory u64. Value: version, a `Cut` in `pando_types::codec`.
//! Invariants: the shard owns the directory, which has a fragment map. Frozen names do not change.

use pando_types::fragments::Cut;
use pando_types::{Format, FormatVersion, InodeId, ShardId, codec};

use super::layout::Fields;
use super::{KeyKind, PREFIX_BYTES, of_shard};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::Moving.only();

pub fn key(shard: ShardId, directory: InodeId) -> Vec<u8> {
    let mut key = of_shard(KeyKind::Moving, shard, 8);
    key.extend_from_slice(&directory.0.to_be_bytes());
    key
}

/// The key prefix of a shard's records.
pub fn prefix(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::Moving, shard, 0)
}

/// The directory of a key.
pub fn parse(key: &[u8]) -> Result<InodeId, Corrupt> {
    let mut fields = Fields::key("moving names key", key.get(PREFIX_BYTES..).unwrap_or_default());
    let directory = fields.key_inode()?;
    fields.end()?;
    Ok(directory)
}

pub fn encode(held: &Cut) -> Vec<u8> {
    [vec![VERSION.number], codec::encode(VERSION, held)].concat()
}

pub fn decode(bytes: &[u8]) -> Result<Cut, Corrupt> {
    let rest = Fields::value(Format::Moving, bytes)?.rest();
    codec::decode(Format::Moving, rest).map_err(|error| Corrupt(format!("moving names: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::FileName;
    use proptest::prelude::*;

    #[test]
    fn golden() {
        let directory = [0, 0, 0, 0, 0, 0, 0, 5];
        let head = [255, 255, 255, 255, 0x4c, 0, 0, 0, 0, 0, 0, 0, 1];
        assert_eq!(key(ShardId(1), InodeId(5)), [&head[..], &directory].concat());
        assert_eq!(encode(&Cut::Start), [1, 1, 0]);
        assert_eq!(encode(&Cut::After(FileName::new(b"x").unwrap())), [1, 1, 1, 1, b'x']);
        assert_eq!(encode(&Cut::End), [1, 1, 2]);
    }

    proptest! {
        #[test]
        fn round_trip(directory: u64, name in proptest::collection::vec(48u8..=255, 1..255)) {
            prop_assert_eq!(parse(&key(ShardId(1), InodeId(directory))).unwrap(), InodeId(directory));
            let held = Cut::After(FileName::new(&name).unwrap());
            prop_assert_eq!(decode(&encode(&held)).unwrap(), held);
        }

        #[test]
        fn any_bytes_decode_or_are_corrupt(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _ = (parse(&bytes), decode(&bytes));
        }
    }
}
