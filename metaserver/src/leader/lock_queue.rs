//! The order in which waiting programs get the locks of one file. This module is pure.
//!
//! A waiter keeps its place while it repeats its requests, so the queue needs no replication.
//! Invariant: the queue delays a request only while the file's locks keep changing. So it adds no
//! deadlock to programs that expect a shared lock to pass a waiting exclusive one, as on Linux.

use std::sync::Arc;
use std::time::Duration;

use pando_types::SessionId;
use pando_types::file_lock::Lock;
use pando_types::limits::LOCKS_PER_FILE_MAX;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A waiter keeps its place this long between two requests. An interrupted one delays others so.
pub(super) const PLACE_TIME: Duration = Duration::from_millis(200);
/// If no lock has changed for this long, requests may pass the waiters.
const STALL_TIME: Duration = Duration::from_secs(1);
/// Further waiters get no place, and come after those that have one.
const WAITERS_MAX: usize = 4 * LOCKS_PER_FILE_MAX;

pub(super) struct LockQueue {
    waiters: Vec<QueuedLock>,
    changed_at: Instant,
}

struct QueuedLock {
    lock: Lock,
    until: Instant,
    wake: Arc<Notify>,
}

impl LockQueue {
    pub fn new(now: Instant) -> LockQueue {
        LockQueue { waiters: Vec::new(), changed_at: now }
    }

    pub fn waiting(&self, now: Instant) -> impl Iterator<Item = &Lock> {
        self.waiters.iter().filter(move |waiter| waiter.until > now).map(|waiter| &waiter.lock)
    }

    /// Adds a waiter at the end, unless it has a place.
    pub fn join(&mut self, lock: Lock, now: Instant) {
        self.waiters.retain(|waiter| waiter.until > now);
        if self.keep_place(&lock, now + PLACE_TIME, now).is_none() && self.waiters.len() < WAITERS_MAX {
            self.waiters.push(QueuedLock { lock, until: now + PLACE_TIME, wake: Arc::default() });
        }
    }

    /// Returns what wakes the waiter, if it has a place.
    pub fn keep_place(&mut self, lock: &Lock, until: Instant, now: Instant) -> Option<Arc<Notify>> {
        let waiter = self.waiters.iter_mut().find(|waiter| waiter.lock == *lock && waiter.until > now)?;
        waiter.until = until;
        Some(waiter.wake.clone())
    }

    /// An earlier waiter that must get its lock before `wanted`.
    pub fn comes_first(&self, wanted: &Lock, now: Instant) -> Option<Lock> {
        if now >= self.changed_at + STALL_TIME {
            return None;
        }
        self.waiting(now).take_while(|lock| *lock != wanted).find(|lock| lock.conflicts_with(wanted)).copied()
    }

    /// Removes the waiters of a session that `selects` picks, and has them ask again.
    pub fn leave(&mut self, session: SessionId, selects: impl Fn(&Lock) -> bool) {
        let gone = self.waiters.extract_if(.., |waiter| waiter.lock.owner.session == session && selects(&waiter.lock));
        gone.for_each(|waiter| waiter.wake.notify_one());
    }

    /// Wakes the waiters that are next.
    pub fn note_change(&mut self, now: Instant) {
        self.changed_at = now;
        self.waiters.retain(|waiter| waiter.until > now);
        for (at, waiter) in self.waiters.iter().enumerate() {
            if !self.waiters[..at].iter().any(|earlier| earlier.lock.conflicts_with(&waiter.lock)) {
                waiter.wake.notify_one();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pando_types::file_lock::{Flavour, LAST_BYTE, Owner};

    use super::*;

    fn flock(id: u64, exclusive: bool) -> Lock {
        let owner = Owner { session: SessionId(id), id };
        Lock { owner, flavour: Flavour::Flock, start: 0, end: LAST_BYTE, exclusive, pid: 0 }
    }

    #[test]
    fn shared_lock_comes_after_a_waiting_exclusive_one() {
        let now = Instant::now();
        let mut queue = LockQueue::new(now);
        let [reader, writer, late_reader] = [flock(1, false), flock(2, true), flock(3, false)];
        for lock in [reader, writer, late_reader, reader] {
            queue.join(lock, now);
        }
        assert_eq!(queue.comes_first(&reader, now), None, "it has kept its place");
        assert_eq!(queue.comes_first(&late_reader, now), Some(writer));
        queue.leave(writer.owner.session, |_| true);
        assert_eq!(queue.comes_first(&late_reader, now), None);
    }

    #[test]
    fn waiter_delays_nobody_once_it_is_gone_or_nothing_moves() {
        let now = Instant::now();
        let mut queue = LockQueue::new(now);
        let [writer, reader] = [flock(1, true), flock(2, false)];
        queue.join(writer, now);
        assert_eq!(queue.comes_first(&reader, now + PLACE_TIME), None);
        queue.keep_place(&writer, now + 9 * STALL_TIME, now);
        assert_eq!(queue.comes_first(&reader, now + PLACE_TIME), Some(writer));
        assert_eq!(queue.comes_first(&reader, now + STALL_TIME), None);
    }
}
