//! Answers the recalls of write leases, and claims the uncommitted changes after leases are lost.
//!
//! Invariant: a range is returned only after this client has stopped writing it, and has tried to
//! commit its changes there. While the store keeps that commit waiting, the answer is postponed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt};
use pando_tasks::Dependency;
use pando_types::request::{RecallNeed, ReturnWrites, UnsavedByte, WriteRecall};
use pando_types::{FileRange, InodeId, SessionId, ShardId};

use crate::file::Files;
use crate::file::open_file::OpenFile;
use crate::file::state::FileState;
use crate::file::state::phase::LeaseOrigin;
use crate::file::state::sealed::{BlockStatus, SealedBlock};

/// How long a recall waits for the grant that it has overtaken, and how often it looks. The wait is
/// in vain if the recall is for a lease from an earlier open.
const GRANT_WAIT_MAX: Duration = Duration::from_millis(30);
const GRANT_INTERVAL: Duration = Duration::from_millis(1);
/// How long a recall waits for the uploads of a running commit, before it tells the leader why.
const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(2);
/// The claims that are sent at once, well below a connection's limit of requests.
const CLAIMS_PARALLEL_MAX: usize = 64;

fn must_commit(state: &FileState, need: RecallNeed) -> bool {
    // After a failure each reader would wait for another one. A rebase is a reader itself.
    let can_serve_reader = !state.is_failing() && !state.needs_rebase();
    match need {
        RecallNeed::Read => can_serve_reader && !state.is_hidden(Instant::now()),
        RecallNeed::ReadByWriter => can_serve_reader,
        RecallNeed::Publish | RecallNeed::Write(_) => true,
    }
}

impl Files {
    pub(crate) fn answer_recalls(self: &Arc<Self>, recalls: Vec<WriteRecall>) {
        for recall in recalls {
            let files = self.clone();
            self.workers.spawn("write-recall", async move {
                let answer = files.act_on_recall(recall).await;
                // A later report would mark the bytes that the next writer has replaced.
                files.report_before_error(recall.inode, false).await;
                if let Some(file) = files.table.find(recall.inode) {
                    files.update_pins(&file).await;
                }
                if let Err(error) = files.metadata.return_writes(answer).await {
                    tracing::debug!(inode = %recall.inode, %error, "cannot answer a recall; the leader repeats it");
                }
            });
        }
    }

    async fn act_on_recall(self: &Arc<Self>, recall: WriteRecall) -> ReturnWrites {
        let is_received = self.has_received_grant(recall).await;
        // The recall ends earlier grants too, and a close may be making a spare of this one.
        let may_be_spare = self.grants.remove_spare(recall.inode)
            || self.table.find(recall.inode).is_some_and(|file| file.lasting_lease.lock().take().is_some());
        if !is_received || may_be_spare {
            self.grants.void(recall.inode);
        }
        let answer = ReturnWrites::of_unused_lease(recall);
        let Some(file) = self.table.find(recall.inode) else { return answer };
        let has_writer = file.query(|state| state.writers > 0);
        let is_mapped = file.query(FileState::has_mapped_pages);
        let answer = ReturnWrites { has_writer, is_mapped, ..answer };
        let RecallNeed::Write(wanted) = recall.need else {
            if file.query(|state| must_commit(state, recall.need)) {
                let is_postponed = self.commit_waits_for_store(&file).await;
                let is_committed = !is_postponed && self.commit_for_others(&file).await;
                // The rename must also fail if this client dies while it waits for the store.
                if !is_committed && recall.need == RecallNeed::Publish {
                    self.report_before_error(file.inode, true).await;
                }
                if is_postponed {
                    return self.postpone(&file, answer).await;
                }
            }
            if recall.need == RecallNeed::ReadByWriter {
                file.with(FileState::mark_shared);
            }
            let _pages = file.merging.write().await;
            return ReturnWrites { released: file.with(FileState::release_if_clean), ..answer };
        };
        let released = {
            let _pages = file.merging.write().await;
            file.with(|state| state.release_range(wanted))
        };
        if released.needs_commit && self.commit_waits_for_store(&file).await {
            return self.postpone(&file, answer).await;
        }
        let has_failed = released.needs_commit
            && !self.commit_for_others(&file).await
            && file.query(|state| state.has_changes_in(released.range));
        ReturnWrites { released: released.range, has_failed, ..answer }
    }

    async fn postpone(&self, file: &OpenFile, answer: ReturnWrites) -> ReturnWrites {
        // Other writers move the version, and a byte counts only for the present one.
        let is_shared = file.query(FileState::is_shared);
        let page = if is_shared { self.metadata.content(file.inode, 0).await.ok() } else { None };
        let unsaved = file.query(|state| match page {
            // A commit that was sent may be the cause of that version.
            Some(page) if !state.has_sent_commit() => {
                Some(UnsavedByte { version: page.attr.version, ..state.unsaved_byte()? })
            }
            _ => state.unsaved_byte(),
        });
        ReturnWrites { released: FileRange::EMPTY, is_postponed: true, unsaved, ..answer }
    }

    /// The leader repeats a recall every second, and takes the lease if it gets no answer at all.
    async fn commit_waits_for_store(&self, file: &OpenFile) -> bool {
        let needs_store = || {
            let is_uploading = |block: &Arc<SealedBlock>| block.status() == BlockStatus::Storing;
            file.query(FileState::sealed_blocks).iter().any(is_uploading)
                || self.waits().outages().iter().any(|outage| outage.dependency == Dependency::Store)
        };
        file.is_committing()
            && needs_store()
            && tokio::time::timeout(UPLOAD_WAIT_MAX, file.committing.lock()).await.is_err()
            && needs_store()
    }

    /// Waits briefly for a grant that is on its way, so that its write is not starved.
    async fn has_received_grant(&self, recall: WriteRecall) -> bool {
        let Some(file) = self.table.find(recall.inode) else { return false };
        let begun = Instant::now();
        loop {
            let is_requested = file.lease_requests.load(Ordering::SeqCst) > 0;
            let is_received = file.query(|state| state.has_received_grant(recall.grant));
            if is_received || !is_requested || begun.elapsed() > GRANT_WAIT_MAX {
                return is_received;
            }
            tokio::time::sleep(GRANT_INTERVAL).await;
        }
    }

    /// Returns whether the changes are committed. The handles report a failure.
    pub(super) async fn commit_for_others(self: &Arc<Self>, file: &Arc<OpenFile>) -> bool {
        file.is_clean()
            || !file.query(|state| state.is_abandoned() || state.is_lost()) && self.commit(file).await.is_ok()
    }

    /// Ends the leases on the files that `is_lost` selects, and claims their changes.
    pub(crate) fn lose_leases(self: &Arc<Self>, is_lost: &dyn Fn(InodeId) -> bool) {
        self.grants.void_all();
        self.end_leases(|inode, _| is_lost(inode));
        let mut files = self.table.all();
        files.sort_unstable_by_key(|file| file.inode);
        files.into_iter().filter(|file| is_lost(file.inode)).for_each(|file| self.restore_pins(file));
    }

    /// The same for the files that others can now reach without recalling a delegation.
    pub(crate) fn lose_delegated_leases(self: &Arc<Self>) {
        self.grants.void_all();
        self.end_leases(|_, origin| origin == Some(LeaseOrigin::Delegation));
    }

    /// The same for one file, which has got another name.
    pub(crate) fn lose_delegated_lease(self: &Arc<Self>, inode: InodeId) {
        if let Some(file) = self.table.find(inode)
            && file.query(FileState::lease_origin) == Some(LeaseOrigin::Delegation)
        {
            file.with(FileState::lose_lease);
            self.start_claims(vec![file]);
        }
    }

    /// Records that a shard has answered a poll of the client's live session.
    pub(crate) fn shard_answered(self: &Arc<Self>, session: SessionId, shard: ShardId) {
        let last = self.lease_session.swap(session.0, Ordering::AcqRel);
        if last != session.0 && last != SessionId::LEADER.0 {
            return self.lose_leases(&|_| true);
        }
        if self.has_unclaimed.swap(false, Ordering::AcqRel) {
            self.end_leases(|inode, origin| match origin {
                Some(LeaseOrigin::Assumed) if self.metadata.shard(inode) != shard => {
                    self.has_unclaimed.store(true, Ordering::Release);
                    false
                }
                _ => origin == Some(LeaseOrigin::Assumed),
            });
        }
    }

    fn end_leases(self: &Arc<Self>, selects: impl Fn(InodeId, Option<LeaseOrigin>) -> bool) {
        if !self.metadata.has_write_leases() {
            return;
        }
        let mut files = self.table.all();
        files.sort_unstable_by_key(|file| file.inode);
        for file in files.iter().filter(|file| selects(file.inode, file.query(FileState::lease_origin))) {
            file.with(FileState::lose_lease);
        }
        self.start_claims(files);
    }

    pub(in crate::file) fn start_claims(self: &Arc<Self>, mut open: Vec<Arc<OpenFile>>) {
        open.retain(|file| !file.is_clean() && file.query(|state| state.claim().is_some()));
        open.retain(|file| !self.take_delegated_lease(file));
        if open.is_empty() {
            return;
        }
        let files = self.clone();
        let running = self.running_claims.subscribe();
        self.workers.spawn("write-claims", async move {
            let claim = |file: Arc<OpenFile>| {
                let files = &files;
                async move {
                    if files.claim(&file).await.is_err() {
                        files.has_unclaimed.store(true, Ordering::Release);
                    }
                }
            };
            stream::iter(open).for_each_concurrent(CLAIMS_PARALLEL_MAX, claim).await;
            drop(running);
        });
    }

    /// The files for whose claims or pins a new leader must wait.
    pub(crate) fn written_inodes(&self) -> Vec<InodeId> {
        let is_written =
            |state: &FileState| state.lease_origin().is_some() || !state.is_clean() || state.has_mapped_pages();
        self.table.all().iter().filter(|file| file.query(is_written)).map(|file| file.inode).collect()
    }

    pub(crate) async fn claims_answered(&self) {
        self.running_claims.closed().await;
    }
}
