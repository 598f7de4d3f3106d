//! Admits writes under the quotas and byte limits of their project, and handles refused commits.
//!
//! The servers enforce a quota at the commit. The checks here only let a program fail sooner.
//!
//! Invariants: a write is refused only if fresh figures show that its commit would be. Before that,
//! the client releases the deleted files that it holds.

use std::sync::Arc;

use pando_types::FsError;

use crate::file::Files;
use crate::file::open_file::OpenFile;
use crate::file::open_handle::FileHandle;
use crate::file::projects::accounts::ProjectAccount;
use crate::file::projects::{ANSWER_TIME_MAX, KnownAccount};
use crate::file::state::FileState;
use crate::file::state::quota::exceeded;

/// The range that a write covers. An append has no offset.
fn range(state: &FileState, offset: Option<u64>, length: u64) -> (u64, u64) {
    let from = offset.unwrap_or_else(|| state.size());
    (from, from.saturating_add(length))
}

fn is_known_to_fit(file: &OpenFile, account: &ProjectAccount, offset: Option<u64>, length: u64) -> bool {
    let may_grow = file.query(|state| {
        let (from, to) = range(state, offset, length);
        state.may_grow(from, to)
    });
    !may_grow || account.try_take_room(length)
}

fn growth_min(file: &OpenFile, offset: Option<u64>, length: u64) -> u64 {
    file.query(|state| {
        let (from, to) = range(state, offset, length);
        state.growth_min(from, to)
    })
}

impl Files {
    /// Runs `write` if it is admitted without a wait. `write` returns `None` if it writes nothing.
    pub(super) fn try_admit<T>(
        &self,
        handle: &FileHandle,
        (offset, length): (u64, u64),
        write: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        let account = match self.known_account(handle.file.inode) {
            KnownAccount::Outside => return write(),
            KnownAccount::Inside(account) => account,
            KnownAccount::Unknown => return None,
        };
        let offset = (!handle.mode.append).then_some(offset);
        if !is_known_to_fit(&handle.file, &account, offset, length) || !account.writes.try_pay(length) {
            return None;
        }
        let written = write();
        if written.is_none() {
            account.writes.refund(length);
        }
        written
    }

    /// Fails with EDQUOT if a write cannot fit, and waits until the write limits allow it.
    pub(super) async fn admit(self: &Arc<Self>, handle: &FileHandle, offset: u64, length: u64) -> Result<(), FsError> {
        let Some(account) = self.account(handle.file.inode).await else { return Ok(()) };
        let offset = (!handle.mode.append).then_some(offset);
        if !Box::pin(self.fits(&handle.file, &account, offset, length)).await {
            handle.report_failure()?;
            Box::pin(self.keep_old_content(&handle.file)).await;
            return handle.mark_reported(Err(exceeded()));
        }
        account.writes.pay(&*self.metadata, length).await;
        Ok(())
    }

    /// Fails with EDQUOT if a range could not be written. It does not reserve the room.
    pub(super) async fn check_quota(&self, file: &OpenFile, offset: u64, length: u64) -> Result<(), FsError> {
        match self.account(file.inode).await {
            Some(account) if !self.fits(file, &account, Some(offset), length).await => Err(exceeded()),
            _ => Ok(()),
        }
    }

    /// Whether a write and the file's uncommitted bytes may fit into its quotas.
    async fn fits(&self, file: &OpenFile, account: &ProjectAccount, offset: Option<u64>, length: u64) -> bool {
        if is_known_to_fit(file, account, offset, length) {
            return true;
        }
        let growth = growth_min(file, offset, length);
        if growth == 0 {
            return true;
        }
        let room = tokio::time::timeout(ANSWER_TIME_MAX, self.metadata.room(file.inode, 0)).await;
        if room.ok().and_then(Result::ok).map_or_else(|| assume(account), |room| record(account, room, growth)) {
            return true;
        }
        // The usage must not include a commit whose bytes still count as growth.
        let _commit_lock = file.committing.lock().await;
        if self.refresh(file.inode).await.is_err() || file.query(|state| state.unanswered().is_some()) {
            return assume(account);
        }
        self.release_held_orphans().await;
        match self.metadata.room(file.inode, growth_min(file, offset, length)).await {
            Ok(room) => record(account, room, growth_min(file, offset, length)),
            Err(_) => assume(account),
        }
    }

    /// After a refused write: gives up the replacement of a file, whose old content then stays.
    async fn keep_old_content(self: &Arc<Self>, file: &Arc<OpenFile>) {
        let commit_lock = file.committing.lock().await;
        let last_handle = self.last_handle();
        let is_dropped = file.with(|state| {
            let is_replacing = state.is_replacing() && state.unanswered().is_none();
            if is_replacing {
                state.drop_refused(last_handle);
            }
            is_replacing
        });
        drop(commit_lock);
        if is_dropped {
            self.failed(file, &exceeded());
            // Only a new owner or mode is left. The handles report any failure.
            let _ = self.commit(file).await;
        }
    }

    /// Whether a quota may refuse a file's commit, which its close must then report.
    pub(crate) fn may_be_refused(&self, file: &OpenFile) -> bool {
        match self.known_account(file.inode) {
            KnownAccount::Outside => false,
            KnownAccount::Inside(account) => account.may_have_quota(),
            KnownAccount::Unknown => true,
        }
    }

    /// Releases this client's deleted files if a commit may need their room. A commit of uploaded
    /// blocks cannot be tried twice.
    pub(crate) async fn make_room(&self, file: &OpenFile) {
        if self.metadata.has_projects() && self.orphans.is_holding() && self.may_be_refused(file) {
            let growth_max = file.query(|state| state.attr().allocated);
            if self.metadata.room(file.inode, 0).await.is_ok_and(|room| room.is_some_and(|room| room < growth_max)) {
                self.release_held_orphans().await;
            }
        }
    }

    /// Handles a commit that a quota has refused: it becomes pending again, or its content is
    /// dropped. `releases` is the count of released orphans from before the commit, if it may be
    /// tried again. The caller holds the commit lock.
    pub(crate) async fn after_refusal(&self, file: &OpenFile, releases: Option<u64>) -> Result<(), FsError> {
        let has_more_room = match releases {
            Some(releases) => self.has_released_since(releases).await,
            None => false,
        };
        let last_handle = self.last_handle();
        if file.with(|state| state.retry_refused(has_more_room, last_handle)) {
            return Ok(());
        }
        self.metadata.note_projects();
        self.forget_projects();
        self.failed(file, &exceeded());
        Err(exceeded())
    }
}

/// Records the room that remains after a file's growth. Returns whether the growth fits.
fn record(account: &ProjectAccount, room: Option<u64>, growth: u64) -> bool {
    account.set_room(room.map(|room| room.saturating_sub(growth)));
    room.is_none_or(|room| growth <= room)
}

/// Leaves the decision to the commit.
fn assume(account: &ProjectAccount) -> bool {
    account.assume_room();
    true
}
