//! Keeps the orphans that a client with an expired session may have open. It may only be cut off.
//!
//! The state names the files that the client has unlinked itself. For those that others delete,
//! there is only its last poll, in this leader's memory.
//! Not here: its uncommitted segments (`collect/leaks.rs`).

use std::collections::{BTreeMap, HashSet};

use futures::future::try_join_all;
use pando_engine::read;
use pando_rpc::time_scale::session_ttl;
use pando_types::caller::TenantId;
use pando_types::request::InodeRange;
use pando_types::{FeatureLevel, FsError, InodeId, SessionId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Leader;

/// How long a last poll counts, in session TTLs. Most silent clients are dead, and a poll names
/// whole ranges of files, whose space stays in use meanwhile.
const LAST_POLL_TTLS: u32 = 20;
/// They share their log entries.
const CLOSES_PARALLEL_MAX: usize = 256;

/// The last polls of expired sessions.
#[derive(Default)]
pub(super) struct LastPolls(Mutex<BTreeMap<SessionId, LastPoll>>);

struct LastPoll {
    open: Vec<InodeRange>,
    /// Nothing is kept for a client that does not wait through outages, such as the gateway.
    gives_up: bool,
    until: Instant,
}

impl LastPolls {
    pub(super) fn remove(&self, session: SessionId) {
        self.0.lock().remove(&session);
    }

    pub(super) fn remove_old(&self) {
        let now = Instant::now();
        self.0.lock().retain(|_, poll| now < poll.until);
    }

    fn has_given_up(&self, session: SessionId) -> bool {
        self.0.lock().get(&session).is_some_and(|poll| poll.gives_up)
    }

    fn open_ranges(&self) -> HashSet<(TenantId, InodeRange)> {
        let mut ranges = HashSet::new();
        for (session, poll) in self.0.lock().iter() {
            ranges.extend(poll.open.iter().map(|range| (TenantId::of(*session), *range)));
        }
        ranges
    }
}

impl Leader {
    /// Call it before a session expires.
    pub(super) fn keep_last_poll(&self, session: SessionId) {
        let gives_up = self.clients.gives_up(session);
        let mut open = Vec::new();
        if !gives_up
            && self.replica.proposer.level() >= FeatureLevel::KEPT_REPLIES
            && let Some(summary) = self.clients.with_queue(session, |queue| queue.summary.clone()).flatten()
        {
            open = summary.ranges;
        }
        let until = Instant::now() + session_ttl() * LAST_POLL_TTLS;
        self.last_polls.0.lock().insert(session, LastPoll { open, gives_up, until });
    }

    /// Leaves out the orphans that a silent client may have open. A later scan finds them again.
    pub(crate) async fn without_silent_users(&self, mut orphans: Vec<InodeId>) -> Result<Vec<InodeId>, FsError> {
        if orphans.is_empty() {
            return Ok(orphans);
        }
        let held = self.replica.read(|view| {
            let mut held = HashSet::new();
            for orphan in &orphans {
                if let Some(holder) = read::orphan_holder(view, *orphan)?
                    && !self.last_polls.has_given_up(holder)
                    && read::may_return(view, self.replica.shard, holder, self.replica.clock.now())?
                {
                    held.insert(*orphan);
                }
            }
            Ok(held)
        });
        let held = held.await?;
        let open = self.last_polls.open_ranges();
        let kept = Vec::from_iter(orphans.extract_if(.., |orphan| held.contains(orphan) || self.is_in(&open, *orphan)));
        // The reports so far lack the client's next session.
        self.open_files.removed(&kept);
        Ok(orphans)
    }

    /// A tenant's client must not be able to keep the files of others.
    fn is_in(&self, open: &HashSet<(TenantId, InodeRange)>, orphan: InodeId) -> bool {
        let range = InodeRange::of(orphan);
        !open.is_empty()
            && (open.contains(&(TenantId::DEFAULT, range)) || open.contains(&(self.tenant_of(orphan), range)))
    }

    /// Closes all expired sessions, so that nothing is kept for their clients.
    pub(crate) async fn forget_silent_clients(&self) -> Result<(), FsError> {
        let mut first = SessionId(0);
        loop {
            let page =
                self.replica.read(|view| read::ended_sessions(view, self.replica.shard, first, CLOSES_PARALLEL_MAX));
            let mut ended = page.await?;
            let Some((last, _)) = ended.last() else { return Ok(()) };
            first = SessionId(last.0 + 1);
            ended.retain(|(_, record)| record.replies_from.is_some());
            try_join_all(ended.into_iter().map(|(session, _)| self.close_session(session))).await?;
        }
    }
}
