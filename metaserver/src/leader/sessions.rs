//! Opens, renews, closes and expires client sessions.
//!
//! The list of sessions is replicated, but the time of their last request is not (`clients.rs`). A
//! new leader knows only of long silences (`silence.rs`). Invariants: a session ends only through
//! the log; it expires only after working leaders have seen [`session_ttl`] of silence.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use pando_engine::keys::session;
use pando_engine::{ReadError, View, read};
use pando_rpc::time_scale::session_ttl;
use pando_tasks::Worker;
use pando_types::caller::TenantId;
use pando_types::holdings::{Declaration, Holdings, SlotMask};
use pando_types::limits::SESSION_TTL_MS;
use pando_types::{Command, Errno, FsError, Reply, SessionId, ShardId};
use tokio::time::Instant;
use tracing::{info, warn};

use super::Leader;

/// How often sessions are checked for expiry.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(SESSION_TTL_MS / 30);
/// A tick that is this late means that the process was stalled and could not receive requests.
const STALL_MIN: Duration = Duration::from_millis(SESSION_TTL_MS / 10);
/// How often the sessions are reloaded from the state, in case an effect was lost.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// Marks a session in which a server writes segments. It opens no files, so a new leader need not
/// wait for it if its server has died. No declaration can follow this number.
pub(crate) const SERVER_DECLARATION: Declaration =
    Declaration { number: u64::MAX, holdings: Holdings::Present(SlotMask::NONE) };

impl Leader {
    /// Opens a session. If `client_key` is not 0, it replaces the previous session with that key.
    pub(crate) async fn open_session(&self, tenant: TenantId, client_key: u64) -> Result<SessionId, FsError> {
        let open = match (tenant, client_key) {
            (TenantId::DEFAULT, 0) => Command::OpenSession,
            (TenantId::DEFAULT, place) => Command::ReopenSession { place },
            (tenant, place) => Command::OpenTenantSession { tenant, place },
        };
        match self.replica.proposer.propose_own(open).await? {
            Reply::Session(session) => {
                self.clients.add_session(session);
                self.clients.attach_new(session, self.replica.group.term());
                Ok(session)
            }
            other => Err(FsError::bug(format!("opening a session was answered with {other:?}"))),
        }
    }

    /// Registers a session that was opened at shard 0.
    pub(crate) async fn join_session(&self, session: SessionId) -> Result<(), FsError> {
        // If it has ended here, the client learns that from its next request.
        if self.replica.proposer.propose_own(Command::JoinSession { session }).await? == Reply::Done {
            self.clients.add_session(session);
        }
        Ok(())
    }

    /// Renews a session. Fails as `Stale` if the session has ended.
    pub(crate) async fn keep_alive(&self, session: SessionId) -> Result<(), FsError> {
        if self.clients.renew(session) {
            // Confirm leadership: a newer leader may have closed the session.
            self.replica.read(|_| Ok(())).await?;
            return self.withdraw_silence(session).await;
        }
        if !self.replica.read(|view| is_open(view, self.replica.shard, session)).await? {
            let silence_ms = session_ttl().as_millis();
            return Err(FsError::stale(format!("session {session} has ended after {silence_ms} ms of silence")));
        }
        self.clients.add_session(session);
        self.withdraw_silence(session).await
    }

    /// Records what a session may hold. Fails as `Stale` if the session has ended.
    pub(crate) async fn declare(&self, session: SessionId, declaration: Declaration) -> Result<(), FsError> {
        let is_away = declaration.holdings == Holdings::Away;
        if is_away && self.replica.shard == ShardId(0) {
            return Err(FsError::user(Errno::EINVAL));
        }
        self.clients.renew(session);
        match self.replica.proposer.propose_own(Command::Declare { session, declaration }).await? {
            Reply::Done if is_away => Ok(()),
            Reply::Done => {
                self.clients.add_session(session);
                // The client may open a file before its first poll.
                self.clients.with_queue_or_new(session, |_| ());
                Ok(())
            }
            Reply::Refused(Errno::ESTALE) => Err(FsError::stale(format!("session {session} has ended"))),
            other => Err(FsError::bug(format!("a declaration was answered with {other:?}"))),
        }
    }

    /// The open sessions whose clients are not away, in order.
    async fn present_sessions(&self) -> Result<Vec<SessionId>, FsError> {
        let all = self.replica.read(|view| read::all_holdings(view, self.replica.shard)).await?;
        Ok(all.into_iter().filter(|(_, holdings)| *holdings != Holdings::Away).map(|(session, _)| session).collect())
    }

    /// Like [`Leader::present_sessions`], without those of servers.
    pub(super) async fn client_sessions(&self) -> Result<Vec<SessionId>, FsError> {
        let shard = self.replica.shard;
        let sessions = self.replica.read(|view| {
            let mut sessions = Vec::new();
            for (session, holdings) in read::all_holdings(view, shard)? {
                let is_server = holdings == SERVER_DECLARATION.holdings && is_of_server(view, shard, session)?;
                if holdings != Holdings::Away && !is_server {
                    sessions.push(session);
                }
            }
            Ok(sessions)
        });
        sessions.await
    }

    /// Ends the silent sessions. Those that are away are only forgotten here.
    async fn close_expired(&self, ttl: Duration) -> Result<(), FsError> {
        let shard = self.replica.shard;
        for session in self.clients.expired(Instant::now(), ttl) {
            let holdings = self.replica.read(|view| read::holdings(view, shard, session)).await?;
            // The client may have come back while others were closed.
            if !self.clients.is_expired(session, ttl) {
                continue;
            }
            if holdings == Some(Holdings::Away) {
                self.clients.remove_session(session);
            } else {
                // The first of the two needs the session's last poll. They share a log entry.
                let (logged, expired) = join(self.log_last_poll(session), self.expire_session(session)).await;
                expired.and(logged)?;
                info!(%shard, %session, "ended a silent session");
            }
        }
        Ok(())
    }

    /// Ends a session whose client is done, or is shut out.
    pub(crate) async fn close_session(&self, session: SessionId) -> Result<Reply, FsError> {
        self.end_write_leases(session);
        self.end_session(session, Command::CloseSession { session }).await
    }

    /// Ends a session whose client may come back, and ask for its last replies.
    pub(crate) async fn expire_session(&self, session: SessionId) -> Result<Reply, FsError> {
        self.end_session(session, Command::ExpireSession { session }.at_level(self.replica.proposer.level())).await
    }

    async fn end_session(&self, session: SessionId, command: Command) -> Result<Reply, FsError> {
        self.clients.remove_session(session);
        let ended = self.replica.proposer.propose_own(command).await?;
        self.clients.remove_queue(session);
        Ok(ended)
    }

    /// Ends the evicted sessions that are still open in this shard.
    async fn close_evicted(&self) {
        let projects = self.replica.summary().projects.clone();
        for session in projects.withdrawn.sessions.iter().filter(|session| self.clients.has_session(**session)) {
            if let Err(error) = self.close_session(*session).await {
                warn!(shard = %self.replica.shard, %session, %error, "cannot end an evicted session yet");
            }
        }
    }

    async fn reload_sessions(&self) -> Result<(), FsError> {
        // This starts the time of the old leases, also if no change comes for a while.
        self.find_old_leases().await?;
        self.clients.set_sessions(&self.present_sessions().await?, |session| self.replica.silence.of(session));
        self.forget_absent_clients().await
    }
}

/// Closes silent sessions while this replica leads. Runs until it is dropped.
pub(crate) async fn expire(worker: Worker, leader: Arc<Leader>, ttl: Duration) {
    let mut ticks = tokio::time::interval(EXPIRY_INTERVAL.min(ttl / 30));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut reloaded = None;
    loop {
        let tick_start = Instant::now();
        worker.wait(ticks.tick()).await;
        if tick_start.elapsed() > EXPIRY_INTERVAL + STALL_MIN {
            leader.clients.renew_all();
        }
        worker.round(close_silent(&leader, ttl, &mut reloaded)).await;
    }
}

/// `reloaded` is when this leader last read the list of sessions.
async fn close_silent(leader: &Leader, ttl: Duration, reloaded: &mut Option<Instant>) -> Result<(), FsError> {
    // No client can renew its session in a frozen shard.
    if !leader.is_active() || leader.replica.summary().frozen.is_some() {
        leader.clients.set_sessions(&[], |_| None);
        leader.open_files.clear();
        *reloaded = None;
        return Ok(());
    }
    // Nor at a leader without a majority, whose node refuses the requests.
    if !leader.replica.group.leads_majority() {
        leader.clients.renew_all();
        return Ok(());
    }
    let shard = leader.replica.shard;
    if reloaded.is_none_or(|at| at.elapsed() >= RELOAD_INTERVAL) {
        let read = leader.reload_sessions().await;
        read.inspect_err(|error| warn!(%shard, %error, "cannot read the list of sessions yet"))?;
        *reloaded = Some(Instant::now());
    }
    leader.check_old_leases();
    leader.close_evicted().await;
    leader.close_expired(ttl).await.inspect_err(|error| warn!(%shard, %error, "cannot end a silent session yet"))?;
    leader.note_silence(ttl).await
}

/// Whether a session is open in this shard.
pub(super) fn is_open(view: &impl View, shard: ShardId, session: SessionId) -> Result<bool, ReadError> {
    Ok(view.get(&session::key(shard, session))?.is_some())
}

fn is_of_server(view: &impl View, shard: ShardId, session: SessionId) -> Result<bool, ReadError> {
    let Some(value) = view.get(&session::key(shard, session))? else { return Ok(false) };
    Ok(session::Session::decode(&value)?.declaration == Some(SERVER_DECLARATION))
}
