//! The clients that may have uncommitted changes of files which this leader cannot name. Commits
//! in their slots record the write history, so that a late commit is refused only for a conflict.
//!
//! This module is pure. Not here: the files that are known (`table.rs`).

use std::collections::BTreeMap;

use pando_types::SessionId;
use pando_types::holdings::SlotMask;
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct AbsentClients {
    /// The slots of each session, and when they were last added.
    by_session: BTreeMap<SessionId, (SlotMask, Instant)>,
    slots: SlotMask,
}

impl AbsentClients {
    pub fn insert(&mut self, session: SessionId, slots: SlotMask, now: Instant) {
        let known = self.by_session.get(&session).map_or(SlotMask::NONE, |(known, _)| *known);
        self.by_session.insert(session, (known.union(slots), now));
        self.slots = self.slots.union(slots);
    }

    pub fn slots(&self) -> SlotMask {
        self.slots
    }

    pub fn added_before(&self, time: Instant) -> Vec<SessionId> {
        self.by_session.iter().filter(|(_, (_, added))| *added < time).map(|(session, _)| *session).collect()
    }

    /// Removes those of the sorted `sessions` that have not been added again since `time`.
    pub fn remove(&mut self, sessions: &[SessionId], time: Instant) {
        self.by_session.retain(|session, (_, added)| *added >= time || sessions.binary_search(session).is_err());
        self.slots = self.by_session.values().fold(SlotMask::NONE, |all, (slots, _)| all.union(*slots));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pando_types::SlotId;

    use super::*;

    #[test]
    fn slot_counts_until_its_last_session_is_removed() {
        let first = Instant::now();
        let later = first + Duration::from_secs(1);
        let slot = |number| SlotMask::of([SlotId(number)]);
        let mut absent = AbsentClients::default();
        absent.insert(SessionId(1), slot(1), first);
        absent.insert(SessionId(2), slot(2), first);
        let sessions = absent.added_before(later);
        absent.insert(SessionId(2), slot(3), later);
        absent.remove(&sessions, later);
        assert_eq!(absent.slots(), slot(2).union(slot(3)));
    }
}
