//! Calls about write leases. Not here: which ranges an open file has leased (the crate `client`).

use std::time::{Duration, Instant};

use pando_tasks::Dependency;
use pando_types::command::{Commit, LoggedObject, WriteGuard};
use pando_types::request::{
    ChangeHints, CheckUnchanged, FileAccess, FileIntent, PinSegments, ReturnWrites, ShareFile, SharedFile, UnsavedByte,
};
use pando_types::{Attr, Command, Errno, ErrorKind, FsError, InodeId, SegmentId};

use super::Meta;
use crate::boot_clock::BootInstant;
use crate::calls::Calls;
use crate::leases::Moment;
use crate::sent_commit::SEGMENTS_ENDED;

/// How long a request waits for other clients. Each of them may take 20 s.
const WAIT_MAX: Duration = Duration::from_secs(300);
const UNSTORED_CHANGES: &str = "another mount has changes of the file that the store has not taken";

pub struct SharedAnswer {
    pub access: FileAccess,
    /// The answer counts as that of a request of this moment.
    pub since: Moment,
}

#[doc(hidden)]
impl Meta {
    /// The same handle, whose changes carry these hints.
    pub fn with_hints(&self, hints: ChangeHints) -> Meta {
        Meta { calls: Calls { hints, ..self.calls.clone() } }
    }

    /// Whether the shard of an inode has answered a recent poll.
    pub fn is_confirmed(&self, inode: InodeId) -> bool {
        self.leases().is_confirmed(self.shard(inode))
    }

    /// Whether the inode's shard may have gone on without this client at any time after `since`.
    pub fn was_cut_off(&self, inode: InodeId, since: BootInstant) -> bool {
        self.leases().was_cut_off(self.shard(inode), since)
    }

    /// Repeats the request until the other clients have answered.
    pub async fn share_file(&self, mut request: ShareFile) -> Result<SharedAnswer, FsError> {
        let inode = request.inode;
        let deadline = self.connection().deadline();
        let mut store_wait = self.supervisor().waits().begin(Dependency::Store);
        let mut begun = Instant::now();
        let mut awaited_byte = None;
        while begun.elapsed() < WAIT_MAX {
            let only_reads =
                matches!(request.intent, FileIntent::Size { .. } | FileIntent::Read { .. } | FileIntent::Publish);
            if !only_reads || request.wants_read_lease {
                self.join(inode).await?;
            }
            if request.wants_read_lease {
                self.leases().holdings.lock().note_read(inode.slot());
                // A declaration voids the leases of the requests that have begun before it.
                self.calls.use_slot(inode.slot(), self.connection().deadline()).await?;
            }
            let sent = self.leases().now();
            let recall_count = self.leases().recall_count();
            match self.calls.ask(inode.slot(), request.clone()).await? {
                SharedFile::Waiting(ticket) => request.ticket = Some(ticket),
                SharedFile::WaitingForStore { ticket, unsaved } => {
                    let may_wait = store_wait.note_failure(&UNSTORED_CHANGES) || Instant::now() < deadline;
                    if !may_wait || self.supervisor().waits().is_stopped() || self.is_given_up() {
                        return Err(FsError::unavailable(UNSTORED_CHANGES));
                    }
                    request.ticket = Some(ticket);
                    awaited_byte = unsaved.or(awaited_byte);
                    begun = Instant::now();
                }
                SharedFile::Ready(access) => match awaited_byte.take() {
                    Some(byte) if only_reads && byte.version == access.attr.version => {
                        Box::pin(self.record_missing_byte(inode, byte)).await?;
                        begun = Instant::now();
                    }
                    _ => return Ok(self.accept_access(inode, *access, sent, recall_count)),
                },
            }
        }
        Err(FsError::unavailable("other clients have kept this file for five minutes"))
    }

    /// The wait for a writer has ended without its commit, so nobody may publish the file before
    /// that commit. The writer cannot report this itself: it has fallen silent, and may be gone.
    async fn record_missing_byte(&self, inode: InodeId, byte: UnsavedByte) -> Result<(), FsError> {
        match self.record_damage(inode, byte.into()).await {
            Ok(_) => tracing::warn!(%inode, "a file is damaged until the mount that writes it has saved its data"),
            // The commit has come after all, the file is gone, or this client may only read.
            Err(error) if error.kind == ErrorKind::User => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Has other clients commit their changes of a file that has just been looked up, before it
    /// gets a new name. It costs nothing if nobody else writes the file.
    pub async fn recall_for_publishing(&self, inode: InodeId) -> Result<(), FsError> {
        if !self.leases().is_written_elsewhere(inode, self.leases().now()) {
            return Ok(());
        }
        match Box::pin(self.share_file(ShareFile::new(inode, FileIntent::Publish))).await {
            Err(error) if error.errno != Errno::ENOENT => Err(error),
            _ => Ok(()),
        }
    }

    fn accept_access(&self, inode: InodeId, access: FileAccess, sent: Moment, recall_count: u64) -> SharedAnswer {
        let leases = self.leases();
        if access.is_written_elsewhere {
            leases.note_written_elsewhere(&[inode]);
            return SharedAnswer { access, since: sent };
        }
        leases.note_not_written_elsewhere(inode, sent);
        if !access.has_read_lease {
            return SharedAnswer { access, since: sent };
        }
        // The leader has granted the lease before it read the file, so it covers this very answer.
        leases.accept_declared(&mut vec![inode], recall_count, |slot| self.connection().router.shard(slot));
        let now = leases.now();
        SharedAnswer { access, since: if leases.recall_count() == recall_count { now } else { sent } }
    }

    pub async fn return_writes(&self, answer: ReturnWrites) -> Result<(), FsError> {
        self.calls.ask(answer.recall.inode.slot(), answer).await
    }

    pub async fn pin_segments(&self, request: PinSegments) -> Result<Vec<SegmentId>, FsError> {
        self.calls.ask(request.inode.slot(), request).await
    }

    pub async fn is_unchanged(&self, request: CheckUnchanged) -> Result<bool, FsError> {
        self.calls.ask(request.inode.slot(), request).await
    }

    /// Like [`Meta::commit`] or [`Meta::commit_logged`], with one guard for each file.
    pub async fn commit_guarded(
        &self,
        commit: Commit,
        object: Option<LoggedObject>,
        guards: Vec<Option<WriteGuard>>,
    ) -> Result<Vec<Result<Attr, Errno>>, FsError> {
        let slot = commit.files.first().ok_or(Errno::EINVAL)?.inode.slot();
        let is_logged = object.is_some();
        match self.calls.change(slot, Command::CommitGuarded(commit, object, guards)).await {
            // Nothing was applied, and the sender still has the bytes.
            Err(error) if is_logged && error.detail == SEGMENTS_ENDED => Err(FsError::user(Errno::EBUSY)),
            result => result,
        }
    }
}
