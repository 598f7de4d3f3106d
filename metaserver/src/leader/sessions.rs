//! Opens, renews, closes and expires client sessions.
//!
//! The list of sessions is replicated, but the time of their last request is not (`clients.rs`), so
//! a new leader gives every session a full TTL. Invariants: a session ends only through the log; it
//! expires only after this leader has seen [`SESSION_TTL_MS`] of silence.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dashmap::DashMap;
use pando_engine::read;
use pando_types::limits::SESSION_TTL_MS;
use pando_types::{Command, FsError, Reply, SessionId};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::shard::Shard;

/// How often sessions are checked for expiry.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(SESSION_TTL_MS / 30);
/// A tick that is this late means that the process was stalled and could not receive requests.
const STALL_MIN: Duration = Duration::from_millis(SESSION_TTL_MS / 10);
/// How often the sessions are reloaded from the state, in case an effect was lost.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// When each session was last heard.
#[derive(Default)]
pub struct Table {
    heard: DashMap<SessionId, Instant>,
}

impl Table {
    /// Heard now, if it is known; says whether it is.
    pub fn touch(&self, session: SessionId) -> bool {
        self.heard.get_mut(&session).map(|mut at| *at = Instant::now()).is_some()
    }

    /// Known, and heard now.
    pub fn insert(&self, session: SessionId) {
        self.heard.insert(session, Instant::now());
    }

    /// Ended.
    pub fn remove(&self, session: SessionId) {
        self.heard.remove(&session);
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.heard.len()
    }

    /// Sessions that have been silent for longer than `ttl`, in order.
    fn silent(&self, now: Instant, ttl: Duration) -> Vec<SessionId> {
        let silent = |at: Instant| now.saturating_duration_since(at) > ttl;
        let found = self.heard.iter().filter(|entry| silent(*entry.value())).map(|entry| *entry.key());
        BTreeSet::from_iter(found).into_iter().collect()
    }

    /// Takes over the state's list: new ones are heard now, those that are not in it are forgotten.
    fn adopt(&self, known: &[SessionId]) {
        let now = Instant::now();
        self.heard.retain(|session, _| known.binary_search(session).is_ok());
        for session in known {
            self.heard.entry(*session).or_insert(now);
        }
    }

    /// All are heard now.
    fn touch_all(&self) {
        let now = Instant::now();
        self.heard.iter_mut().for_each(|mut at| *at = now);
    }

    fn clear(&self) {
        self.heard.clear();
    }
}

impl Shard {
    /// Opens a session. If `mount_key` is not 0, it replaces the previous session with that key.
    pub(crate) async fn open_session(&self, place: u64) -> Result<SessionId, FsError> {
        let open = if place == 0 { Command::OpenSession } else { Command::ReopenSession { place } };
        match self.proposer.propose_own(open).await? {
            Reply::Session(session) => {
                self.sessions.insert(session);
                self.recalls.greet(session, self.group.term());
                Ok(session)
            }
            other => Err(FsError::bug(format!("opening a session was answered with {other:?}"))),
        }
    }

    /// Renews a session. Fails as `Stale` if the session has ended.
    pub(crate) async fn keep_alive(&self, session: SessionId) -> Result<(), FsError> {
        if self.sessions.touch(session) {
            // Confirm leadership: a newer leader may have closed the session.
            return self.read(|_| Ok(())).await;
        }
        let known = self.read(|view| read::sessions(view, self.id)).await?;
        if known.binary_search(&session).is_err() {
            return Err(FsError::stale(format!("session {session} has ended after {SESSION_TTL_MS} ms of silence")));
        }
        self.sessions.insert(session);
        Ok(())
    }

    /// Ends a session through the log.
    pub(crate) async fn close_session(&self, session: SessionId) -> Result<Reply, FsError> {
        self.sessions.remove(session);
        let closed = self.proposer.propose_own(Command::CloseSession { session }).await?;
        self.recalls.forget(session);
        Ok(closed)
    }

    async fn reload_sessions(&self) -> Result<(), FsError> {
        let known = self.read(|view| read::sessions(view, self.id)).await?;
        self.sessions.adopt(&known);
        Ok(())
    }
}

/// Closes silent sessions while this replica leads. Runs until it is dropped.
pub(crate) async fn expire(shard: Arc<Shard>, ttl: Duration) {
    let mut ticks = tokio::time::interval(EXPIRY_INTERVAL.min(ttl / 3));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut reloaded: Option<Instant> = None;
    loop {
        let waits = Instant::now();
        ticks.tick().await;
        if waits.elapsed() > EXPIRY_INTERVAL + STALL_MIN {
            shard.sessions.touch_all();
        }
        if !shard.group.is_leader() {
            shard.sessions.clear();
            shard.open_files.clear();
            reloaded = None;
            continue;
        }
        if reloaded.is_none_or(|at| at.elapsed() >= RELOAD_INTERVAL) {
            match shard.reload_sessions().await {
                Ok(()) => reloaded = Some(Instant::now()),
                Err(error) => {
                    warn!(shard = %shard.id, %error, "cannot read the list of sessions yet");
                    continue;
                }
            }
        }
        while let Some(session) = shard.sessions.silent(Instant::now(), ttl).first().copied() {
            match shard.close_session(session).await {
                Ok(_) => info!(shard = %shard.id, %session, "ended a silent session"),
                Err(error) => {
                    warn!(shard = %shard.id, %session, %error, "cannot end a silent session yet");
                    break;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_from_the_last_word() {
        let table = Table::default();
        let ttl = Duration::from_secs(30);
        table.insert(SessionId(1));
        table.insert(SessionId(2));
        let later = Instant::now() + ttl + Duration::from_millis(1);
        assert_eq!(table.silent(Instant::now(), ttl), []);
        assert_eq!(table.silent(later, ttl).len(), 2);
        assert!(table.touch(SessionId(2)) && !table.touch(SessionId(3)));
        table.remove(SessionId(1));
        assert!(!table.touch(SessionId(1)));
    }

    #[test]
    fn after_a_stall_nobody_is_silent() {
        let table = Table::default();
        table.insert(SessionId(1));
        std::thread::sleep(Duration::from_millis(20));
        let (now, ttl) = (Instant::now(), Duration::from_millis(10));
        assert_eq!(table.silent(now, ttl), [SessionId(1)]);
        table.touch_all();
        assert_eq!(table.silent(now, ttl), []);
    }

    #[test]
    fn a_new_leader_grants_a_full_ttl() {
        let table = Table::default();
        table.insert(SessionId(1));
        let old = Instant::now();
        std::thread::sleep(Duration::from_millis(2));
        table.adopt(&[SessionId(2), SessionId(3)]);
        assert_eq!(table.len(), 2);
        assert!(!table.touch(SessionId(1)));
        assert_eq!(table.silent(old + Duration::from_secs(30), Duration::from_secs(30)), []);
    }
}
