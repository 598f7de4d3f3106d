//! A directory's delegation, stored in the tail of its inode.
//!
//! Value: holder u64, then ranges (next, end) u64 of reserved, unused inode ids. The tail is empty
//! without a delegation. While the flag [`DELEGATED`](super::inode::DELEGATED) is set, other
//! clients need a recall. Without the flag the delegation is revoked, and the holder may only
//! deliver its earlier changes.
//! Invariant: the ranges ascend, and none is empty.

use pando_types::limits::RESERVES_PER_DIRECTORY_MAX;
use pando_types::{InodeId, SessionId};

use super::layout::Fields;
use crate::error::Corrupt;

/// The holder of a delegation and its reserved inode ids.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delegation {
    pub holder: SessionId,
    /// Half-open ranges of ids.
    runs: Vec<(u64, u64)>,
}

impl Delegation {
    /// A delegation without reserved ids.
    pub fn new(holder: SessionId) -> Delegation {
        Delegation { holder, runs: Vec::new() }
    }

    /// The inverse of [`Delegation::encode`]; `None` for an empty tail.
    pub fn decode(tail: &[u8]) -> Result<Option<Delegation>, Corrupt> {
        if tail.is_empty() {
            return Ok(None);
        }
        let mut fields = Fields::key("delegation key", tail);
        let mut delegation = Delegation::new(SessionId(fields.u64()?));
        while !fields.is_empty() {
            delegation.runs.push((fields.u64()?, fields.u64()?));
        }
        let ends = delegation.runs.iter().flat_map(|(next, end)| [*next, *end]);
        match ends.is_sorted_by(|a, b| a < b) && delegation.runs.len() <= RESERVES_PER_DIRECTORY_MAX {
            true => Ok(Some(delegation)),
            false => Err(Corrupt("a delegation has reserved ids twice".into())),
        }
    }

    /// Encodes the inode's tail.
    pub fn encode(&self) -> Vec<u8> {
        let runs = self.runs.iter().flat_map(|(next, end)| [*next, *end]);
        std::iter::once(self.holder.0).chain(runs).flat_map(u64::to_le_bytes).collect()
    }

    /// Adds newly allocated ids. Returns false if there are too many ranges.
    pub fn reserve(&mut self, first: InodeId, count: u32) -> bool {
        let (end, full) = (first.0 + u64::from(count), self.runs.len() == RESERVES_PER_DIRECTORY_MAX);
        match self.runs.last_mut() {
            Some((_, last)) if *last == first.0 => *last = end,
            _ if full => return false,
            _ => self.runs.push((first.0, end)),
        }
        true
    }

    /// Whether an id is reserved and not used yet.
    pub fn has_reserved(&self, inode: InodeId) -> bool {
        self.runs.iter().any(|(next, end)| (*next..*end).contains(&inode.0))
    }

    /// Uses an id and drops all lower ids. Returns false if the id is not reserved.
    pub fn take(&mut self, inode: InodeId) -> bool {
        let Some(at) = self.runs.iter().position(|(next, end)| (*next..*end).contains(&inode.0)) else { return false };
        self.runs.drain(..at);
        self.runs[0].0 = inode.0 + 1;
        if self.runs[0].0 == self.runs[0].1 {
            self.runs.remove(0);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let mut delegation = Delegation::new(SessionId(0x0102));
        assert!(delegation.reserve(InodeId(5), 2));
        let bytes = [[2, 1, 0, 0, 0, 0, 0, 0], [5, 0, 0, 0, 0, 0, 0, 0], [7, 0, 0, 0, 0, 0, 0, 0]].concat();
        assert_eq!(delegation.encode(), bytes);
        assert_eq!(Delegation::decode(&bytes).unwrap(), Some(delegation));
        assert_eq!(Delegation::decode(&[]).unwrap(), None);
        assert!(Delegation::decode(&bytes[..9]).is_err());
        assert!(Delegation::decode(&[&bytes[..], &bytes[8..]].concat()).is_err(), "the same run twice");
    }

    #[test]
    fn taking_an_id_drops_it_and_all_lower_ids() {
        let mut delegation = Delegation::new(SessionId(1));
        assert!(delegation.reserve(InodeId(10), 3) && delegation.reserve(InodeId(13), 1));
        assert!(delegation.reserve(InodeId(20), 2));
        assert!(delegation.take(InodeId(11)));
        assert!(!delegation.take(InodeId(10)) && !delegation.take(InodeId(11)) && !delegation.take(InodeId(14)));
        assert!(delegation.take(InodeId(13)) && !delegation.take(InodeId(12)));
        assert!(delegation.take(InodeId(20)) && delegation.take(InodeId(21)) && !delegation.take(InodeId(22)));
        assert_eq!(delegation, Delegation::new(SessionId(1)));
        for run in 0..RESERVES_PER_DIRECTORY_MAX as u64 {
            assert!(delegation.reserve(InodeId(100 + run * 10), 1));
        }
        assert!(!delegation.reserve(InodeId(1000), 1));
    }
}
