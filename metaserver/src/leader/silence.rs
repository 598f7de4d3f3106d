//! Logs how long sessions have been silent, so that a dead one ends on time despite elections.
//!
//! A client relies on its locks for a TTL after the answer to a poll, a keep-alive or a lock.
//! Invariant: it gets no such answer while the log calls it silent, or is about to.

use std::collections::BTreeSet;
use std::time::Duration;

use pando_engine::read;
use pando_types::holdings::Holdings;
use pando_types::{Command, FeatureLevel, FsError, SessionId};
use parking_lot::Mutex;

use super::Leader;

/// Further sessions are noted when these have ended.
const SESSIONS_PER_NOTE_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct SilenceNotes {
    /// Held while a note is proposed.
    proposing: tokio::sync::Mutex<()>,
    /// The sessions in the notes whose outcome is not known.
    proposed: Mutex<BTreeSet<SessionId>>,
}

impl Leader {
    /// Costs no log entry while all clients are heard.
    pub(super) async fn note_silence(&self, ttl: Duration) -> Result<(), FsError> {
        let mut silent = self.clients.overdue(ttl);
        if self.replica.proposer.level() < FeatureLevel::LOGGED_SILENCE {
            return Ok(());
        }
        if !silent.is_empty() {
            let present = self.replica.read(|view| {
                let holdings = |session| read::holdings(view, self.replica.shard, session);
                silent.retain(|session| matches!(holdings(*session), Ok(Some(Holdings::Present(_)))));
                Ok(())
            });
            present.await?;
        }
        if silent.is_empty() && self.replica.silence.is_empty() {
            return Ok(());
        }
        silent.truncate(SESSIONS_PER_NOTE_MAX);
        let _proposing = self.silence_notes.proposing.lock().await;
        // Before the times are read: a client is then either renewed in time, or sees this.
        self.silence_notes.proposed.lock().extend(&silent);
        let times = silent.into_iter().map(|session| (session, self.clients.silence_of(session).as_millis() as u32));
        self.propose_silence(times.collect()).await
    }

    /// Call it after the renewal of a session, and after a read or a change by this leader.
    pub(super) async fn withdraw_silence(&self, session: SessionId) -> Result<(), FsError> {
        if !self.is_noted(session) {
            return Ok(());
        }
        // A new leader renews only the sessions that it has read, and takes their silence over.
        self.clients.add_session(session);
        let _proposing = self.silence_notes.proposing.lock().await;
        if self.is_noted(session) {
            // One entry serves all clients that come back together.
            let mut silent = self.replica.silence.all();
            silent.retain(|&(other, silent_ms)| {
                !self.clients.has_session(other) || self.clients.silence_of(other).as_millis() >= silent_ms.into()
            });
            silent.retain(|(other, _)| *other != session);
            Box::pin(self.propose_silence(silent)).await?;
        }
        Ok(())
    }

    fn is_noted(&self, session: SessionId) -> bool {
        self.silence_notes.proposed.lock().contains(&session) || self.replica.silence.of(session).is_some()
    }

    async fn propose_silence(&self, silent: Vec<(SessionId, u32)>) -> Result<(), FsError> {
        self.replica.proposer.propose_own(Command::NoteSilence(silent)).await?;
        self.silence_notes.proposed.lock().clear();
        Ok(())
    }
}
