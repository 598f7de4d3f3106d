//! Removes outdated entries from a table in the leader's memory, at constant cost per insertion.
//!
//! Not for correctness: an outdated entry may stay, so readers check entries themselves.

use std::collections::HashMap;
use std::hash::Hash;

/// Sweeps the table only when it is full, then reserves capacity for twice the remaining entries.
pub(crate) fn before_insert<K: Hash + Eq, V>(table: &mut HashMap<K, V>, mut is_live: impl FnMut(&V) -> bool) {
    if table.len() == table.capacity() {
        table.retain(|_, value| is_live(value));
        table.reserve(table.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_per_insertion_is_constant_and_the_table_is_bounded() {
        let (mut table, mut checks) = (HashMap::new(), 0);
        for key in 0..20_000 {
            before_insert(&mut table, |inserted| {
                checks += 1;
                key - inserted < 1000
            });
            table.insert(key, key);
            assert!(table.len() < 8000);
        }
        assert!(checks < 3 * 20_000, "{checks}");
    }
}
