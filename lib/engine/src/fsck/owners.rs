//! Reads the inodes that own the records of the pass.
//!
//! They are asked for in ascending order. While their ids are near each other, a range is read
//! ahead, which costs far less than a read for each.
//! Invariant: it holds at most [`RANGE_IDS_MAX`] inodes.

use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};

use pando_types::InodeId;

use crate::keys::inode::{self, Inode};
use crate::keys::owner;
use crate::kv::{KvError, View};

/// 4 MiB if all these inodes have the most inline data.
const RANGE_IDS_MAX: u64 = 256;
/// Passing this many inodes costs about as much as reading one by itself.
const GAP_MAX: u64 = 8;

#[derive(Default)]
pub(super) struct OwnerReader {
    /// The ids after the last owner that were read ahead, and the intact inodes among them.
    range: Range<u64>,
    inodes: VecDeque<(InodeId, Inode)>,
    /// The first id since the last large gap. No more is read ahead than lies behind it.
    run_start: u64,
}

impl OwnerReader {
    /// A damaged inode counts as absent; the pass reports it separately.
    pub fn read(&mut self, view: &impl View, id: InodeId) -> Result<Option<Inode>, KvError> {
        if id.0.checked_sub(self.range.start).is_none_or(|gap| gap > GAP_MAX) {
            self.run_start = id.0;
        }
        let next = id.0.saturating_add(1);
        if !self.range.contains(&id.0) {
            let length = (id.0 - self.run_start).min(RANGE_IDS_MAX);
            let end = InodeId(id.0.saturating_add(length));
            if end.0 - id.0 <= GAP_MAX || end.slot() != id.slot() {
                self.range = next..next;
                return Ok(view.get(&inode::key(id))?.and_then(|value| Inode::decode(&value).ok()));
            }
            self.read_range(view, id, end)?;
        }
        self.range.start = next;
        while self.inodes.pop_front_if(|(other, _)| *other < id).is_some() {}
        Ok(self.inodes.pop_front_if(|(other, _)| *other == id).map(|(_, inode)| inode))
    }

    fn read_range(&mut self, view: &impl View, first: InodeId, end: InodeId) -> Result<(), KvError> {
        self.inodes.clear();
        self.range = first.0..end.0;
        view.scan_uncached(&inode::key(first), &inode::key(end), &mut |key, value| {
            if let Ok((id, [])) = owner(key)
                && let Ok(inode) = Inode::decode(value)
            {
                self.inodes.push_back((id, inode));
            }
            ControlFlow::Continue(())
        })?;
        debug_assert!(self.inodes.len() as u64 <= RANGE_IDS_MAX);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pando_types::{FileKind, Generation, SlotId, Timestamp};
    use proptest::prelude::*;

    use super::*;
    use crate::keys::inode::Head;
    use crate::kv::mem::MemKv;
    use crate::kv::{Batch, Kv};

    proptest! {
        #[test]
        fn any_order_of_owners_finds_exactly_the_stored_inodes(
            is_stored in proptest::collection::vec(any::<bool>(), 1000),
            steps in proptest::collection::vec(prop_oneof![60 => 1i64..4, 1 => -40i64..40], 500),
        ) {
            // The ids cross the end of a slot.
            let id = |number: usize| InodeId(InodeId::new(SlotId(1), 0).0 - 700 + number as u64);
            let mut batch = Batch::default();
            for number in (0..1000).filter(|number| is_stored[*number]) {
                let head = Head { uid: number as u32, ..Head::new(FileKind::File, Timestamp(0), Generation::FIRST) };
                batch.put(inode::key(id(number)), Inode { head, tail: Vec::new() }.encode());
            }
            let kv = MemKv::new();
            kv.write(batch).unwrap();
            let mut reader = OwnerReader::default();
            let mut number = 0;
            for step in steps {
                number = (number as i64 + step).rem_euclid(1000) as usize;
                let found = reader.read(&kv.view(), id(number)).unwrap().map(|inode| inode.head.uid);
                prop_assert_eq!(found, is_stored[number].then_some(number as u32));
            }
        }
    }
}
