//! A bounded map for hints that keeps the most recently inserted keys.
//!
//! It has a young and an old half. When the young half is full, it replaces the old half.

use std::collections::HashMap;
use std::hash::Hash;

use ahash::RandomState;
use parking_lot::{Mutex, MutexGuard};

/// A map that forgets old keys.
pub(crate) struct Recent<K, V> {
    generations: Mutex<Generations<K, V>>,
    generation_max: usize,
}

struct Generations<K, V> {
    young: HashMap<K, V, RandomState>,
    old: HashMap<K, V, RandomState>,
}

impl<K: Hash + Eq, V: Clone> Recent<K, V> {
    /// Remembers at least the last `entries` keys, at most twice as many.
    pub(crate) fn new(entries: usize) -> Recent<K, V> {
        let generations = Mutex::new(Generations { young: HashMap::default(), old: HashMap::default() });
        Recent { generations, generation_max: entries }
    }

    pub(crate) fn insert(&self, key: K, value: V) {
        let mut generations = self.lock();
        if generations.young.len() >= self.generation_max && !generations.young.contains_key(&key) {
            generations.old = std::mem::take(&mut generations.young);
        }
        generations.young.insert(key, value);
    }

    /// The value of a key, which then counts as inserted now.
    pub(crate) fn find_or_insert(&self, key: K, make: impl FnOnce() -> V) -> V {
        let mut generations = self.lock();
        if let Some(value) = generations.young.get(&key) {
            return value.clone();
        }
        let value = generations.old.remove(&key).unwrap_or_else(make);
        if generations.young.len() >= self.generation_max {
            generations.old = std::mem::take(&mut generations.young);
        }
        generations.young.insert(key, value.clone());
        value
    }

    pub(crate) fn find(&self, key: &K) -> Option<V> {
        let generations = self.lock();
        generations.young.get(key).or_else(|| generations.old.get(key)).cloned()
    }

    /// Removes a key and returns its latest value.
    pub(crate) fn remove(&self, key: &K) -> Option<V> {
        let mut generations = self.lock();
        let old = generations.old.remove(key);
        generations.young.remove(key).or(old)
    }

    fn lock(&self) -> MutexGuard<'_, Generations<K, V>> {
        self.generations.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_keeps_recent_keys_and_is_bounded() {
        let recent = Recent::new(4);
        for key in 0..100 {
            recent.insert(key, key * 2);
            for last in (key - 3).max(0)..=key {
                assert_eq!(recent.find(&last), Some(last * 2));
            }
            let generations = recent.lock();
            assert!(generations.young.len() + generations.old.len() <= 8);
        }
        assert_eq!(recent.remove(&99), Some(198));
        assert_eq!(recent.find(&99), None);
        assert_eq!(recent.find(&0), None);
    }
}
