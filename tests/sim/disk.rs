//! A simulated disk for a node's log, which can fail and loses unsynced writes in a crash.
//!
//! Writes are readable immediately, and durable after a sync, which takes time. A crash keeps the
//! synced batches and a random prefix of the others, as a write-ahead log does.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use pando_raft::{DiskBatch, DiskChange, DiskRecord, LogDisk, Synced, VisitRecord};

use crate::random::Random;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// The condition of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    Healthy,
    /// Little space is left.
    NearlyFull,
    /// Writes fail.
    Full,
    /// Syncs fail.
    Failing,
}

/// The log disk of one simulated node.
pub struct SimDisk {
    me: Weak<SimDisk>,
    random: Arc<Random>,
    state: Mutex<DiskState>,
}

struct DiskState {
    live: Map,
    durable: Map,
    /// The batches that are not yet in `durable`.
    unsynced: VecDeque<DiskBatch>,
    waiting: Vec<Synced>,
    syncing: bool,
    health: Health,
    /// Each sync takes at least this long.
    delay: Duration,
    /// The node has crashed: writes of its remaining tasks fail, and their syncs never complete.
    has_crashed: bool,
}

impl SimDisk {
    pub fn new(random: Arc<Random>) -> Arc<SimDisk> {
        SimDisk::with(random, Map::new())
    }

    fn with(random: Arc<Random>, content: Map) -> Arc<SimDisk> {
        let state = DiskState {
            live: content.clone(),
            durable: content,
            unsynced: VecDeque::new(),
            waiting: Vec::new(),
            syncing: false,
            health: Health::Healthy,
            delay: Duration::ZERO,
            has_crashed: false,
        };
        Arc::new_cyclic(|me| SimDisk { me: me.clone(), random, state: Mutex::new(state) })
    }

    /// Simulates a crash, and returns the disk that the restarted node finds.
    pub fn after_crash(&self) -> Arc<SimDisk> {
        let mut state = self.lock();
        state.has_crashed = true;
        let mut content = std::mem::take(&mut state.durable);
        let kept = self.random.below(state.unsynced.len() as u64 + 1) as usize;
        state.unsynced.iter().take(kept).for_each(|batch| apply(&mut content, batch));
        SimDisk::with(self.random.clone(), content)
    }

    pub fn is_nearly_full(&self) -> bool {
        self.lock().health == Health::NearlyFull
    }

    pub fn set(&self, health: Health) {
        self.lock().health = health;
    }

    /// Also applies to the running sync.
    pub fn set_delay(&self, delay: Duration) {
        self.lock().delay = delay;
    }

    /// Whether a group's log has been purged. The log format fixes the kind byte of that record.
    pub fn has_purged(&self) -> bool {
        self.lock().live.keys().any(|key| key.get(4) == Some(&3))
    }

    pub fn is_writable(&self) -> bool {
        matches!(self.lock().health, Health::Healthy | Health::NearlyFull)
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().unwrap()
    }

    async fn sync(self: Arc<SimDisk>) {
        loop {
            let (waiting, batches) = {
                let mut state = self.lock();
                (std::mem::take(&mut state.waiting), state.unsynced.len())
            };
            if waiting.is_empty() {
                self.lock().syncing = false;
                return;
            }
            let slow = if self.random.one_in(40) { 40_000 } else { 3_000 };
            tokio::time::sleep(Duration::from_micros(self.random.between(50, slow))).await;
            let begun = tokio::time::Instant::now();
            while begun.elapsed() < self.lock().delay {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            let result = {
                let state = &mut *self.lock();
                match state.health {
                    _ if state.has_crashed => return,
                    Health::Healthy | Health::NearlyFull => {
                        state.unsynced.drain(..batches).for_each(|batch| apply(&mut state.durable, &batch));
                        None
                    }
                    Health::Full => Some(io::ErrorKind::StorageFull),
                    // As in Linux, failed writes stay readable but never become durable.
                    Health::Failing => {
                        state.unsynced.drain(..batches);
                        Some(io::ErrorKind::Other)
                    }
                }
            };
            waiting.into_iter().for_each(|done| done(result.map_or(Ok(()), |kind| Err(kind.into()))));
        }
    }
}

fn apply(map: &mut Map, batch: &DiskBatch) {
    for change in &batch.0 {
        match change {
            DiskChange::Put(key, value) => drop(map.insert(key.clone(), value.clone())),
            DiskChange::DeleteRange(from, to) if from < to => {
                let _ = map.extract_if(from.clone()..to.clone(), |_, _| true).count();
            }
            DiskChange::DeleteRange(..) => {}
        }
    }
}

impl LogDisk for SimDisk {
    fn write(&self, batch: DiskBatch) -> io::Result<()> {
        let mut state = self.lock();
        if state.has_crashed || state.health == Health::Full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        apply(&mut state.live, &batch);
        state.unsynced.push_back(batch);
        Ok(())
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.lock().live.get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut VisitRecord<'_>) -> io::Result<()> {
        if from < to {
            for (key, value) in self.lock().live.range(from.to_vec()..to.to_vec()) {
                if let ControlFlow::Break(()) = visit(key, value) {
                    break;
                }
            }
        }
        Ok(())
    }

    fn last(&self, from: &[u8], to: &[u8]) -> io::Result<Option<DiskRecord>> {
        let state = self.lock();
        let last = (from < to).then(|| state.live.range(from.to_vec()..to.to_vec()).next_back()).flatten();
        Ok(last.map(|(key, value)| (key.clone(), value.clone())))
    }

    fn sync_then(&self, done: Synced) {
        let mut state = self.lock();
        state.waiting.push(done);
        if !std::mem::replace(&mut state.syncing, true)
            && let Some(me) = self.me.upgrade()
        {
            tokio::spawn(me.sync());
        }
    }
}
