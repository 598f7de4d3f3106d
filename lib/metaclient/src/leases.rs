//! The client leases that this client holds: the directories whose answers it may cache.
//!
//! An answer may be cached if the lease on its directory was held before the request was sent, and
//! is still held. The leader recalls the lease before another client changes the directory.
//!
//! Not here: polling for recalls (`recall_loop.rs`), and the caches themselves.
//!
//! Invariants: a lease is invalid if its shard has not answered for [`DELEGATION_TTL_MS`]. A lease
//! is ignored if a recall arrived while its request was in progress.

mod written;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ahash::RandomState;
use dashmap::DashMap;
use pando_types::holdings::Declaration;
use pando_types::limits::{DELEGATION_TTL_MS, LEASE_MS};
use pando_types::{InodeId, ShardId, SlotId};
use parking_lot::Mutex;

use crate::boot_clock::BootInstant;
use crate::holdings::OwnHoldings;

/// The most leases held, at about 50 bytes each. Further ones are ignored until some expire.
const LEASES_MAX: usize = 256 << 10;
/// The least time between two sweeps of a full table, because a sweep visits every lease.
const SWEEP_PAUSE: Duration = Duration::from_secs(5);
/// Attaching takes a few round trips. Reads that did not wait for it would all go to the leader,
/// one for each file, just when thousands of clients attach.
const ATTACH_WAIT_MAX: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_millis(LEASE_MS);
const TTL: Duration = Duration::from_millis(DELEGATION_TTL_MS);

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
pub struct HeldLeases {
    clock: AtomicU64,
    recall_count: AtomicU64,
    held: DashMap<InodeId, HeldLease, RandomState>,
    swept: Mutex<Option<Instant>>,
    /// For each shard, when the last answered poll was sent.
    confirmed: DashMap<ShardId, BootInstant, RandomState>,
    contacts: DashMap<ShardId, ShardContact, RandomState>,
    enabled: AtomicBool,
    attachments: DashMap<ShardId, Attachment>,
    pub(crate) holdings: Mutex<OwnHoldings>,
    written: written::WrittenFiles,
}

/// Whether a shard's leader grants leases to this client.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attachment {
    Confirmed,
    /// A read has missed it, and reads wait for it until this time.
    Awaited(Instant),
}

struct ShardContact {
    /// When the last answered poll was sent. A new attachment keeps it.
    polled: BootInstant,
    silence_ended: Option<BootInstant>,
}

struct HeldLease {
    since: Moment,
    renewed: Instant,
}

impl HeldLeases {
    /// Makes the recall loops ask for leases.
    pub(crate) fn enable(&self) {
        self.enabled.store(true, Ordering::Release);
    }

    /// Whether this client asks for leases.
    pub fn are_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// The current moment. Read it before sending a request whose answer is to be cached.
    pub fn now(&self) -> Moment {
        Moment(self.clock.load(Ordering::Acquire))
    }

    /// Returns a moment later than all that were read so far.
    pub fn advance(&self) -> Moment {
        Moment(self.clock.fetch_add(1, Ordering::AcqRel)).next()
    }

    /// Read this before sending a request, and pass it to [`HeldLeases::accept`] with the answer.
    pub(crate) fn recall_count(&self) -> u64 {
        self.recall_count.load(Ordering::Acquire)
    }

    /// Records the leases that came with an answer.
    fn accept(&self, leases: &[InodeId], recall_count: u64) {
        self.accept_at(leases, recall_count, Instant::now());
    }

    /// Like [`HeldLeases::accept`], but first removes the leases in slots that are not declared.
    pub(crate) fn accept_declared(
        &self,
        leases: &mut Vec<InodeId>,
        recall_count: u64,
        shard_of: impl Fn(SlotId) -> ShardId,
    ) {
        leases.retain(|lease| {
            let shard = shard_of(lease.slot());
            self.holdings.lock().note_lease(shard, lease.slot())
        });
        self.accept(leases, recall_count);
    }

    /// Records that a shard has confirmed a declaration.
    pub(crate) fn confirm_declaration(&self, shard: ShardId, declaration: Declaration) {
        let mut holdings = self.holdings.lock();
        // An answer on its way may be from a leader whose successor has not waited in these slots.
        if holdings.adds_slots(shard, declaration) {
            self.recall_count.fetch_add(1, Ordering::AcqRel);
        }
        holdings.confirm(shard, declaration);
    }

    fn accept_at(&self, leases: &[InodeId], recall_count: u64, now: Instant) {
        for directory in leases {
            if self.held.contains_key(directory) || self.has_room(now) {
                let mut held =
                    self.held.entry(*directory).or_insert_with(|| HeldLease { since: self.advance(), renewed: now });
                // The shard has let it lapse, and has not recalled it for the changes since then.
                if now.saturating_duration_since(held.renewed) >= 2 * LEASE {
                    held.since = self.advance();
                }
                held.renewed = now;
            }
            // Check after the insert: a recall that this check misses removes the lease itself.
            if self.recall_count() != recall_count {
                self.held.remove(directory);
            }
        }
    }

    fn has_room(&self, now: Instant) -> bool {
        if self.held.len() < LEASES_MAX {
            return true;
        }
        let mut swept = self.swept.lock();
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
        held && self.is_confirmed(shard)
    }

    /// Whether an answer about a file may lack changes that another client has not committed, if
    /// its request was sent after `since`. No lease covers such an answer.
    pub fn is_written_elsewhere(&self, file: InodeId, since: Moment) -> bool {
        self.written.contains(file, since)
    }

    /// Records the files that an answer has marked. Call it before the answer is used.
    pub(crate) fn note_written_elsewhere(&self, files: &[InodeId]) {
        if !files.is_empty() && !self.written.add(files, self.advance()) {
            self.remove_where(|_| true);
        }
    }

    /// Records that nobody else wrote a file when a request of the moment `sent` was answered.
    pub(crate) fn note_not_written_elsewhere(&self, file: InodeId, sent: Moment) {
        self.written.remove(file, sent, || self.advance());
    }

    /// Whether a shard has answered a recent poll.
    pub(crate) fn is_confirmed(&self, shard: ShardId) -> bool {
        self.confirmed.get(&shard).is_some_and(|confirmed| confirmed.elapsed() < TTL)
    }

    /// Records that a shard answered a poll sent at `sent`, so its leases are still valid.
    pub(crate) fn confirm(&self, shard: ShardId, sent: BootInstant) {
        let inherited = if self.contacts.contains_key(&shard) { None } else { self.last_silence() };
        let mut contact = self.contacts.entry(shard).or_insert(ShardContact { polled: sent, silence_ended: inherited });
        if std::mem::replace(&mut contact.polled, sent).elapsed() >= TTL {
            contact.silence_ended = Some(BootInstant::now());
        }
        self.confirmed.insert(shard, sent);
    }

    /// Whether a shard may have gone on without this client at any time after `since`.
    pub(crate) fn was_cut_off(&self, shard: ShardId, since: BootInstant) -> bool {
        let was_cut_off =
            |contact: &ShardContact| contact.polled.elapsed() >= TTL || contact.silence_ended > Some(since);
        let known = self.contacts.get(&shard).map(|contact| was_cut_off(&contact));
        // A split or a merge may have given it the files of a shard that was silent.
        known.unwrap_or_else(|| self.contacts.iter().any(|contact| was_cut_off(&contact)))
    }

    /// The end of the latest silence of any shard, which is now if one is still silent.
    fn last_silence(&self) -> Option<BootInstant> {
        let end = |contact: &ShardContact| {
            if contact.polled.elapsed() >= TTL { Some(BootInstant::now()) } else { contact.silence_ended }
        };
        self.contacts.iter().filter_map(|contact| end(&contact)).max()
    }

    /// Removes the leases on directories that other clients may now change.
    pub fn remove(&self, directories: &[InodeId]) {
        if directories.is_empty() {
            return;
        }
        self.recall_count.fetch_add(1, Ordering::AcqRel);
        for directory in directories {
            self.held.remove(directory);
        }
    }

    /// Records that a shard's answers to earlier polls count no more.
    pub(crate) fn unconfirm(&self, shard: ShardId) {
        self.confirmed.remove(&shard);
        self.attachments.remove_if(&shard, |_, attachment| *attachment == Attachment::Confirmed);
    }

    pub(crate) fn note_attached(&self, shard: ShardId) {
        self.attachments.insert(shard, Attachment::Confirmed);
    }

    /// Begins to await a shard's attachment, unless it is confirmed or was awaited before.
    pub(crate) fn await_attachment(&self, shard: ShardId) -> Attachment {
        *self.attachments.entry(shard).or_insert_with(|| Attachment::Awaited(Instant::now() + ATTACH_WAIT_MAX))
    }

    /// Whether the wait for a shard's attachment has been in vain.
    pub(crate) fn is_attachment_overdue(&self, shard: ShardId) -> bool {
        self.attachments
            .get(&shard)
            .is_some_and(|state| matches!(*state, Attachment::Awaited(until) if until <= Instant::now()))
    }

    /// Removes the leases on all directories that `is_lost` selects.
    pub(crate) fn remove_where(&self, is_lost: impl Fn(InodeId) -> bool) {
        self.recall_count.fetch_add(1, Ordering::AcqRel);
        self.held.retain(|directory, _| !is_lost(*directory));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeId = InodeId(7);
    const SHARD: ShardId = ShardId(0);

    fn leased() -> HeldLeases {
        let leases = HeldLeases::default();
        leases.confirm(SHARD, BootInstant::now());
        leases.accept(&[DIR], leases.recall_count());
        leases
    }

    #[test]
    fn lease_covers_only_later_requests() {
        let leases = HeldLeases::default();
        let before = leases.now();
        leases.confirm(SHARD, BootInstant::now());
        leases.accept(&[DIR], leases.recall_count());
        assert!(!leases.covers(DIR, SHARD, before), "the request is older than the lease");
        let since = leases.now();
        assert!(leases.covers(DIR, SHARD, since) && !leases.covers(InodeId(8), SHARD, since));
        leases.accept(&[DIR], leases.recall_count());
        assert!(leases.covers(DIR, SHARD, since), "a renewal keeps the lease");
        leases.remove(&[DIR]);
        assert!(!leases.covers(DIR, SHARD, since));
    }

    #[test]
    fn lease_that_has_lapsed_begins_anew() {
        let leases = leased();
        let since = leases.now();
        let start = Instant::now();
        leases.accept_at(&[DIR], leases.recall_count(), start + LEASE);
        assert!(leases.covers(DIR, SHARD, since));
        leases.accept_at(&[DIR], leases.recall_count(), start + 3 * LEASE);
        assert!(!leases.covers(DIR, SHARD, since));
        assert!(leases.covers(DIR, SHARD, leases.now()));
    }

    #[test]
    fn new_shard_inherits_the_silence_of_the_known_ones() {
        let new_shard = ShardId(3);
        for is_silent in [false, true] {
            let leases = HeldLeases::default();
            let before = BootInstant::now().checked_sub(2 * TTL).unwrap();
            leases.confirm(SHARD, if is_silent { before } else { BootInstant::now() });
            assert_eq!(leases.was_cut_off(new_shard, BootInstant::now()), is_silent);
            leases.confirm(new_shard, BootInstant::now());
            assert!(!leases.was_cut_off(new_shard, BootInstant::now()));
            assert_eq!(leases.was_cut_off(new_shard, before), is_silent);
        }
    }

    #[test]
    fn lease_that_arrives_after_its_recall_is_ignored() {
        let leases = leased();
        let sent = leases.recall_count();
        leases.remove(&[DIR]);
        leases.accept(&[DIR], sent);
        assert!(!leases.covers(DIR, SHARD, leases.now()));
    }

    #[test]
    fn leases_of_a_silent_shard_are_invalid() {
        let leases = leased();
        leases.confirm(SHARD, BootInstant::now().checked_sub(TTL).expect("the machine has run for some seconds"));
        assert!(!leases.covers(DIR, SHARD, leases.now()));
    }

    #[test]
    fn removing_a_shard_removes_its_leases() {
        let leases = leased();
        leases.unconfirm(SHARD);
        leases.remove_where(|_| true);
        assert!(!leases.covers(DIR, SHARD, leases.now()));
        leases.confirm(SHARD, BootInstant::now());
        assert!(!leases.covers(DIR, SHARD, leases.now()), "a later answer does not restore them");
    }

    #[test]
    fn full_table_renews_its_leases_and_is_not_swept_for_every_answer() {
        let (leases, renewed) = (HeldLeases::default(), Instant::now());
        for inode in 0..LEASES_MAX as u64 {
            leases.held.insert(InodeId(inode), HeldLease { since: Moment::FIRST, renewed });
        }
        leases.accept(&[DIR], leases.recall_count());
        assert!(leases.held.get(&DIR).unwrap().renewed > renewed);
        assert!(!leases.has_room(renewed + LEASE - SWEEP_PAUSE / 2));
        assert!(!leases.has_room(renewed + LEASE), "the leases have expired, but no sweep is due");
        assert!(leases.has_room(renewed + LEASE + SWEEP_PAUSE));
    }
}
