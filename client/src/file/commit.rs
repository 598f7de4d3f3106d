//! Commits files: at close, at fsync, and before a rename or link.
//!
//! Not here: combining files into one command (`commit/packer.rs`), commits that no program asked
//! for (`commit/writeback.rs`).
//!
//! Invariants:
//! - Bytes are stored before they are committed, unless they travel with their commit.
//! - One inode has at most one commit in progress, and only its shard says whether it was applied.
//! - Every failure is reported, but an outage only to the calls that wait for it. A loss of bytes
//!   is reported by every later call (`losses.rs`).
//! - Committing a clean file costs nothing.

pub(super) mod inline_mover;
pub(super) mod packer;
mod unanswered;
pub(super) mod writeback;

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::stream::{self, StreamExt};
use pando_metaclient::sent_commit::needs_ended_session;
use pando_metrics::Wait;
use pando_types::command::CommitContent;
use pando_types::{Errno, ErrorKind, FsError, InodeId};
use tokio::sync::OwnedSemaphorePermit;

use crate::detached::detached;
use crate::file::Files;
use crate::file::commit::packer::{AppliedCommit, CommitOutcome, CommitQueue};
use crate::file::damage::{REPORT_WAIT_MAX, is_gone};
use crate::file::handle::HandleId;
use crate::file::mapped::rebase::RebaseResult;
use crate::file::open_file::OpenFile;
use crate::file::open_handle::FileHandle;
use crate::file::open_table::AfterClose;
use crate::file::receipt::{CommitSender, FileFate};
use crate::file::state::FileState;
use crate::file::state::commit::{CommitScope, CommitStep, PreparedCommit};
use crate::file::state::sealed::{BlockStatus, SealedBlock};

/// The limit of files that one call commits concurrently.
const COMMITS_PARALLEL_MAX: usize = 64;

/// The first pause after the commit of a closed file has failed. It doubles with each failure.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest pause between attempts to commit a closed file.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// After this long a file that was closed early is reported as unsaved. A recall waits for 20 s.
const EARLY_CLOSE_TIME_MAX: Duration = Duration::from_secs(5);

/// The limit of attempts to commit a small file that other clients change concurrently.
const ATTEMPTS_MAX: u32 = 64;

/// How long a commit waits for an append in progress. The largest write (2 GiB) takes this long.
const APPEND_TIME_MAX: Duration = Duration::from_secs(2);
/// How often a commit checks whether the append has ended.
const APPEND_INTERVAL: Duration = Duration::from_millis(1);

const OVERTAKEN: &str = "another client has changed the file while this one was cut off; that change stays";

/// The changes that a commit is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WantedChanges {
    All,
    /// Those of a `close` that has returned. A program may have emptied the file again since.
    Closed,
}

impl Files {
    /// The caller reports a failure to the shard, with [`Files::report_before_error`].
    pub(crate) async fn flush(self: &Arc<Self>, id: HandleId) -> Result<(), FsError> {
        let handle = self.handle(id)?;
        if !handle.mode.write {
            return Ok(());
        }
        let file = &handle.file;
        // The last close drops uncommitted bytes, so it tries again: the outage may be over.
        if let Err(error) = handle.report_failure()
            && !self.is_worth_a_retry(file, &error)
        {
            return Err(error);
        }
        if file.query(FileState::has_unfinished_append) {
            file.with(|state| state.writes_are_complete(Some(handle.id)));
        }
        if !file.is_clean() && !self.table.is_orphan(file.inode) && !self.close_later(file) {
            handle.mark_reported(self.commit(file).await)?;
        }
        self.losses.check_writer(handle.file.inode, handle.id)
    }

    /// Whether the bytes of a failed commit are all still here, and only a server was missing.
    fn is_worth_a_retry(&self, file: &OpenFile, error: &FsError) -> bool {
        let has_bytes = file.query(|state| !state.is_clean() && !state.is_lost());
        has_bytes && error.errno == Errno::EIO && !self.table.is_orphan(file.inode)
    }

    /// Schedules a background commit of a small file, if the file was created in a delegated
    /// directory, where no other client can see it yet. Returns false if the caller must commit the
    /// file.
    fn close_later(self: &Arc<Self>, file: &Arc<OpenFile>) -> bool {
        let inode = file.inode;
        let is_private = self.async_close && self.metadata.delegated_attr(inode).is_some();
        let is_sound = |state: &FileState| !state.is_failing() && !state.is_lost() && state.is_small();
        if !is_private || !file.query(is_sound) || self.may_be_refused(file) {
            return false;
        }
        let Ok(permit) = self.closed.clone().try_acquire_owned() else { return false };
        self.commit_after_close(file, Some(permit))
    }

    /// Keeps a file open until its changes are committed or lost. Returns false if it is not open.
    pub(super) fn commit_after_close(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> bool {
        let inode = file.inode;
        if !self.table.begin_close(inode) {
            return false;
        }
        file.with(FileState::mark_closed_early);
        let (files, file) = (Arc::downgrade(self), file.clone());
        self.workers.supervisor().spawn("commit-after-close", async move {
            let _permit = permit;
            let mut pause = RETRY_PAUSE_MIN;
            while let Some(files) = files.upgrade() {
                let is_done = files.table.is_orphan(inode) || files.commit_closed_file(&file).await.is_ok();
                let has_nothing_left = file.query(|state| state.is_lost() || state.is_replacing_after_close());
                match files.table.finish_close(inode, has_nothing_left) {
                    Some(AfterClose::Orphan) => return files.orphans.release(inode),
                    Some(_) => return,
                    None if is_done => {}
                    None => {
                        drop(files);
                        tokio::time::sleep(pause).await;
                        pause = RETRY_PAUSE_MAX.min(2 * pause);
                    }
                }
            }
        });
        true
    }

    /// A file whose `close` has returned is damaged while its commit fails or hangs, because the
    /// recall of its delegation does not wait for long.
    async fn commit_closed_file(self: &Arc<Self>, file: &Arc<OpenFile>) -> Result<(), FsError> {
        let mut commit = pin!(self.commit_batched(file, WantedChanges::Closed));
        let report = async {
            if !file.query(|state| state.is_abandoned()) {
                Box::pin(self.report_before_error(file.inode, true)).await;
            }
        };
        match tokio::time::timeout(EARLY_CLOSE_TIME_MAX, &mut commit).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                report.await;
                Err(error)
            }
            // The commit must go on meanwhile: it may be running a batch of other files.
            Err(_) => futures::join!(commit, report).0,
        }
    }

    /// Commits what an early `close` has left, so that other clients see it during a replacement.
    pub(super) async fn commit_before_emptying(self: &Arc<Self>, file: &Arc<OpenFile>) {
        if file.query(|state| state.is_closed_early() && !state.is_failing()) && !self.table.is_orphan(file.inode) {
            // After a failure the truncation replaces these changes.
            Box::pin(self.commit_now(file, WantedChanges::Closed)).await.ok();
        }
    }

    /// Commits every closed file that waits for its background commit. Tries all files, and returns
    /// the first failure. Failed commits are retried later.
    pub(crate) async fn commit_closed(self: &Arc<Self>) -> Result<(), FsError> {
        let committed = self.commit_files(self.table.closing(), WantedChanges::Closed).await;
        if committed.is_err() {
            join_all(self.table.closing().iter().map(|file| self.report_before_error(file.inode, true))).await;
        }
        committed
    }

    /// See [`crate::Client::fsync`].
    pub(crate) async fn fsync(self: &Arc<Self>, id: HandleId) -> Result<(), FsError> {
        let handle = self.handle(id)?;
        let synced = self.sync_handle(&handle).await;
        if synced.is_err() {
            Box::pin(self.report_before_error(handle.file.inode, false)).await;
        }
        synced
    }

    async fn sync_handle(self: &Arc<Self>, handle: &FileHandle) -> Result<(), FsError> {
        handle.report_failure()?;
        if !handle.file.is_clean() {
            // The kernel sends an fsync only after the running writes of the file have ended.
            if handle.file.query(FileState::has_unfinished_append) {
                handle.file.with(|state| state.writes_are_complete(None));
            }
            handle.mark_reported(self.commit(&handle.file).await)?;
        }
        if handle.mode.write {
            return self.losses.check_writer(handle.file.inode, handle.id);
        }
        // A handle that cannot write asks for the bytes of others, whenever they were written.
        Box::pin(self.refuse_damaged(handle.file.inode)).await
    }

    /// Commits an inode if it has uncommitted changes. Called before an operation on its name.
    pub(crate) async fn commit_inode(self: &Arc<Self>, inode: InodeId) -> Result<(), FsError> {
        let Some(file) = self.table.find(inode) else { return Ok(()) };
        self.commit_and_report(&file, WantedChanges::All).await
    }

    async fn commit_and_report(self: &Arc<Self>, file: &Arc<OpenFile>, wanted: WantedChanges) -> Result<(), FsError> {
        // Its loss is recorded, so an unmount need not wait for its shard.
        if file.query(|state| state.is_abandoned()) {
            return Ok(());
        }
        // An earlier failure is not reported if this attempt may still save all bytes.
        if !self.table.is_closing(file.inode)
            && let Some(error) = file.with(FileState::report_by_name)
            && !self.is_worth_a_retry(file, &error)
        {
            return Err(error);
        }
        if file.is_clean() {
            return Ok(());
        }
        let result = self.commit_now(file, wanted).await;
        if result.is_err() {
            file.with(FileState::report_by_name);
        }
        result
    }

    /// Commits every open file that `which` selects. Tries all files, and returns the first
    /// failure.
    pub(crate) async fn commit_all(self: &Arc<Self>, which: impl Fn(InodeId) -> bool) -> Result<(), FsError> {
        let files = self.table.uncommitted().into_iter().filter(|file| which(file.inode));
        self.commit_files(files.collect(), WantedChanges::All).await
    }

    async fn commit_files(self: &Arc<Self>, files: Vec<Arc<OpenFile>>, wanted: WantedChanges) -> Result<(), FsError> {
        let uncommitted = files.into_iter().filter(|f| !f.is_clean() && !self.table.is_orphan(f.inode));
        let commits = stream::iter(uncommitted.map(|file| async move { self.commit_and_report(&file, wanted).await }));
        let results: Vec<_> = commits.buffer_unordered(COMMITS_PARALLEL_MAX).collect().await;
        results.into_iter().collect()
    }

    /// Commits an inode if it has uncommitted attributes.
    pub(crate) async fn commit_attributes(self: &Arc<Self>, inode: InodeId) -> Result<(), FsError> {
        match self.table.find(inode) {
            Some(file) if file.query(|state| state.has_pending_attributes()) => self.commit(&file).await,
            _ => Ok(()),
        }
    }

    /// Commits all files, uploads staged segments, and releases closed orphans.
    pub(crate) async fn shutdown(self: &Arc<Self>) -> Result<(), FsError> {
        let pages = self.stop_page_writes().await;
        let result = self.commit_all(|_| true).await.and(pages);
        self.inline_mover.flush().await;
        if let Some(staging) = &self.segments.staging {
            let left = staging.flush().await;
            if left > 0 {
                tracing::warn!(
                    "{} MiB are on the staging disk and not in the store; mount again with it",
                    left.div_ceil(1 << 20)
                );
            }
        }
        for file in self.table.uncommitted().iter().filter(|file| !self.table.is_orphan(file.inode)) {
            file.close(true);
        }
        if !matches!(tokio::time::timeout(REPORT_WAIT_MAX, self.report_losses()).await, Ok(Ok(()))) {
            for inode in self.losses.unreported_files() {
                tracing::error!(
                    file = self.metadata.path(inode),
                    "the servers do not know that this file has lost bytes"
                );
            }
        }
        // A release that is waiting for a server would double the wait. The session's end follows.
        if !self.orphans.is_releasing() {
            self.orphans.flush(&*self.metadata).await.ok();
        }
        self.report_transfers().await;
        result
    }

    /// Commits all changes that were made to the file before this call.
    pub(crate) async fn commit(self: &Arc<Self>, file: &Arc<OpenFile>) -> Result<(), FsError> {
        self.commit_now(file, WantedChanges::All).await
    }

    async fn commit_now(self: &Arc<Self>, file: &Arc<OpenFile>, wanted: WantedChanges) -> Result<(), FsError> {
        let _expedite = self.metadata.expedite(file.inode);
        self.commit_batched(file, wanted).await
    }

    async fn commit_batched(self: &Arc<Self>, file: &Arc<OpenFile>, wanted: WantedChanges) -> Result<(), FsError> {
        let commit_lock = Wait::SharedCommit.during(file.committing.clone().lock_owned()).await;
        let files = self.clone();
        let file = file.clone();
        // If the caller is cancelled, the commit must still finish, and hold the lock until then.
        detached(self.workers.supervisor(), "commit", async move {
            let _commit_lock = commit_lock;
            files.drive_commit(&file, wanted).await
        })
        .await
    }

    /// Performs the steps that the file's state asks for, until it has no earlier change left.
    async fn drive_commit(self: &Arc<Self>, file: &Arc<OpenFile>, wanted: WantedChanges) -> Result<(), FsError> {
        let append_deadline = Instant::now() + APPEND_TIME_MAX;
        let mut releases = Some(self.orphan_releases());
        let mut refusal = Ok(());
        let mut attempt = 0;
        while attempt < ATTEMPTS_MAX {
            let inline_max = self.inline_mover.inline_max(file.inode);
            self.settle_commit(file).await?;
            self.reclaim_fence(file).await.inspect_err(|error| self.server_failed(file, error))?;
            self.check_fence(file)?;
            self.report_loss(file.inode).await.inspect_err(|error| self.server_failed(file, error))?;
            if attempt > 0 || file.query(|state| state.inline_lacks_base(inline_max)) {
                self.refresh_base(file).await.inspect_err(|error| self.server_failed(file, error))?;
            }
            self.check_not_overtaken(file)?;
            if file.query(FileState::needs_rebase) {
                let result =
                    Box::pin(self.rebase_pages(file)).await.inspect_err(|error| self.server_failed(file, error))?;
                if result == RebaseResult::Conflict {
                    return Err(self.drop_refused_changes(file));
                }
                attempt += 1;
                continue;
            }
            let step = file.with(|state| match wanted {
                WantedChanges::Closed if state.is_replacing_after_close() => Ok(CommitStep::Nothing),
                _ => state.next_step(inline_max, Instant::now(), append_deadline),
            });
            let done = match step? {
                CommitStep::Nothing => Ok(()),
                CommitStep::WaitForAppend => {
                    tokio::time::sleep(APPEND_INTERVAL).await;
                    continue;
                }
                CommitStep::Packed(prepared) if file.query(|state| state.may_stage) => {
                    self.submit(file, prepared, CommitQueue::Staged).await
                }
                CommitStep::Packed(prepared) => self.submit(file, prepared, CommitQueue::Packed).await,
                CommitStep::Plain(prepared) => self.submit(file, prepared, CommitQueue::Plain).await,
                CommitStep::Large(blocks, scope) => self.commit_large(file, blocks, scope).await,
            };
            match done.as_ref().map_err(|error| error.errno) {
                Err(Errno::EAGAIN) => {}
                // After the content is dropped, the next round commits a new owner or mode.
                Err(Errno::EDQUOT) => refusal = refusal.and(Box::pin(self.after_refusal(file, releases.take())).await),
                _ => return refusal.and(done),
            }
            attempt += 1;
        }
        let error = FsError::unavailable("other clients kept changing the file during its commit");
        self.failed(file, &error);
        Err(error)
    }

    /// Drops the changes of a closed file if another client has changed it since.
    pub(super) fn check_not_overtaken(&self, file: &OpenFile) -> Result<(), FsError> {
        if !file.query(|state| state.is_overtaken()) {
            return Ok(());
        }
        if self.metadata.delegated_attr(file.inode).is_some() {
            file.with(FileState::accept_version);
            return Ok(());
        }
        let error = file.with(FileState::drop_overtaken);
        self.failed(file, &error);
        Err(error)
    }

    /// Fetches the committed content and its version. An inline commit needs both, because it
    /// replaces the whole content.
    pub(super) async fn refresh_base(&self, file: &OpenFile) -> Result<(), FsError> {
        let page = self.metadata.content(file.inode, 0).await?;
        file.with(|state| state.insert_page(0, &page));
        Ok(())
    }

    async fn commit_large(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        blocks: Vec<Arc<SealedBlock>>,
        scope: CommitScope,
    ) -> Result<(), FsError> {
        self.store_blocks(file, blocks.clone());
        let mut all_stored = true;
        for block in &blocks {
            all_stored &= Wait::Store.during(block.wait_for_upload()).await == BlockStatus::Stored;
        }
        if !all_stored {
            return Err(file.query(FileState::last_failure)); // The upload has recorded the error.
        }
        self.make_room(file).await;
        loop {
            let Some(prepared) = file.with(|state| state.prepare_commit(&scope, None)) else { return Ok(()) };
            let last = prepared.blocks.last().map_or(u64::MAX, |b| b.sequence);
            self.submit(file, prepared, CommitQueue::Plain).await?;
            let left = file.query(|state| state.sealed_blocks().iter().any(|b| b.sequence <= scope.sequence));
            if !left || last >= scope.sequence {
                return Ok(());
            }
        }
    }

    /// Submits a prepared commit and applies its result to the file's state.
    async fn submit(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        prepared: PreparedCommit,
        queue: CommitQueue,
    ) -> Result<(), FsError> {
        let receiver = file.clone();
        let sender = CommitSender {
            fence: prepared.fence,
            set_receipt: Arc::new(move |receipt| receiver.with(|state| state.set_receipt(receipt))),
        };
        let outcome = Wait::SharedCommit.during(self.packer.submit(file.inode, prepared, sender, queue)).await;
        self.apply_outcome(file, outcome)
    }

    fn apply_outcome(self: &Arc<Self>, file: &OpenFile, outcome: CommitOutcome) -> Result<(), FsError> {
        let error = match outcome {
            CommitOutcome::Applied(AppliedCommit { attr, content, packed }) => {
                let version = attr.version;
                file.with(|state| state.apply_commit(attr, &content));
                if packed.is_empty() && !content.extents().is_empty() {
                    self.pin_committed(file);
                }
                // After the step, which may copy the blocks for mapped pages.
                self.chunks.keep_packed(packed);
                let inline = match content {
                    CommitContent::Inline(bytes) => Some(bytes),
                    CommitContent::AppendedInline(_) => file.query(|state| state.committed_inline()),
                    _ => None,
                };
                if let Some(bytes) = inline {
                    self.inline_mover.enqueue(file.inode, version, bytes);
                }
                return Ok(());
            }
            // Another client committed first. The caller retries on top of the new content.
            CommitOutcome::Refused(Errno::EAGAIN) => {
                file.with(|state| {
                    state.requeue_commit();
                    state.forget_content();
                });
                return Err(FsError::user(Errno::EAGAIN));
            }
            // The commit stays active until the caller has retried or dropped it.
            CommitOutcome::Refused(Errno::EDQUOT) | CommitOutcome::Failed(FsError { errno: Errno::EDQUOT, .. }) => {
                return Err(FsError::user(Errno::EDQUOT));
            }
            CommitOutcome::Refused(Errno::ESTALE) if file.query(FileState::can_rebase) => {
                file.with(|state| {
                    state.end_commit(FileFate::NotApplied, self.metadata.session());
                    state.begin_rebase();
                });
                return Err(FsError::user(Errno::EAGAIN));
            }
            CommitOutcome::Refused(Errno::ESTALE) => return Err(self.drop_refused_changes(file)),
            CommitOutcome::Refused(errno) => FsError::user(errno),
            CommitOutcome::Unstored(error) => error,
            CommitOutcome::Failed(error) => return Err(self.after_failed_call(file, error)),
        };
        file.with(|state| if is_gone(&error) { state.mark_lost() } else { state.requeue_commit() });
        self.failed(file, &error);
        Err(error)
    }

    fn drop_refused_changes(&self, file: &OpenFile) -> FsError {
        let error = FsError::unavailable(OVERTAKEN);
        file.with(|state| state.mark_lost_by(error.clone()));
        self.failed(file, &error);
        error
    }

    /// Returns EAGAIN if the commit can go on at once.
    fn after_failed_call(self: &Arc<Self>, file: &OpenFile, error: FsError) -> FsError {
        match file.with(|state| state.keep_if_unanswered()) {
            Some(receipt) if receipt.command.known_fate().is_some() => return FsError::user(Errno::EAGAIN),
            Some(receipt) => self.settle_in_background(file.inode, receipt),
            // After a reply that makes no sense, the commit must not be repeated.
            None if is_gone(&error) || error.kind == ErrorKind::Bug => file.with(|state| state.mark_lost()),
            None => {
                file.with(|state| state.end_commit(FileFate::NotApplied, self.metadata.session()));
                if needs_ended_session(&error) || error == FsError::user(Errno::EAGAIN) {
                    return FsError::user(Errno::EAGAIN);
                }
            }
        }
        self.server_failed(file, &error);
        error
    }
}
