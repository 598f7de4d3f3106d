//! Removed: marks a replica whose log and state are being deleted, so that a restart continues the
//! deletion.
//!
//! Key: shard. Value: version. It is not part of the shard's state: images and fsck skip it.

use pando_types::{Format, FormatVersion, ShardId};

use super::{KeyKind, of_shard};

const VERSION: &FormatVersion = Format::Removed.only();

pub fn key(shard: ShardId) -> Vec<u8> {
    of_shard(KeyKind::Removed, shard, 0)
}

pub fn encode() -> Vec<u8> {
    vec![VERSION.number]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden() {
        assert_eq!(key(ShardId(1)), [255, 255, 255, 255, 0x4b, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!(encode(), [1]);
    }
}
