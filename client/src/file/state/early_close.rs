//! Changes whose `close` has returned before their commit, as with `--async-close`.
//!
//! Invariant: they never overwrite what another client has committed since. That client has come
//! after the `close`, so it is no concurrent writer.

use pando_types::FsError;
use pando_types::attr::FIRST_VERSION;

use crate::file::state::FileState;
use crate::file::state::pending::PendingChange;

impl FileState {
    pub(crate) fn mark_closed_early(&mut self) {
        // The `close` of an abandoned file has failed, and so has promised nothing.
        if !self.is_abandoned {
            self.version_at_close.get_or_insert(self.attr.version);
        }
    }

    pub(crate) fn is_closed_early(&self) -> bool {
        self.version_at_close.is_some()
    }

    /// Whether the changes are a new replacement, which only its own `close` may commit.
    pub(crate) fn is_replacing_after_close(&self) -> bool {
        self.is_replacing() && !self.is_closed_early() && !self.is_abandoned
    }

    /// Records that this client has made all changes of the committed file so far.
    pub(crate) fn accept_version(&mut self) {
        self.version_at_close = self.version_at_close.map(|_| self.attr.version);
    }

    /// The only version to which these changes may be committed, if there is such a limit.
    pub(super) fn required_version(&self, pending: &PendingChange) -> Option<u64> {
        if !pending.content || pending.only_appends() {
            return None;
        }
        let version = self.version_at_close?;
        // A report of unsaved data raises the version of a new file, and leaves it empty.
        let is_only_reported = version == FIRST_VERSION && self.attr.version == version + 1 && self.attr.size == 0;
        Some(if is_only_reported { self.attr.version } else { version })
    }

    pub(crate) fn is_overtaken(&self) -> bool {
        self.required_version(&self.pending).is_some_and(|version| version != self.attr.version)
    }

    /// During a commit, only its end shows whose the newer version is.
    pub(crate) fn may_be_overtaken(&self) -> bool {
        self.is_overtaken() || (self.is_closed_early() && self.is_behind())
    }

    /// Returns the error for the log.
    pub(crate) fn drop_overtaken(&mut self) -> FsError {
        let error = FsError::unavailable("another client has changed this file after its close; that change stays");
        self.discard(error.clone());
        error
    }
}
