//! A sparse bitmap of inode ids. It is stored in blocks because the ids of a slot are dense.

use std::collections::BTreeMap;

const BLOCK_BITS: u64 = 4096;

#[derive(Default)]
pub(super) struct InodeSet {
    blocks: BTreeMap<u64, [u64; BLOCK_BITS as usize / 64]>,
}

impl InodeSet {
    /// Adds an id. Returns whether it is new.
    pub fn set(&mut self, id: u64) -> bool {
        let block = self.blocks.entry(id / BLOCK_BITS).or_insert([0; BLOCK_BITS as usize / 64]);
        let (word, bit) = (&mut block[(id % BLOCK_BITS) as usize / 64], 1 << (id % 64));
        let new = *word & bit == 0;
        *word |= bit;
        new
    }

    pub fn remove(&mut self, id: u64) {
        if let Some(block) = self.blocks.get_mut(&(id / BLOCK_BITS)) {
            block[(id % BLOCK_BITS) as usize / 64] &= !(1 << (id % 64));
        }
    }

    pub fn has(&self, id: u64) -> bool {
        self.blocks
            .get(&(id / BLOCK_BITS))
            .is_some_and(|block| block[(id % BLOCK_BITS) as usize / 64] & (1 << (id % 64)) != 0)
    }

    /// The ids in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u64> {
        let words = self.blocks.iter().flat_map(|(at, block)| block.iter().zip(at * (BLOCK_BITS / 64)..));
        words
            .filter(|(word, _)| **word != 0)
            .flat_map(|(word, at)| (0..64).filter(move |bit| word & (1 << bit) != 0).map(move |bit| at * 64 + bit))
    }
}

#[cfg(test)]
mod tests {
    use super::InodeSet;

    #[test]
    fn remembers_ids() {
        let mut bits = InodeSet::default();
        for id in [u64::MAX, 5, 4096, 63, 64] {
            assert!(bits.set(id) && !bits.set(id) && bits.has(id));
        }
        assert!(!bits.has(6));
        assert_eq!(bits.iter().collect::<Vec<_>>(), [5, 63, 64, 4096, u64::MAX]);
        bits.remove(63);
        assert_eq!(bits.iter().collect::<Vec<_>>(), [5, 64, 4096, u64::MAX]);
    }
}
