//! An idle group sleeps: its timers stop, and the heartbeat between its nodes renews its leader
//! lease. Reads do not wake it.
//!
//! Not here: sending that heartbeat (`host/heartbeats.rs`).
//! Invariant: a replica that has confirmed a heartbeat neither votes nor campaigns for the length
//! of a lease, just as after an append.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::AppendEntriesRequest;
use pando_types::{RaftId, ShardId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Group;
use crate::error::ProposeError;
use crate::raft_types::{LogId, Metrics, Vote};

/// A leader sleeps after this many leases without a proposal. Waking costs a round trip.
const IDLE_LEASES: u32 = 2;

/// A sleeping leader's part of the heartbeat to one node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct GroupBeat {
    pub group: ShardId,
    pub to: RaftId,
    position: IdlePosition,
}

/// The leader of an idle group, and its last entry, which is committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct IdlePosition {
    vote: Vote,
    last: LogId,
}

pub(super) struct Sleep {
    phase: parking_lot::Mutex<Phase>,
    /// This replica does not vote before this time.
    promised_until: parking_lot::Mutex<Instant>,
    /// Whether this replica may campaign while it is awake. Changed under the lock of `phase`.
    may_campaign: AtomicBool,
    /// Keeps proposals in order while the first of them wakes the group.
    waking: tokio::sync::Mutex<()>,
    /// Held while a vote is handled, so that no promise is made meanwhile.
    pub voting: tokio::sync::Mutex<()>,
}

enum Phase {
    Awake {
        used: Instant,
    },
    /// `confirmed` has, for each follower, when the last heartbeat that it confirmed was sent.
    Leading {
        position: IdlePosition,
        since: Instant,
        confirmed: BTreeMap<RaftId, Option<Instant>>,
    },
    /// The leader's timers run, but the consensus library has no lease yet.
    Waking,
    Following {
        position: IdlePosition,
        heard: Instant,
    },
}

impl Sleep {
    pub fn new(promised_until: Instant) -> Sleep {
        Sleep {
            phase: Phase::Awake { used: Instant::now() }.into(),
            promised_until: promised_until.into(),
            may_campaign: AtomicBool::new(false),
            waking: tokio::sync::Mutex::default(),
            voting: tokio::sync::Mutex::default(),
        }
    }

    pub fn promised_until(&self) -> Instant {
        *self.promised_until.lock()
    }

    fn promise(&self, until: Instant) {
        let mut promised = self.promised_until.lock();
        *promised = until.max(*promised);
    }

    /// When the last heartbeat was sent that a majority has confirmed to this sleeping leader.
    pub fn confirmed_at(&self, vote: Vote) -> Option<Instant> {
        match &*self.phase.lock() {
            Phase::Leading { position, confirmed, .. } if position.vote == vote => majority_time(confirmed),
            _ => None,
        }
    }
}

/// The latest time that enough followers have confirmed to make a majority with their leader.
fn majority_time(confirmed: &BTreeMap<RaftId, Option<Instant>>) -> Option<Instant> {
    let needed = confirmed.len().div_ceil(2);
    let has_majority = |time: &Instant| confirmed.values().filter(|other| **other >= Some(*time)).count() >= needed;
    confirmed.values().flatten().copied().filter(has_majority).max()
}

/// The position of a leader whose members are all voters, and have all of its log.
fn idle_position(metrics: &Metrics) -> Option<IdlePosition> {
    let last = metrics.last_applied?;
    let members = metrics.membership_config.membership();
    let is_idle = metrics.running_state.is_ok()
        && metrics.state.is_leader()
        && last.leader_id == metrics.vote.leader_id
        && metrics.last_log_index == Some(last.index)
        && members.get_joint_config().len() == 1
        && members.non_write_voter_ids().next().is_none()
        && metrics.replication.as_ref()?.values().all(|matched| *matched == Some(last));
    is_idle.then_some(IdlePosition { vote: metrics.vote, last })
}

impl Group {
    /// Whether this replica's timers are stopped.
    pub fn is_asleep(&self) -> bool {
        matches!(*self.0.sleep.phase.lock(), Phase::Leading { .. } | Phase::Following { .. })
    }

    fn enter(&self, phase: &mut Phase, next: Phase) {
        *phase = next;
        self.set_timers(phase);
    }

    /// Lets the election timer run from now on, except during sleep.
    pub(super) fn allow_campaigns(&self) {
        let phase = self.0.sleep.phase.lock();
        self.0.sleep.may_campaign.store(true, Ordering::Relaxed);
        self.set_timers(&phase);
    }

    fn set_timers(&self, phase: &Phase) {
        let is_awake = matches!(phase, Phase::Awake { .. } | Phase::Waking);
        let timers = self.0.raft.runtime_config();
        timers.tick(is_awake);
        timers.elect(is_awake && self.0.sleep.may_campaign.load(Ordering::Relaxed));
    }

    /// Lets the replica sleep or wakes it. Returns the heartbeats that it needs as a leader.
    pub(crate) fn next_beats(&self) -> Vec<GroupBeat> {
        let options = &self.0.options;
        let now = Instant::now();
        let has_majority = !self.has_lost_majority();
        let metrics = self.0.metrics.borrow_watched();
        let is_transferring = metrics.current_term == self.0.transfer_term.load(Ordering::SeqCst);
        let idle = if is_transferring { None } else { idle_position(&metrics) };
        let mut phase = self.0.sleep.phase.lock();
        match (&*phase, idle) {
            (Phase::Awake { used }, Some(position)) if has_majority && now > *used + options.lease() * IDLE_LEASES => {
                let followers = metrics.membership_config.voter_ids().map(RaftId).filter(|id| *id != self.0.id);
                let confirmed = followers.map(|id| (id, None)).collect();
                self.enter(&mut phase, Phase::Leading { position, since: now, confirmed });
            }
            (Phase::Leading { position, since, confirmed }, _) => {
                let has_lease = now < majority_time(confirmed).unwrap_or(*since) + options.lease() * 3 / 4;
                if idle != Some(*position) || !(has_lease || confirmed.is_empty()) {
                    self.enter(&mut phase, Phase::Waking);
                }
            }
            (Phase::Waking, _) if has_majority => *phase = Phase::Awake { used: now },
            // The promises of the other followers have ended by then.
            (Phase::Following { position, heard }, _)
                if metrics.vote != position.vote || now > *heard + options.lease() + options.heartbeat =>
            {
                self.enter(&mut phase, Phase::Awake { used: now });
            }
            _ => {}
        }
        let Phase::Leading { position, confirmed, .. } = &*phase else { return Vec::new() };
        self.0.sleep.promise(now + options.lease());
        confirmed.keys().map(|to| GroupBeat { group: self.0.group, to: *to, position: *position }).collect()
    }

    /// Takes a follower's answer to a heartbeat that was made after `sent`.
    pub(crate) fn beat_answered(&self, beat: GroupBeat, sent: Instant, is_confirmed: bool) {
        let mut phase = self.0.sleep.phase.lock();
        let Phase::Leading { position, confirmed, .. } = &mut *phase else { return };
        if *position != beat.position {
            return;
        }
        if is_confirmed {
            confirmed.entry(beat.to).and_modify(|last| *last = Some(sent).max(*last));
        } else {
            self.enter(&mut phase, Phase::Waking);
        }
    }

    /// Confirms a heartbeat if this replica sleeps at its position already.
    pub(crate) fn renew_sleep(&self, beat: GroupBeat) -> bool {
        if beat.to != self.0.id || !self.is_working() || self.0.metrics.borrow_watched().vote != beat.position.vote {
            return false;
        }
        let Ok(_voting) = self.0.sleep.voting.try_lock() else { return false };
        let now = Instant::now();
        match &mut *self.0.sleep.phase.lock() {
            Phase::Following { position, heard } if *position == beat.position && self.is_silent() => *heard = now,
            _ => return false,
        }
        self.0.sleep.promise(now + self.0.options.lease());
        true
    }

    /// Confirms a heartbeat if the consensus library accepts it as an empty append.
    pub(crate) async fn fall_asleep(&self, beat: GroupBeat) -> bool {
        if beat.to != self.0.id {
            return false;
        }
        let _voting = self.0.sleep.voting.lock().await;
        let heard = Instant::now();
        let IdlePosition { vote, last } = beat.position;
        let append =
            AppendEntriesRequest { vote, prev_log_id: Some(last), leader_commit: Some(last), entries: Vec::new() };
        if !self.0.raft.append_entries(append).await.is_ok_and(|answer| answer == Ok(Some(last))) {
            return false;
        }
        self.0.sleep.promise(heard + self.0.options.lease());
        self.enter(&mut self.0.sleep.phase.lock(), Phase::Following { position: beat.position, heard });
        true
    }

    /// Makes a leader ready for a proposal. Callers continue in the order of their first poll.
    pub(super) async fn wake(&self) -> Result<(), ProposeError> {
        let _turn = tokio::task::unconstrained(self.0.sleep.waking.lock()).await;
        {
            let mut phase = self.0.sleep.phase.lock();
            match &mut *phase {
                Phase::Awake { used } => *used = Instant::now(),
                Phase::Leading { .. } => self.enter(&mut phase, Phase::Waking),
                Phase::Waking | Phase::Following { .. } => {}
            }
            if !matches!(*phase, Phase::Waking) {
                return Ok(());
            }
        }
        let confirmed = Box::pin(self.confirm_leadership(None)).await;
        let mut phase = self.0.sleep.phase.lock();
        if matches!(*phase, Phase::Waking) {
            *phase = Phase::Awake { used: Instant::now() };
        }
        confirmed
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn lease_counts_from_the_latest_heartbeat_that_a_majority_has_confirmed() {
        let start = Instant::now();
        let seconds = |times: &[Option<u64>]| {
            let times = times.iter().map(|time| time.map(|seconds| start + Duration::from_secs(seconds)));
            majority_time(&(1..).map(RaftId).zip(times).collect()).map(|time| (time - start).as_secs())
        };
        assert_eq!(seconds(&[None]), None);
        assert_eq!(seconds(&[Some(1), Some(2)]), Some(2));
        assert_eq!(seconds(&[None, Some(2), None]), None);
        assert_eq!(seconds(&[Some(1), Some(5), None, Some(3)]), Some(3));
    }
}
