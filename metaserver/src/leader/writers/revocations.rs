//! Remembers when this leader has revoked each delegation, and from which session. That tells which
//! of the expired sessions can have opened its files since.
//!
//! This module is pure. Not here: the refusal of a late `unlink` (`late_removals.rs`).
//! Invariant: a forgotten revocation only makes more sessions count.

use std::collections::{HashMap, VecDeque};

use pando_types::{InodeId, SessionId, Timestamp};

/// Most holders never return, so the oldest revocations are forgotten beyond this many.
const REVOCATIONS_MAX: usize = 65_536;

#[derive(Default)]
pub(super) struct Revocations {
    by_directory: HashMap<InodeId, Revocation>,
    oldest_first: VecDeque<InodeId>,
}

#[derive(Clone, Copy)]
struct Revocation {
    holder: SessionId,
    /// `None` unless this leader has revoked the delegation.
    time: Option<Timestamp>,
}

impl Revocations {
    pub fn note_revocation(&mut self, directory: InodeId, holder: SessionId, time: Timestamp) {
        self.insert(directory, Revocation { holder, time: Some(time) });
    }

    /// Records the expired session whose client takes a delegation into its next session.
    pub fn note_resumption(&mut self, directory: InodeId, holder: SessionId) {
        if !self.by_directory.contains_key(&directory) {
            self.insert(directory, Revocation { holder, time: None });
        }
    }

    fn insert(&mut self, directory: InodeId, revocation: Revocation) {
        if self.by_directory.insert(directory, revocation).is_none() {
            self.oldest_first.push_back(directory);
        }
        if self.oldest_first.len() > REVOCATIONS_MAX {
            let oldest = self.oldest_first.pop_front().expect("the queue is full");
            self.by_directory.remove(&oldest);
        }
        debug_assert_eq!(self.by_directory.len(), self.oldest_first.len());
    }

    /// Whether a session that expired at `time` may be another client's, and have seen the files.
    pub fn may_have_seen(&self, directory: InodeId, session: SessionId, time: Timestamp) -> bool {
        let Some(revocation) = self.by_directory.get(&directory) else { return true };
        session != revocation.holder && revocation.time.is_none_or(|revoked_at| time >= revoked_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: InodeId = InodeId(0);
    const HOLDER: SessionId = SessionId(1);
    const OTHER: SessionId = SessionId(2);

    #[test]
    fn only_other_sessions_that_outlast_the_revocation_count() {
        let mut revocations = Revocations::default();
        revocations.note_revocation(DIRECTORY, HOLDER, Timestamp(10));
        revocations.note_resumption(DIRECTORY, HOLDER);
        assert!(revocations.may_have_seen(DIRECTORY, OTHER, Timestamp(10)));
        assert!(!revocations.may_have_seen(DIRECTORY, OTHER, Timestamp(9)));
        assert!(!revocations.may_have_seen(DIRECTORY, HOLDER, Timestamp(11)));
    }

    #[test]
    fn all_sessions_count_for_a_forgotten_revocation() {
        let mut revocations = Revocations::default();
        for directory in 0..=REVOCATIONS_MAX as u64 {
            revocations.note_revocation(InodeId(directory), HOLDER, Timestamp(10));
        }
        assert!(revocations.may_have_seen(DIRECTORY, HOLDER, Timestamp(9)));
        assert!(!revocations.may_have_seen(InodeId(1), HOLDER, Timestamp(9)));
    }
}
