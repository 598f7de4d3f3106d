//! Keeps the orphans that a client with an expired session may have open. It may only be cut off.
//!
//! The state names the files that the client has unlinked itself. For those that others delete,
//! there is only its last poll, in this leader's memory. A file with a late removal is kept for any
//! such client, because its `unlink` is older than the client's writes.
//! Not here: its uncommitted segments (`collect/leaks.rs`).

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use futures::future::try_join_all;
use pando_engine::read;
use pando_rpc::time_scale::session_ttl;
use pando_types::caller::TenantId;
use pando_types::limits::REPLIES_KEPT_SECONDS;
use pando_types::request::InodeRange;
use pando_types::{Attr, FeatureLevel, FsError, InodeId, SessionId, Timestamp};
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
        let mut held = held.await?;
        held.extend(self.awaiting_silent_writers(&orphans).await?);
        let open = self.last_polls.open_ranges();
        let kept = Vec::from_iter(orphans.extract_if(.., |orphan| held.contains(orphan) || self.is_in(&open, *orphan)));
        // The reports so far lack the client's next session.
        self.open_files.removed(&kept);
        Ok(orphans)
    }

    /// The orphans with a late removal that a client may have opened before its session expired.
    async fn awaiting_silent_writers(&self, orphans: &[InodeId]) -> Result<Vec<InodeId>, FsError> {
        let now = self.replica.clock.now();
        let removed = self.replica.read(|view| {
            let mut removed = Vec::new();
            for orphan in orphans {
                if read::late_removal(view, *orphan)?.is_some() {
                    removed.push(read::getattr(view, *orphan)?);
                }
            }
            Ok(removed)
        });
        let mut removed = removed.await?;
        // A large cluster always has a silent client. The ctime is that of the `unlink`.
        removed.retain(|attr| now < attr.ctime.plus(Duration::from_secs(REPLIES_KEPT_SECONDS)));
        if removed.is_empty() {
            return Ok(Vec::new());
        }
        let expiries = self.last_expiries(now).await?;
        let has_silent_client = |attr: &Attr| {
            let tenants = [TenantId::DEFAULT, self.tenant_of(attr.inode)];
            tenants.iter().any(|tenant| expiries.get(tenant).is_some_and(|expired| *expired >= attr.ctime))
        };
        Ok(removed.into_iter().filter(has_silent_client).map(|attr| attr.inode).collect())
    }

    /// For each tenant, the latest expiry of a session whose client may come back.
    async fn last_expiries(&self, now: Timestamp) -> Result<BTreeMap<TenantId, Timestamp>, FsError> {
        let shard = self.replica.shard;
        let ended = self.replica.read(|view| read::ended_sessions(view, shard, SessionId(0), usize::MAX)).await?;
        let mut expiries = BTreeMap::new();
        for (session, record) in ended {
            if record.keeps_replies(now) && !self.last_polls.has_given_up(session) {
                let latest = expiries.entry(TenantId::of(session)).or_insert(record.time);
                *latest = record.time.max(*latest);
            }
        }
        Ok(expiries)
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
