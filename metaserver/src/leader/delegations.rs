//! Takes a delegated directory back from its client when another client needs it.
//!
//! Waiting clients repeat their requests, so a new leader needs no list of them. Not here: granting
//! a delegation (engine). Invariant: a client gets [`RETURN_TIME_MAX`] to return a directory if it
//! polls or may have closed files without their data. Any other gets [`POLL_TTL`].

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::time::Duration;

use pando_engine::{Kv, ReadError, read};
use pando_metrics::Wait;
use pando_types::caller::Caller;
use pando_types::delegation::{Delivery, LocalChange};
use pando_types::holdings::SlotMask;
use pando_types::{Command, FsError, InodeId, SessionId};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::info;

use super::clients::POLL_TTL;
use super::sessions::is_open;
use super::{Leader, sweep};

/// The first pause before checking whether a directory is returned. It doubles up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// A waiting request fails as unavailable after this, and its client retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a live client may take to commit the closed files of a recalled directory. It is below
/// the 30 s after which waiting clients give up.
const RETURN_TIME_MAX: Duration = Duration::from_secs(20);
/// After a gap of this length between waiting requests, the waiting time starts again from zero.
const GAP_MAX: Duration = Duration::from_secs(1);

/// The recalled directories, and the clients that hold them.
#[derive(Default)]
pub(super) struct DelegationWaits {
    directories: WaitTimes<InodeId>,
    holders: WaitTimes<SessionId>,
}

/// For each key, when requests first and last waited for it.
struct WaitTimes<K>(Mutex<HashMap<K, (Instant, Instant)>>);

impl<K> Default for WaitTimes<K> {
    fn default() -> WaitTimes<K> {
        WaitTimes(Mutex::default())
    }
}

impl<K: Hash + Eq> WaitTimes<K> {
    /// Records a waiting request. Returns how long requests have waited for the key so far.
    fn record(&self, key: K, now: Instant) -> Duration {
        let mut waits = self.0.lock();
        sweep::before_insert(&mut waits, |(_, last)| now.saturating_duration_since(*last) < GAP_MAX);
        let (first, last) = waits.entry(key).or_insert((now, now));
        if now.saturating_duration_since(*last) >= GAP_MAX {
            *first = now;
        }
        *last = now;
        now.saturating_duration_since(*first)
    }
}

/// The inodes whose names or attributes a change needs, and that may be directories.
fn possible_directories(change: &LocalChange) -> Vec<InodeId> {
    match change {
        LocalChange::Create { create, .. } | LocalChange::CreateGuarded { create, .. } => vec![create.parent],
        LocalChange::SetAttr { inode, .. } => vec![*inode],
        LocalChange::Remove { parent, .. } | LocalChange::RemoveGuarded { parent, .. } => vec![*parent],
        LocalChange::Rename { rename, .. } => vec![rename.parent, rename.new_parent],
        LocalChange::Commit(_) | LocalChange::CommitLogged(..) | LocalChange::CommitGuarded(..) => Vec::new(),
    }
}

impl Leader {
    /// Whether another client waits for a directory that this session holds.
    pub fn is_returning(&self, holder: SessionId) -> bool {
        self.delegation_waits.holders.0.lock().get(&holder).is_some_and(|(_, last)| last.elapsed() < GAP_MAX)
    }

    /// Recalls a directory without waiting for it. Returns false if `holder` does not hold it, or
    /// has ignored the recall for [`RETURN_TIME_MAX`].
    pub fn ask_to_return(&self, directory: InodeId, holder: SessionId) -> bool {
        let held = read::refuse_delegated(&self.replica.kv.view(), directory, &Caller::LEADER);
        if !matches!(held, Err(ReadError::Held { holder: found, .. }) if found == holder) {
            return false;
        }
        self.clients.recall_delegation(holder, directory);
        self.delegation_waits.directories.record(directory, Instant::now()) <= RETURN_TIME_MAX
    }

    /// Recalls the directories of a late delivery that other clients have adopted since the
    /// revocation. The engine would refuse its changes of them.
    pub(crate) async fn recall_for_delivery(&self, delivery: &Delivery, session: SessionId) -> Result<(), FsError> {
        if read::is_delegated_to(&self.replica.kv.view(), delivery.directory, session) {
            return Ok(());
        }
        let inodes = delivery.changes.iter().flat_map(|delivered| possible_directories(&delivered.change));
        // The engine refuses a delivery that names another slot.
        let inodes = BTreeSet::from_iter(inodes.filter(|inode| inode.slot() == delivery.directory.slot()));
        for inode in inodes {
            let held = read::refuse_delegated(&self.replica.kv.view(), inode, &Caller::LEADER);
            if let Err(ReadError::Held { directory, holder }) = held
                && holder != session
            {
                Box::pin(self.recall_delegation(directory, holder)).await?;
            }
        }
        Ok(())
    }

    /// Waits until `holder` has returned the directory. Revokes the delegation if that takes too
    /// long or the session has ended.
    pub async fn recall_delegation(&self, directory: InodeId, holder: SessionId) -> Result<(), FsError> {
        let (replica, begun) = (&self.replica, Instant::now());
        let mut pause = PAUSE_FIRST;
        loop {
            let (is_held, has_session) = {
                let view = replica.kv.view();
                let held = read::refuse_delegated(&view, directory, &Caller::LEADER);
                let is_held = matches!(held, Err(ReadError::Held { holder: found, .. }) if found == holder);
                (is_held, is_open(&view, replica.shard, holder).map_err(|e| FsError::unavailable(e.to_string()))?)
            };
            if !is_held {
                return Ok(());
            }
            let now = Instant::now();
            let is_awaited = self.clients.is_polling(holder, now) || self.clients.may_close_early(holder);
            let allowed = if is_awaited { RETURN_TIME_MAX } else { POLL_TTL };
            if !has_session || self.delegation_waits.directories.record(directory, now) > allowed {
                info!(shard = %replica.shard, %directory, session = %holder, "took back a directory that its client did not give back in time");
                self.note_absent_client(holder, SlotMask::of([directory.slot()]));
                return replica.proposer.propose_own(Command::Revoke { directory, holder }).await.map(|_| ());
            }
            if begun.elapsed() > REQUEST_TIMEOUT {
                return Err(FsError::unavailable("the directory is being recalled from another client"));
            }
            self.delegation_waits.holders.record(holder, now);
            self.clients.recall_delegation(holder, directory);
            Wait::Recall.during(tokio::time::sleep(pause)).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_time_adds_up_over_requests_and_restarts_after_a_gap() {
        let waits = WaitTimes::default();
        let (begin, step) = (Instant::now(), GAP_MAX / 2);
        assert_eq!(waits.record(InodeId(5), begin), Duration::ZERO);
        assert_eq!(waits.record(InodeId(5), begin + step), step);
        assert_eq!(waits.record(InodeId(6), begin + step), Duration::ZERO);
        assert_eq!(waits.record(InodeId(5), begin + step * 2), step * 2);
        assert_eq!(waits.record(InodeId(5), begin + step * 2 + GAP_MAX), Duration::ZERO);
    }
}
