//! One step of a file's state machine, and the invariants that hold after each.

use crate::file::losses::LossEvent;
use crate::file::state::FileState;
use crate::file::state::phase::CommitPhase;

/// The states of the diagram in `docs/internals/data-path.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FilePhase {
    Clean,
    Dirty,
    Prepared,
    Sent,
    Unanswered,
    Lost,
}

impl FilePhase {
    fn may_follow(self, before: FilePhase) -> bool {
        use FilePhase::{Clean, Dirty, Lost, Prepared, Sent, Unanswered};
        self == before
            || matches!(
                (before, self),
                (Dirty | Sent, Prepared) | (Prepared, Sent) | (Sent, Unanswered) | (_, Clean | Dirty | Lost)
            )
    }
}

impl FileState {
    /// Runs `act`, and passes each change of the file's losses to `emit`.
    pub(crate) fn step<T>(&mut self, act: impl FnOnce(&mut FileState) -> T, emit: impl FnMut(LossEvent)) -> T {
        let before = self.phase();
        self.advance_base();
        let result = act(self);
        self.check(before);
        self.events.drain(..).for_each(emit);
        result
    }

    fn phase(&self) -> FilePhase {
        match self.active.as_ref().map(|active| &active.phase) {
            _ if self.is_lost() => FilePhase::Lost,
            Some(CommitPhase::Prepared) => FilePhase::Prepared,
            Some(CommitPhase::Sent(_)) => FilePhase::Sent,
            Some(CommitPhase::Unanswered(_)) => FilePhase::Unanswered,
            None if self.is_clean() => FilePhase::Clean,
            None => FilePhase::Dirty,
        }
    }

    fn check(&self, before: FilePhase) {
        let phase = self.phase();
        if matches!(phase, FilePhase::Clean | FilePhase::Lost) {
            assert!(self.dirty.written().is_empty() && self.sealed.len() == 0, "a {phase:?} file has no unsaved bytes");
            assert!(phase == before || !self.events.is_empty(), "changes end by a commit or a recorded loss");
        } else {
            let end = self.dirty.written().end().max(self.sealed.end());
            assert!(end <= self.size(), "unsaved bytes lie within the size");
        }
        assert!(phase.may_follow(before), "{phase:?} cannot follow {before:?}");
        assert!(self.deferred.is_none() || self.active.is_some(), "attributes wait only for a commit");
        assert!(!self.fencing.has_lost_lock || self.fence().is_none(), "a lost lock has no fence");
    }
}
