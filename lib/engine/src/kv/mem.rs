//! A store in memory with fault injection, for tests and the simulation.
//!
//! [`MemKv::after_crash`] simulates a crash. Views are copy-on-write: a write copies the map if a
//! view exists.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use super::{Batch, BatchWrite, Kv, KvError, Record, ScanVisitor, View};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug, Default)]
pub struct MemKv {
    state: Mutex<MemState>,
    keys_used: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
struct MemState {
    map: Arc<Map>,
    /// As of the last flush.
    durable: Arc<Map>,
    writes_until_fault: Option<u64>,
    /// The number of future views whose reads fail.
    unreadable: u64,
}

impl MemKv {
    /// An empty store.
    pub fn new() -> MemKv {
        MemKv::default()
    }

    /// Makes all writes and flushes fail after this many more writes. `None` ends the fault.
    pub fn fail_after(&self, writes: Option<u64>) {
        self.lock().writes_until_fault = writes;
    }

    /// Makes point reads fail in the next `views` views.
    pub fn fail_reads(&self, views: u64) {
        self.lock().unreadable = views;
    }

    /// A new store with only the flushed data, as after a crash.
    pub fn after_crash(&self) -> MemKv {
        let durable = self.lock().durable.clone();
        MemKv {
            state: Mutex::new(MemState { map: durable.clone(), durable, ..MemState::default() }),
            ..MemKv::default()
        }
    }

    /// The bytes of the keys and values of `[from, to)`.
    pub fn bytes(&self, from: &[u8], to: &[u8]) -> u64 {
        self.lock().map.range(from.to_vec()..to.to_vec()).map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    /// How many keys have been read or written.
    pub fn keys_used(&self) -> u64 {
        self.keys_used.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, MemState> {
        self.state.lock().expect("no code under this lock panics")
    }
}

impl Kv for MemKv {
    type View<'a> = MemView;

    fn view(&self) -> MemView {
        let mut state = self.lock();
        let is_unreadable = state.unreadable > 0;
        state.unreadable = state.unreadable.saturating_sub(1);
        MemView { map: state.map.clone(), is_unreadable, keys_used: self.keys_used.clone() }
    }

    fn write(&self, batch: Batch) -> Result<(), KvError> {
        let mut state = self.lock();
        match &mut state.writes_until_fault {
            Some(0) => return Err(KvError::Injected),
            Some(left) => *left -= 1,
            None => {}
        }
        self.keys_used.fetch_add(batch.0.len() as u64, Ordering::Relaxed);
        let map = Arc::make_mut(&mut state.map);
        for change in batch.0 {
            match change {
                BatchWrite::Put(key, value) => drop(map.insert(key, value)),
                BatchWrite::Delete(key) => drop(map.remove(&key)),
                BatchWrite::DeleteRange(from, to) if from < to => drop(map.extract_if(from..to, |_, _| true).count()),
                BatchWrite::DeleteRange(..) => {}
            }
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), KvError> {
        let mut state = self.lock();
        if state.writes_until_fault == Some(0) {
            return Err(KvError::Injected);
        }
        state.durable = state.map.clone();
        Ok(())
    }
}

/// A view of a [`MemKv`].
#[derive(Debug, Clone)]
pub struct MemView {
    map: Arc<Map>,
    is_unreadable: bool,
    keys_used: Arc<AtomicU64>,
}

impl View for MemView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        self.keys_used.fetch_add(1, Ordering::Relaxed);
        if self.is_unreadable { Err(KvError::Injected) } else { Ok(self.map.get(key).cloned()) }
    }

    fn multi_get(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>, KvError> {
        keys.iter().map(|key| self.get(key)).collect()
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), KvError> {
        if from < to {
            for (key, value) in self.map.range::<[u8], _>((Included(from), Excluded(to))) {
                self.keys_used.fetch_add(1, Ordering::Relaxed);
                if let ControlFlow::Break(()) = visit(key, value) {
                    break;
                }
            }
        }
        Ok(())
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Record>, KvError> {
        if from >= to {
            return Ok(None);
        }
        self.keys_used.fetch_add(1, Ordering::Relaxed);
        let mut range = self.map.range::<[u8], _>((Included(from), Excluded(to)));
        Ok(range.next_back().map(|(key, value)| (key.clone(), value.clone())))
    }
}
