//! How long sessions have been silent, according to the log.
//!
//! Invariant: it never overstates a silence. A restart or an image may lose it, which only gives
//! the sessions more time.

use std::collections::BTreeMap;
use std::time::Duration;

use pando_types::{Command, LogEntry, SessionId};
use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct LoggedSilence(Mutex<BTreeMap<SessionId, u32>>);

impl LoggedSilence {
    pub fn of(&self, session: SessionId) -> Option<Duration> {
        self.0.lock().get(&session).map(|silent_ms| Duration::from_millis((*silent_ms).into()))
    }

    /// Each silent session, with its milliseconds.
    pub fn all(&self) -> Vec<(SessionId, u32)> {
        self.0.lock().iter().map(|(session, silent_ms)| (*session, *silent_ms)).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    pub(super) fn apply(&self, entry: &LogEntry) {
        for envelope in &entry.commands {
            match &envelope.command {
                Command::NoteSilence(silent) => *self.0.lock() = silent.iter().copied().collect(),
                Command::CloseSession { session } | Command::ExpireSession { session } => {
                    self.0.lock().remove(session);
                }
                _ => {}
            }
        }
    }
}
