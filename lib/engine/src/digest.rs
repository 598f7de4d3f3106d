//! A digest of a shard's state, computed from a view in steps of bounded size.
//!
//! It detects accidents, not forgery. Invariant: replicas that have applied the same entries have
//! the same digest, whatever their batches, their steps and the other shards in their store.

use std::ops::ControlFlow;

use pando_types::ShardId;
use pando_types::comparison::Comparison;

use crate::error::ReadError;
use crate::keys::usage::SlotUsage;
use crate::keys::{self, KeyKind};
use crate::kv::View;
use crate::read;

/// A digest in progress. Every call must be given the same view.
pub struct Digest {
    /// The key ranges still to be hashed, the next one last.
    ranges: Vec<(Vec<u8>, Vec<u8>)>,
    hash: u64,
}

impl Digest {
    /// Begins a digest of the records that an image of the shard would hold.
    pub fn new(view: &impl View, shard: ShardId) -> Result<Digest, ReadError> {
        Ok(Digest { ranges: keys::of_owner(&read::slots(view, shard)?, shard), hash: 0 })
    }

    /// Hashes about `bytes_max` more bytes. Returns the digest once everything is hashed.
    pub fn step(&mut self, view: &impl View, bytes_max: usize) -> Result<Option<u64>, ReadError> {
        let mut bytes = 0;
        while let Some((from, to)) = self.ranges.last_mut() {
            let (mut hash, mut next) = (self.hash, None);
            view.scan_uncached(from, to, &mut |key, value| {
                if bytes > bytes_max {
                    next = Some(key.to_vec());
                    return ControlFlow::Break(());
                }
                bytes += key.len() + value.len();
                if !is_empty_usage(key, value) {
                    hash = absorb(absorb(hash, key), value);
                }
                ControlFlow::Continue(())
            })?;
            self.hash = hash;
            if let Some(next) = next {
                *from = next;
                return Ok(None);
            }
            self.ranges.pop();
        }
        Ok(Some(self.hash))
    }
}

/// The last comparison in which the shard's replicas differed, unless they agree again.
pub fn divergence(view: &impl View, shard: ShardId) -> Result<Option<Comparison>, ReadError> {
    let value = view.get(&keys::divergence::key(shard))?;
    Ok(value.map(|value| keys::divergence::decode(&value)).transpose()?)
}

/// A usage of zero means the same as none. Whether a split writes one for a slot that has only a
/// counter depends on how entries were batched.
fn is_empty_usage(key: &[u8], value: &[u8]) -> bool {
    matches!(keys::split(key), Ok((_, KeyKind::Usage, ..))) && value == SlotUsage::default().encode()
}

fn absorb(hash: u64, bytes: &[u8]) -> u64 {
    bytes.chunks(8).fold(mix(hash ^ bytes.len() as u64), |hash, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(hash ^ u64::from_le_bytes(word))
    })
}

/// SplitMix64's finalizer. It is a bijection, so one changed word always changes the digest.
fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
