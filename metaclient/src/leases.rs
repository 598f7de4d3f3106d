//! The client leases that this client holds: the directories whose answers it may cache.
//!
//! An answer may be cached if the lease on its directory was held before the request was sent, and
//! is still held. The leader recalls the lease before another client changes the directory.
//!
//! Not here: polling for recalls (`recall_loop.rs`), and the caches themselves.
//!
//! Invariants: a lease is invalid if its shard has not answered for [`DELEGATION_TTL_MS`]. A lease
//! is ignored if a recall arrived while its request was in progress.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use pando_types::limits::{DELEGATION_TTL_MS, LEASE_MS};
use pando_types::{InodeId, ShardId};

use crate::boot_clock::BootInstant;

/// The most leases held, at about 50 bytes each. Further ones are ignored until some expire.
const LEASES_MAX: usize = 256 << 10;
/// The least time between two sweeps of a full table, because a sweep visits every lease.
const SWEEP_PAUSE: Duration = Duration::from_secs(5);
const LEASE: Duration = Duration::from_millis(LEASE_MS);
const TTL: Duration = Duration::from_millis(DELEGATION_TTL_MS);

/// A front end that keeps names and attributes: a kernel behind a mount.
pub trait Keeper: Send + Sync {
    /// What was kept under leases on these directories is outdated. Returns when nobody is answered from it any more, and does not wait
    /// for requests in progress.
    fn drop_kept(&self, directories: &[InodeId]);
    /// The same for everything.
    fn drop_all(&self);
}

/// A logical time that orders requests against the arrival of leases.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(u64);

impl Moment {
    /// Before any lease.
    pub const FIRST: Moment = Moment(0);

    /// The following moment.
    pub fn next(self) -> Moment {
        Moment(self.0 + 1)
    }
}

/// The table of leases, by directory.
#[derive(Default)]
pub(crate) struct Leases {
    clock: AtomicU64,
    recalls: AtomicU64,
    held: DashMap<InodeId, Held>,
    swept: Mutex<Option<Instant>>,
    /// For each shard, when the last answered poll was sent.
    heard: DashMap<ShardId, BootInstant>,
    keeper: OnceLock<Arc<dyn Keeper>>,
}

struct Held {
    since: Moment,
    renewed: Instant,
}

impl Leases {
    /// Who keeps what; without one no lease is asked for. The first call counts.
    pub(crate) fn attach(&self, keeper: Arc<dyn Keeper>) {
        let _ = self.keeper.set(keeper);
    }

    /// Whether this client asks for leases.
    pub(crate) fn are_wanted(&self) -> bool {
        self.keeper.get().is_some()
    }

    /// The current moment. Read it before sending a request whose answer is to be cached.
    pub(crate) fn now(&self) -> Moment {
        Moment(self.clock.load(Ordering::Acquire))
    }

    /// Returns a moment later than all that were read so far.
    pub(crate) fn advance(&self) -> Moment {
        Moment(self.clock.fetch_add(1, Ordering::AcqRel)).next()
    }

    /// Read this before sending a request, and pass it to [`Leases::accept`] with the answer.
    pub(crate) fn recalls(&self) -> u64 {
        self.recalls.load(Ordering::Acquire)
    }

    /// Records the leases that came with an answer.
    pub(crate) fn accept(&self, leases: &[InodeId], recalls: u64) {
        let now = Instant::now();
        for directory in leases {
            if self.held.contains_key(directory) || self.has_room(now) {
                let mut held =
                    self.held.entry(*directory).or_insert_with(|| Held { since: self.advance(), renewed: now });
                held.renewed = now;
            }
            // Check after the insert: a recall that this check misses removes the lease itself.
            if self.recalls() != recalls {
                self.held.remove(directory);
            }
        }
    }

    fn has_room(&self, now: Instant) -> bool {
        if self.held.len() < LEASES_MAX {
            return true;
        }
        let mut swept = self.swept.lock().unwrap_or_else(PoisonError::into_inner);
        if swept.is_some_and(|at| now < at + SWEEP_PAUSE) {
            return false;
        }
        *swept = Some(now);
        drop(swept);
        self.held.retain(|_, held| now.saturating_duration_since(held.renewed) < LEASE);
        self.held.len() < LEASES_MAX
    }

    /// Whether an answer about a directory may be cached, if its request was sent after `since`.
    pub(crate) fn covers(&self, directory: InodeId, shard: ShardId, since: Moment) -> bool {
        let held = self.held.get(&directory).is_some_and(|held| held.since <= since && held.renewed.elapsed() < LEASE);
        held && self.heard.get(&shard).is_some_and(|heard| heard.elapsed() < TTL)
    }

    /// Records that a shard answered a poll sent at `sent`, so its leases are still valid.
    pub(crate) fn hear(&self, shard: ShardId, sent: BootInstant) {
        self.heard.insert(shard, sent);
    }

    /// Removes the leases on directories that other clients may now change.
    pub(crate) fn drop_kept(&self, directories: &[InodeId]) {
        if directories.is_empty() {
            return;
        }
        self.recalls.fetch_add(1, Ordering::AcqRel);
        for directory in directories {
            self.held.remove(directory);
        }
        if let Some(keeper) = self.keeper.get() {
            keeper.drop_kept(directories);
        }
    }

    /// Removes all leases that a shard granted.
    pub(crate) fn lose(&self, shard: ShardId, shard_of: impl Fn(InodeId) -> ShardId) {
        self.heard.remove(&shard);
        self.recalls.fetch_add(1, Ordering::AcqRel);
        self.held.retain(|directory, _| shard_of(*directory) != shard);
        // Not only its own: what it had may have come from another shard, and gone to a third.
        if let Some(keeper) = self.keeper.get() {
            keeper.drop_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    const DIR: InodeId = InodeId(7);
    const SHARD: ShardId = ShardId(0);

    fn leased() -> Leases {
        let leases = Leases::default();
        leases.hear(SHARD, BootInstant::now());
        leases.accept(&[DIR], leases.recalls());
        leases
    }

    #[test]
    fn only_what_was_asked_under_a_lease_is_kept() {
        let leases = Leases::default();
        let before = leases.now();
        leases.hear(SHARD, BootInstant::now());
        leases.accept(&[DIR], leases.recalls());
        assert!(!leases.covers(DIR, SHARD, before), "it may have changed before the lease was given");
        let since = leases.now();
        assert!(leases.covers(DIR, SHARD, since) && !leases.covers(InodeId(8), SHARD, since));
        leases.accept(&[DIR], leases.recalls());
        assert!(leases.covers(DIR, SHARD, since), "a renewal interrupts nothing");
        leases.drop_kept(&[DIR]);
        assert!(!leases.covers(DIR, SHARD, since));
    }

    #[test]
    fn a_lease_that_is_overtaken_by_its_recall_is_not_taken() {
        let leases = leased();
        let sent = leases.recalls();
        leases.drop_kept(&[DIR]);
        leases.accept(&[DIR], sent);
        assert!(!leases.covers(DIR, SHARD, leases.now()));
    }

    #[test]
    fn nothing_is_kept_of_a_shard_that_is_silent() {
        let leases = leased();
        leases.hear(SHARD, BootInstant::now().checked_sub(TTL).expect("the machine has run for some seconds"));
        assert!(!leases.covers(DIR, SHARD, leases.now()));
    }

    #[derive(Default)]
    struct Kernel(Mutex<Vec<Vec<InodeId>>>);

    impl Keeper for Kernel {
        fn drop_kept(&self, directories: &[InodeId]) {
            self.0.lock().unwrap().push(directories.to_vec());
        }

        fn drop_all(&self) {
            self.0.lock().unwrap().push(Vec::new());
        }
    }

    #[test]
    fn whoever_keeps_something_is_told() {
        let (leases, kernel) = (leased(), Arc::new(Kernel::default()));
        leases.attach(kernel.clone());
        leases.drop_kept(&[DIR]);
        leases.accept(&[DIR], leases.recalls());
        leases.lose(SHARD, |_| SHARD);
        assert!(!leases.covers(DIR, SHARD, leases.now()));
        assert_eq!(*kernel.0.lock().unwrap(), [vec![DIR], vec![]]);
    }

    #[test]
    fn full_table_renews_its_leases_and_is_not_swept_for_every_answer() {
        let (leases, renewed) = (Leases::default(), Instant::now());
        for inode in 0..LEASES_MAX as u64 {
            leases.held.insert(InodeId(inode), Held { since: Moment::FIRST, renewed });
        }
        leases.accept(&[DIR], leases.recalls());
        assert!(leases.held.get(&DIR).unwrap().renewed > renewed);
        assert!(!leases.has_room(renewed + LEASE - SWEEP_PAUSE / 2));
        assert!(!leases.has_room(renewed + LEASE), "they have run out, but no sweep is due");
        assert!(leases.has_room(renewed + LEASE + SWEEP_PAUSE));
    }
}
