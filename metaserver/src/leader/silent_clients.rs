//! Keeps the orphans that a client with an expired session may have open. It may only be cut off.
//!
//! These are the files that it has unlinked itself, and those in its record of kept files. A file
//! with a late removal is kept for any such client, because its `unlink` is older than the client's
//! writes.
//! Not here: writing that record (`kept_files.rs`), uncommitted segments (`collect/leaks.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join_all;
use pando_engine::read::{self, SilentClient};
use pando_engine::{ReadError, View};
use pando_rpc::time_scale::session_ttl;
use pando_types::caller::TenantId;
use pando_types::limits::REPLIES_KEPT_SECONDS;
use pando_types::{FsError, InodeId, RangeSet, SessionId, Timestamp};

use super::Leader;

/// How long all files are kept for a client whose open files are unknown, in session TTLs. Most
/// silent clients are dead, and the shard frees no space of their tenant meanwhile.
const UNLISTED_TTLS: u32 = 20;
/// They share their log entries.
const CLOSES_PARALLEL_MAX: usize = 256;

/// Which orphans a collection leaves to silent clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SparedOrphans {
    All,
    /// Not those that stay only because a client's open files are unknown.
    Listed,
}

/// What the silent clients of one tenant may have open.
#[derive(Default)]
struct SilentUsers {
    sessions: BTreeSet<SessionId>,
    listed: RangeSet,
    has_unlisted: bool,
    last_expiry: Option<Timestamp>,
}

impl SilentUsers {
    fn add(&mut self, client: SilentClient, now: Timestamp) {
        self.sessions.insert(client.session);
        for (start, end) in client.files.listed {
            self.listed.insert(start.0, end.0);
        }
        self.has_unlisted |= client.files.has_unlisted && now < client.expired.plus(session_ttl() * UNLISTED_TTLS);
        self.last_expiry = self.last_expiry.max(Some(client.expired));
    }

    fn may_use(&self, view: &impl View, orphan: InodeId, now: Timestamp) -> Result<bool, ReadError> {
        if self.has_unlisted || self.listed.end_of(orphan.0).is_some() {
            return Ok(true);
        }
        if read::orphan_holder(view, orphan)?.is_some_and(|holder| self.sessions.contains(&holder)) {
            return Ok(true);
        }
        if read::late_removal(view, orphan)?.is_none() {
            return Ok(false);
        }
        let unlinked = read::getattr(view, orphan)?.ctime;
        // A large cluster always has a silent client, so the file's own age sets a limit.
        Ok(self.last_expiry >= Some(unlinked) && now < unlinked.plus(Duration::from_secs(REPLIES_KEPT_SECONDS)))
    }
}

impl Leader {
    /// Leaves out the orphans that a silent client may have open. A later scan finds them again.
    pub(crate) async fn without_silent_users(
        &self,
        mut orphans: Vec<InodeId>,
        spared: SparedOrphans,
    ) -> Result<Vec<InodeId>, FsError> {
        if orphans.is_empty() {
            return Ok(orphans);
        }
        let kept = self.replica.read(|view| self.kept_orphans(view, &orphans, spared)).await?;
        let kept = Vec::from_iter(orphans.extract_if(.., |orphan| kept.contains(orphan)));
        self.open_files.removed(&kept);
        Ok(orphans)
    }

    fn kept_orphans(
        &self,
        view: &impl View,
        orphans: &[InodeId],
        spared: SparedOrphans,
    ) -> Result<BTreeSet<InodeId>, ReadError> {
        let now = self.replica.clock.now();
        let mut by_tenant: BTreeMap<TenantId, SilentUsers> = BTreeMap::new();
        for mut client in read::silent_clients(view, self.replica.shard, now)? {
            client.files.has_unlisted &= spared == SparedOrphans::All;
            by_tenant.entry(TenantId::of(client.session)).or_default().add(client, now);
        }
        let unconfined = by_tenant.remove(&TenantId::DEFAULT);
        let mut kept = BTreeSet::new();
        for &orphan in orphans {
            // A tenant's client must not be able to keep the files of others.
            let confined = if by_tenant.is_empty() { None } else { by_tenant.get(&self.tenant_of(orphan)) };
            for users in unconfined.iter().chain(confined) {
                if users.may_use(view, orphan, now)? {
                    kept.insert(orphan);
                }
            }
        }
        Ok(kept)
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
