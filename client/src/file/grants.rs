//! Decides whether a write lease is still valid when its answer arrives, and keeps the leases on
//! files that are not open yet.
//!
//! Invariant: a grant is ignored if a recall that may concern it has been answered without it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use pando_metaclient::BootInstant;
use pando_types::InodeId;
use pando_types::request::{InodeRange, UNOPENED_LEASE_TIME};
use parking_lot::Mutex;

/// Recalls are remembered by a hash of their file. A collision only costs a request.
const BUCKETS: usize = 256;
/// The inode ranges whose last leases are remembered, to find programs that rewrite many files.
const RANGES_MAX: usize = 64;

/// Taken before a request that may bring a lease.
#[derive(Clone, Copy)]
pub(crate) struct GrantMark {
    clock: u64,
    sent: BootInstant,
}

#[derive(Clone, Copy)]
pub(super) struct SpareLease {
    pub(super) number: u64,
    pub(super) mark: GrantMark,
    pub(super) is_shared: bool,
}

pub(crate) struct Grants {
    clock: AtomicU64,
    all_lost: AtomicU64,
    recalled: [AtomicU64; BUCKETS],
    spares: Mutex<HashMap<InodeId, SpareLease>>,
    asked: Mutex<Vec<(InodeId, Instant)>>,
}

impl Default for Grants {
    fn default() -> Grants {
        Grants {
            clock: AtomicU64::new(0),
            all_lost: AtomicU64::new(0),
            recalled: [const { AtomicU64::new(0) }; BUCKETS],
            spares: Mutex::default(),
            asked: Mutex::default(),
        }
    }
}

impl GrantMark {
    /// Whether the leader keeps a lease from this request although its file is not open.
    pub(super) fn is_recent(self) -> bool {
        self.sent.elapsed() < UNOPENED_LEASE_TIME
    }
}

impl Grants {
    pub(crate) fn mark(&self) -> GrantMark {
        GrantMark { clock: self.clock.load(Ordering::SeqCst), sent: BootInstant::now() }
    }

    fn bucket(&self, inode: InodeId) -> &AtomicU64 {
        &self.recalled[inode.0 as usize % BUCKETS]
    }

    fn tick(&self, last: &AtomicU64) {
        last.fetch_max(self.clock.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
    }

    pub(super) fn void(&self, inode: InodeId) {
        self.tick(self.bucket(inode));
    }

    pub(super) fn void_all(&self) {
        self.tick(&self.all_lost);
    }

    pub(super) fn is_valid(&self, inode: InodeId, mark: GrantMark) -> bool {
        self.all_lost.load(Ordering::SeqCst).max(self.bucket(inode).load(Ordering::SeqCst)) <= mark.clock
    }

    /// Records a request for a file's first lease. Returns whether one for a neighbour has just
    /// preceded it.
    pub(super) fn follows_neighbour(&self, inode: InodeId) -> bool {
        let mut asked = self.asked.lock();
        asked.retain(|(_, at)| at.elapsed() < UNOPENED_LEASE_TIME);
        let last = asked.extract_if(.., |(other, _)| InodeRange::of(*other) == InodeRange::of(inode)).next();
        if asked.len() == RANGES_MAX {
            asked.remove(0);
        }
        asked.push((inode, Instant::now()));
        last.is_some_and(|(other, _)| other != inode)
    }

    pub(super) fn keep_spares(&self, files: &[InodeId], spare: SpareLease) {
        if files.is_empty() {
            return;
        }
        let mut spares = self.spares.lock();
        // A sweep visits every lease, so it leaves room for as many again.
        if spares.len() + files.len() > spares.capacity() {
            spares.retain(|_, spare| spare.mark.is_recent());
            let kept = spares.len();
            spares.reserve(kept + files.len());
        }
        spares.extend(files.iter().map(|file| (*file, spare)));
    }

    /// The caller has counted the file as open. The spare stays, so that a recall finds it.
    pub(super) fn spare(&self, inode: InodeId) -> Option<SpareLease> {
        self.spares.lock().get(&inode).copied().filter(|spare| spare.mark.is_recent())
    }

    /// Returns whether the file had one. An open may be about to use it.
    pub(super) fn remove_spare(&self, inode: InodeId) -> bool {
        self.spares.lock().remove(&inode).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_is_void_after_a_recall_of_its_file_or_the_loss_of_all_leases() {
        let grants = Grants::default();
        let mark = grants.mark();
        grants.void(InodeId(7));
        assert!(!grants.is_valid(InodeId(7), mark) && grants.is_valid(InodeId(8), mark));
        assert!(grants.is_valid(InodeId(7), grants.mark()));
        grants.void_all();
        assert!(!grants.is_valid(InodeId(8), mark));
    }
}
