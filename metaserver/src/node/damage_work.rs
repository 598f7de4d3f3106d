//! What the workers of `damage` have yet to do. A new leader starts from the records instead.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use pando_types::SessionId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A session with lost segments is audited again, since its files may be cloned or deleted. The
/// pause doubles.
const AUDIT_PAUSE_FIRST: Duration = Duration::from_secs(30);
const AUDIT_PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

struct NextAudit {
    due: Instant,
    pause: Duration,
}

#[derive(Default)]
pub(crate) struct DamageWork {
    /// A directory above a damaged file could not be marked.
    pub has_unmarked: AtomicBool,
    audits: Mutex<BTreeMap<SessionId, NextAudit>>,
}

impl DamageWork {
    /// Those of the sorted sessions whose audit is due. That of a new one is due after `delay`.
    pub fn take_due_audits(&self, sessions: &[SessionId], delay: Duration) -> Vec<SessionId> {
        let now = Instant::now();
        let mut audits = self.audits.lock();
        audits.retain(|session, _| sessions.binary_search(session).is_ok());
        let mut due = Vec::new();
        for session in sessions {
            let next = audits.entry(*session).or_insert(NextAudit { due: now + delay, pause: AUDIT_PAUSE_FIRST });
            if next.due <= now {
                *next = NextAudit { due: now + next.pause, pause: AUDIT_PAUSE_MAX.min(2 * next.pause) };
                due.push(*session);
            }
        }
        due
    }

    pub fn audit_again(&self, session: SessionId) {
        self.audits.lock().remove(&session);
    }
}
