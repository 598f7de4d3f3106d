//! The rules of file locks (flock and fcntl): conflicts, merging and deadlock detection.
//!
//! Engine, leader and client all use them. Not here: granting locks
//! (`lib/engine/src/ops/file_lock.rs`) and intent locks (`intent.rs`).
//! Invariants: locks of one owner and flavour neither overlap nor could be merged. Locks of
//! different owners never conflict.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::SessionId;

/// The last byte that a lock can cover, and the end of one over the whole file (OFFSET_MAX of
/// Linux).
pub const LAST_BYTE: u64 = i64::MAX as u64;

/// The owner of a blanket lock. The kernel's owners are hashes, so none has this id in practice.
const BLANKET_OWNER: u64 = u64::MAX;

/// The owner of a file lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Owner {
    /// The client. The receiver of a lock overwrites this with the sender's session.
    pub session: SessionId,
    /// The kernel's lock owner: a process's descriptor table or an open file.
    pub id: u64,
}

/// The system call of a lock. Locks of different flavours never conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Flavour {
    /// flock: always the whole file.
    Flock,
    /// fcntl: POSIX and OFD locks.
    Range,
}

/// A file lock that is held or requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    pub owner: Owner,
    pub flavour: Flavour,
    /// First byte.
    pub start: u64,
    /// Last byte.
    pub end: u64,
    /// A write lock; otherwise a shared read lock.
    pub exclusive: bool,
    /// The process that took it, for F_GETLK on the same client.
    pub pid: u32,
}

impl Lock {
    /// Whether the range is well formed, and covers the whole file for a flock.
    pub fn is_valid(&self) -> bool {
        let whole = (self.start, self.end) == (0, LAST_BYTE);
        self.start <= self.end && self.end <= LAST_BYTE && (whole || self.flavour == Flavour::Range)
    }

    /// This lock with its owner's session replaced.
    pub fn of(mut self, session: SessionId) -> Lock {
        self.owner.session = session;
        self
    }

    /// The shared lock on the whole file under which this lock's client grants shared locks of the
    /// same flavour by itself.
    pub fn blanket(&self) -> Lock {
        let owner = Owner { id: BLANKET_OWNER, ..self.owner };
        Lock { owner, flavour: self.flavour, start: 0, end: LAST_BYTE, exclusive: false, pid: 0 }
    }

    pub fn is_blanket(&self) -> bool {
        *self == self.blanket()
    }

    fn overlaps(&self, other: &Lock) -> bool {
        self.flavour == other.flavour && self.start <= other.end && other.start <= self.end
    }

    /// Whether both locks cannot be held at once.
    pub fn conflicts_with(&self, other: &Lock) -> bool {
        self.owner != other.owner && (self.exclusive || other.exclusive) && self.overlaps(other)
    }
}

/// A request to a shard to change the locks of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockChange {
    /// Takes a lock. Reply: [`LockReply`].
    Take(Lock),
    /// Releases the owner's locks of this flavour in this range. Reply: `Done`.
    Release(Lock),
    /// The client stops managing the file's locks and passes them to the shard. Reply: `Done`.
    /// ESTALE if the client was not the file's home and had no blanket lock; its locks are then
    /// lost.
    HandBack(Vec<Lock>),
    /// Like `Take`, but the client does not become the file's home, because others are waiting.
    TakeAtShard(Lock),
    /// Like `TakeAtShard`. If the file has only shared locks of other clients, the client gets a
    /// [blanket lock](Lock::blanket) instead.
    Share(Lock),
    /// Makes the client the file's home in place of its earlier session. Reply:
    /// [`LockReply::Home`]. ESTALE if another session has a lock on the file, or has had one since.
    Reclaim(SessionId),
}

/// The result of a [`LockChange::Take`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockReply {
    /// The shard has granted and recorded the lock for this session.
    Taken(SessionId),
    /// No other client has a lock on the file, so this client becomes its home: it manages the
    /// file's locks in memory, including the requested one.
    Home {
        /// The client's session.
        session: SessionId,
        /// The client's existing locks. `None` if it was the home already.
        locks: Option<Vec<Lock>>,
    },
    /// Nothing changed: this lock conflicts. Not final.
    Blocked(Lock),
    /// Nothing changed: this session is the file's home and must first hand it back. Not final.
    Held(SessionId),
    /// The client has a blanket lock of this flavour, and grants such shared locks itself until it
    /// hands them back. The requested lock is not taken yet.
    Sharing(SessionId, Flavour),
}

/// The locks on one file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LockTable(Vec<Lock>);

impl LockTable {
    /// All locks, in no particular order.
    pub fn locks(&self) -> &[Lock] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The locks that conflict with `wanted`.
    pub fn blockers<'a>(&'a self, wanted: &'a Lock) -> impl Iterator<Item = &'a Lock> {
        self.0.iter().filter(|held| held.conflicts_with(wanted))
    }

    /// The first lock that conflicts with `wanted`.
    pub fn blocker(&self, wanted: &Lock) -> Option<Lock> {
        self.blockers(wanted).next().copied()
    }

    /// Whether the owner of `range` has a lock of its flavour that overlaps it.
    pub fn has(&self, range: &Lock) -> bool {
        self.0.iter().any(|held| held.owner == range.owner && held.overlaps(range))
    }

    /// Adds a lock, replacing its owner's locks in that range. The caller has checked for
    /// conflicts.
    pub fn take(&mut self, wanted: Lock) {
        self.release(&wanted);
        let mut taken = wanted;
        // Merge with adjacent locks of the same owner and type.
        self.0.retain(|held| {
            let same = (held.owner, held.flavour, held.exclusive) == (taken.owner, taken.flavour, taken.exclusive);
            let joins = same && (held.end.checked_add(1) == Some(taken.start) || taken.end + 1 == held.start);
            if joins {
                (taken.start, taken.end) = (taken.start.min(held.start), taken.end.max(held.end));
            }
            !joins
        });
        self.0.push(taken);
    }

    /// Releases the owner's locks of this flavour in a range. Returns whether there were any.
    pub fn release(&mut self, range: &Lock) -> bool {
        let mut remainders = Vec::new();
        let before = self.0.len();
        self.0.retain(|held| {
            let hit = held.owner == range.owner && held.overlaps(range);
            if hit && held.start < range.start {
                remainders.push(Lock { end: range.start - 1, ..*held });
            }
            if hit && held.end > range.end {
                remainders.push(Lock { start: range.end + 1, ..*held });
            }
            !hit
        });
        let any = self.0.len() < before;
        self.0.append(&mut remainders);
        any
    }

    /// The blanket lock of a session, if it has one.
    pub fn blanket_of(&self, session: SessionId) -> Option<&Lock> {
        self.0.iter().find(|held| held.owner.session == session && held.is_blanket())
    }

    /// Whether all locks belong to this session.
    pub fn belongs_to(&self, session: SessionId) -> bool {
        self.0.iter().all(|held| held.owner.session == session)
    }

    /// Drops the locks of sessions that are not `alive`.
    pub fn keep_sessions(&mut self, mut alive: impl FnMut(SessionId) -> bool) {
        self.0.retain(|held| alive(held.owner.session));
    }

    /// Whether `wanted` changes its owner's flock between shared and exclusive. flock releases the
    /// old lock before it waits for the new one.
    pub fn converts(&self, wanted: &Lock) -> bool {
        let other = |held: &Lock| held.owner == wanted.owner && held.exclusive != wanted.exclusive;
        wanted.flavour == Flavour::Flock && self.0.iter().any(|held| held.flavour == Flavour::Flock && other(held))
    }

    /// Builds a table. `None` if a lock is invalid, conflicts, or overlaps one of the same owner.
    pub fn of(locks: Vec<Lock>) -> Option<LockTable> {
        let mut table = LockTable::default();
        for lock in &locks {
            let overlaps = |held: &Lock| held.owner == lock.owner && held.overlaps(lock);
            if !lock.is_valid() || table.blockers(lock).next().is_some() || table.0.iter().any(overlaps) {
                return None;
            }
            table.0.push(*lock);
        }
        Some(table)
    }
}

/// The wait-for graph of lock owners; a cycle is a deadlock. An owner with several threads may wait
/// several times.
#[derive(Debug, Default)]
pub struct WaitGraph {
    /// Number, waiter and blockers of each wait.
    edges: Vec<(u64, Owner, BTreeSet<Owner>)>,
    last_number: u64,
}

impl WaitGraph {
    /// Records a wait and returns its number for `end`. `None` if the wait would be a deadlock.
    pub fn begin(&mut self, waiter: Owner, blockers: BTreeSet<Owner>) -> Option<u64> {
        let mut seen = blockers.clone();
        let mut next: Vec<Owner> = blockers.iter().copied().collect();
        while let Some(owner) = next.pop() {
            if owner == waiter {
                return None;
            }
            let further =
                self.edges.iter().filter(|(_, waiting, _)| *waiting == owner).flat_map(|(_, _, blockers)| blockers);
            next.extend(further.filter(|owner| seen.insert(**owner)));
        }
        self.last_number += 1;
        self.edges.push((self.last_number, waiter, blockers));
        Some(self.last_number)
    }

    /// Removes a wait.
    pub fn end(&mut self, number: u64) {
        self.edges.retain(|(wait, _, _)| *wait != number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn range(id: u64, start: u64, end: u64, exclusive: bool) -> Lock {
        let owner = Owner { session: SessionId(1), id };
        Lock { owner, flavour: Flavour::Range, start, end, exclusive, pid: 0 }
    }

    /// Owner, two bounds of a range, and the action: 0 release, 1 shared, 2 exclusive.
    fn steps() -> impl Strategy<Value = Vec<(u64, u64, u64, u8)>> {
        proptest::collection::vec((0..3u64, 0..12u64, 0..12u64, 0..3u8), 0..60)
    }

    proptest! {
        #[test]
        fn lock_table_matches_a_per_byte_model(steps in steps()) {
            let mut table = LockTable::default();
            // Each owner's lock on each byte: 0 none, 1 shared, 2 exclusive.
            let mut bytes = [[0u8; 12]; 3];
            for (id, a, b, action) in steps {
                let lock = range(id, a.min(b), a.max(b), action == 2);
                let covered = lock.start as usize..=lock.end as usize;
                let others = (0..3).filter(|other| *other != id as usize);
                let blocked = action != 0
                    && others.into_iter().any(|o| bytes[o][covered.clone()].iter().any(|has| *has > 0 && has + action > 2));
                prop_assert_eq!(blocked, action != 0 && table.blockers(&lock).next().is_some());
                if !blocked {
                    bytes[id as usize][covered].fill(action);
                    if action == 0 {
                        table.release(&lock);
                    } else {
                        table.take(lock);
                    }
                }
                let runs: usize = bytes.iter().map(|of| of.chunk_by(|a, b| a == b).filter(|run| run[0] > 0).count()).sum();
                prop_assert_eq!(table.locks().len(), runs, "each run of bytes is one lock: {:?}", table);
                for held in table.locks() {
                    let has = &bytes[held.owner.id as usize][held.start as usize..=held.end as usize];
                    prop_assert!(has.iter().all(|has| *has == 1 + u8::from(held.exclusive)));
                }
                prop_assert_eq!(LockTable::of(table.locks().to_vec()), Some(table.clone()));
            }
        }
    }

    #[test]
    fn flavours_do_not_exclude_each_other() {
        let mut table = LockTable::default();
        table.take(range(1, 0, LAST_BYTE, true));
        let flock = Lock { flavour: Flavour::Flock, ..range(2, 0, LAST_BYTE, true) };
        assert_eq!(table.blockers(&flock).next(), None);
        table.take(flock);
        assert!(table.converts(&Lock { exclusive: false, ..flock }) && !table.converts(&flock));
        assert!(!Lock { end: 9, ..flock }.is_valid());
        assert_eq!(LockTable::of(vec![flock, flock]), None);
    }

    #[test]
    fn deadlock_is_refused_until_the_cycle_is_broken() {
        let owner = |id| Owner { session: SessionId(id % 2), id };
        let mut waits = WaitGraph::default();
        let first = waits.begin(owner(1), [owner(2), owner(5)].into()).unwrap();
        waits.begin(owner(2), [owner(3)].into()).unwrap();
        assert_eq!(waits.begin(owner(3), [owner(4), owner(1)].into()), None);
        waits.begin(owner(3), [owner(4)].into()).unwrap();
        waits.end(first);
        assert!(waits.begin(owner(3), [owner(1)].into()).is_some());
    }
}
