//! The leases of earlier leaders, which a new leader does not know.
//!
//! The state says in which slots each session may have some. A change there waits until the client
//! has attached to this leader, and so has dropped them, or until they have expired. After an
//! outage the wait is longer for clients that may have uncommitted changes to claim.
//!
//! Invariant: the work does not grow with the number of waiting changes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pando_engine::{Kv, read};
use pando_metrics::Wait;
use pando_types::holdings::{Holdings, SlotMask};
use pando_types::{FsError, SessionId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::leader::Leader;
use crate::leader::clients::{POLL_TTL, RECONNECT_TIME_MAX};

/// The pause between two checks of the sessions grows with their number, within these limits.
const PAUSE_PER_SESSION: Duration = Duration::from_micros(200);
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct OldLeases {
    /// The latest term in which all leases of earlier leaders are known to be dropped or expired.
    clean_term: AtomicU64,
    /// The latest term in which a client has returned from an outage.
    outage_term: AtomicU64,
    unattached: Mutex<Option<Unattached>>,
}

/// The sessions that may rely on leases from before a term.
struct Unattached {
    term: u64,
    /// When this replica first looked for them as the leader.
    since: Instant,
    next_check: Instant,
    sessions: BTreeMap<SessionId, SlotMask>,
    /// The slots of at least one session, and of at least two.
    of_one: SlotMask,
    of_two: SlotMask,
}

impl Unattached {
    fn slots_of_others(&self, own: SessionId) -> SlotMask {
        self.of_one.without(self.sessions.get(&own).copied().unwrap_or_default()).union(self.of_two)
    }
}

impl Leader {
    /// Reads the sessions, once in each term. Call it before [`Leader::wait_for_old_leases`].
    pub(crate) async fn find_old_leases(&self) -> Result<(), FsError> {
        let old = &self.leases.old;
        let term = self.replica.group.term();
        if old.clean_term.load(Ordering::Acquire) == term {
            return Ok(());
        }
        let found = self.replica.read(|view| {
            let mut unattached = old.unattached.lock();
            if unattached.as_ref().is_none_or(|known| known.term < term) {
                let all = read::all_holdings(view, self.replica.shard)?;
                // The leader that knew which files their clients had leased is gone.
                for (session, ended) in read::ended_sessions(view, self.replica.shard, SessionId(0), usize::MAX)? {
                    if ended.keeps_replies(self.replica.clock.now()) {
                        self.note_absent_client(session, SlotMask::ALL);
                    }
                }
                *unattached = Some(Unattached {
                    term,
                    since: Instant::now(),
                    next_check: Instant::now(),
                    sessions: all.into_iter().map(|(session, holdings)| (session, holdings.leased_slots())).collect(),
                    of_one: SlotMask::ALL,
                    of_two: SlotMask::ALL,
                });
            }
            Ok(())
        });
        found.await
    }

    /// Waits until no client other than `by` relies on a lease of an earlier leader in `slots`.
    pub(crate) async fn wait_for_old_leases(&self, by: SessionId, slots: SlotMask) {
        while let Some(next_check) = self.old_leases_block(by, slots).filter(|_| self.may_have_unknown_clients()) {
            Box::pin(Wait::Recall.during(tokio::time::sleep_until(next_check))).await;
        }
    }

    /// Waits until the clients other than `by` have repeated their claims and pins in `slots`.
    pub(crate) async fn wait_for_claims(&self, by: SessionId, slots: SlotMask) -> Result<(), FsError> {
        self.find_old_leases().await?;
        while let Some(next_check) = self.old_leases_block(by, slots) {
            Box::pin(Wait::Recall.during(tokio::time::sleep_until(next_check))).await;
        }
        Ok(())
    }

    pub(crate) fn note_outage(&self) {
        self.leases.old.outage_term.store(self.replica.group.term(), Ordering::Release);
    }

    /// How long after the start of its term this leader waits for claims.
    fn claim_time(&self) -> Duration {
        let follows_outage = self.leases.old.outage_term.load(Ordering::Acquire) == self.replica.group.term();
        if follows_outage { RECONNECT_TIME_MAX } else { POLL_TTL }
    }

    /// Returns when to ask again, if a client other than `by` is still awaited in `slots`.
    fn old_leases_block(&self, by: SessionId, slots: SlotMask) -> Option<Instant> {
        let old = &self.leases.old;
        let mut unattached = old.unattached.lock();
        let unattached = unattached.as_mut().filter(|known| known.term != old.clean_term.load(Ordering::Acquire))?;
        if Instant::now() >= unattached.next_check {
            self.check_sessions(unattached);
        }
        if unattached.sessions.is_empty() {
            old.clean_term.store(unattached.term, Ordering::Release);
        }
        let is_blocked = unattached.slots_of_others(by).intersection(slots) != SlotMask::NONE;
        is_blocked.then_some(unattached.next_check)
    }

    /// Forgets the sessions that have attached, ended or given up their slots.
    fn check_sessions(&self, unattached: &mut Unattached) {
        let view = self.replica.kv.view();
        unattached.of_one = SlotMask::NONE;
        unattached.of_two = SlotMask::NONE;
        unattached.sessions.retain(|session, slots| {
            if *slots == SlotMask::NONE || self.clients.is_attached(*session, unattached.term) {
                return false;
            }
            if let Ok(holdings) = read::holdings(&view, self.replica.shard, *session) {
                *slots = slots.intersection(holdings.map_or(SlotMask::NONE, Holdings::leased_slots));
            }
            unattached.of_two = unattached.of_two.union(unattached.of_one.intersection(*slots));
            unattached.of_one = unattached.of_one.union(*slots);
            *slots != SlotMask::NONE
        });
        if unattached.since.elapsed() > self.claim_time() {
            for (session, slots) in std::mem::take(&mut unattached.sessions) {
                self.note_absent_client(session, slots);
            }
            unattached.of_one = SlotMask::NONE;
            unattached.of_two = SlotMask::NONE;
        }
        let pause = PAUSE_PER_SESSION * unattached.sessions.len() as u32;
        unattached.next_check = Instant::now() + pause.clamp(PAUSE_MIN, PAUSE_MAX);
    }

    /// Whether a client other than `by` may have yet to tell this leader of uncommitted changes.
    pub(crate) fn may_get_claims(&self, by: SessionId) -> bool {
        let old = &self.leases.old;
        let term = self.replica.group.term();
        if old.clean_term.load(Ordering::Acquire) == term {
            return false;
        }
        let has_looked = old.unattached.lock().as_ref().is_some_and(|known| known.term == term);
        !has_looked || self.old_leases_block(by, SlotMask::ALL).is_some()
    }

    /// Finds the late sessions before they expire.
    pub(crate) fn check_old_leases(&self) {
        self.old_leases_block(SessionId::LEADER, SlotMask::NONE);
    }

    /// The slots of the sessions whose claims this leader still awaits.
    pub(crate) fn unattached_slots(&self) -> SlotMask {
        let old = &self.leases.old;
        let term = self.replica.group.term();
        if old.clean_term.load(Ordering::Acquire) == term {
            return SlotMask::NONE;
        }
        old.unattached.lock().as_ref().filter(|known| known.term == term).map_or(SlotMask::ALL, |known| known.of_one)
    }

    /// Whether a client that polls may not have reached this leader yet.
    pub(crate) fn may_have_unknown_clients(&self) -> bool {
        let unattached = self.leases.old.unattached.lock();
        unattached
            .as_ref()
            .is_none_or(|known| known.term != self.replica.group.term() || known.since.elapsed() <= POLL_TTL)
    }

    /// Whether a live session may not have contacted this leader yet.
    pub(crate) fn is_new_leader(&self) -> bool {
        let unattached = self.leases.old.unattached.lock();
        unattached.as_ref().is_none_or(|known| known.since.elapsed() <= pando_rpc::time_scale::session_ttl())
    }
}
