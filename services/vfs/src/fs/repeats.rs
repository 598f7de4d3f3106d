//! Requests that the kernel sends again, because an earlier process of the mount did not answer.
//!
//! Most can simply run again. For the others the progress is saved under the request's number.
//! Invariant: a change of a name or of an extended attribute, and an append, happen once.

use std::borrow::Cow;
use std::sync::Arc;

use ahash::RandomState;
use dashmap::DashMap;
use pando_client::change_record::{ChangeCause, ChangeOutcome, ChangeRecord, InheritedChange};
use pando_client::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_client::{Client, HandleId, Moment};
use pando_types::{Attr, Errno, FileName, FsError, InodeId, Reply};
use serde::{Deserialize, Serialize};

use super::{EntryReply, KernelRequest, Vfs, WriteArgs};
use crate::interrupts::RequestEffect;
use crate::limits::REPEATS_MAX;

/// Marks the number of a repeated request (`FUSE_UNIQUE_RESEND`).
const REPEATED: u64 = 1 << 63;

/// The number that a request had when it was first sent.
pub(super) fn first_number(id: u64) -> u64 {
    id & !REPEATED
}

/// The progress of requests, by their first numbers.
#[derive(Default)]
pub(super) struct RepeatedRequests {
    changes: DashMap<u64, RequestChange, RandomState>,
    /// The inherited handles. The kernel may never have received one.
    pub(super) opened: DashMap<u64, HandleId>,
    counts: DashMap<u64, (u32, StateRecord)>,
}

struct RequestChange {
    record: Arc<ChangeRecord>,
    /// What a predecessor has achieved.
    earlier: Option<ChangeOutcome>,
}

#[derive(Serialize, Deserialize)]
struct RepeatCount {
    request: u64,
    count: u32,
}

impl Saved for RepeatCount {
    const KIND: StateKind = StateKind::RepeatedRequest;
}

impl RepeatedRequests {
    pub(super) fn inherit(&self, state: &MountState, changes: Vec<InheritedChange>) -> Result<(), FsError> {
        for InheritedChange { record, outcome } in changes {
            if let ChangeCause::Request(request) = record.cause {
                self.changes.insert(request, RequestChange { record, earlier: Some(outcome) });
            }
        }
        for (RepeatCount { request, count }, record) in state.inherit()? {
            self.counts.insert(request, (count, record));
        }
        Ok(())
    }

    /// Drops what was inherited of requests that had been answered after all.
    pub(super) fn forget_inherited(&self) {
        self.changes.retain(|_, change| change.earlier.is_none());
        self.opened.clear();
        self.counts.clear();
    }

    /// The open requests have not ended this process, although they have run long enough to wait.
    pub(super) fn forget_counts(&self) {
        self.counts.clear();
    }

    /// Call it after the kernel has the answer.
    pub(super) fn note_answered(&self, id: u64, effect: RequestEffect) {
        if matches!(effect, RequestEffect::Change(_) | RequestEffect::Names(_) | RequestEffect::Exchange(_)) {
            self.changes.remove(&first_number(id));
        }
        if id & REPEATED != 0 {
            self.counts.remove(&first_number(id));
        }
    }
}

impl Vfs {
    /// Fails for a request that has been repeated too often. A wait for a lock may last for ever.
    pub(super) fn count_repeat(&self, id: u64, effect: RequestEffect) -> Result<(), FsError> {
        let state = self.client.mount_state();
        if id & REPEATED == 0 || !state.is_inherited() || matches!(effect, RequestEffect::Lock(_)) {
            return Ok(());
        }
        let request = first_number(id);
        let (count, record) = &mut *self.repeats.counts.entry(request).or_default();
        *count += 1;
        state.save(record, || RepeatCount { request, count: *count });
        if *count >= REPEATS_MAX {
            tracing::error!(?effect, "a request was open in {REPEATS_MAX} restarts of the mount, and fails");
            return Err(Errno::EIO.into());
        }
        Ok(())
    }

    /// The handle that a predecessor has opened for this request.
    pub fn unanswered_handle(&self, id: u64) -> Option<u64> {
        if id & REPEATED == 0 {
            return None;
        }
        self.repeats.opened.get(&first_number(id)).map(|handle| handle.0)
    }
}

impl KernelRequest {
    pub(super) fn is_repeated(&self) -> bool {
        self.id & REPEATED != 0
    }

    /// The client for the one call of this request that must not happen twice.
    pub(super) fn recording_client(&self) -> Cow<'_, Client> {
        let state = self.client.mount_state();
        if !state.is_enabled() {
            return Cow::Borrowed(&self.client);
        }
        let request = first_number(self.id);
        let new = || RequestChange { record: ChangeRecord::new(state, ChangeCause::Request(request)), earlier: None };
        let mut change = self.fs.repeats.changes.entry(request).or_insert_with(new);
        change.earlier = None;
        Cow::Owned(self.client.recording(change.record.clone()))
    }

    /// The change that a predecessor has made for this request, or may have made in a delegation.
    pub(super) fn earlier_change(&self) -> Result<Option<ChangeOutcome>, FsError> {
        if !self.is_repeated() {
            return Ok(None);
        }
        match self.fs.repeats.changes.get(&first_number(self.id)).and_then(|change| change.earlier.clone()) {
            Some(ChangeOutcome::Unknown) => Err(unknown_outcome()),
            Some(ChangeOutcome::NotApplied) => Ok(None),
            outcome => Ok(outcome),
        }
    }

    /// The reply to a request whose name a predecessor has created.
    pub(super) async fn entry_made_earlier(&self, parent: InodeId, name: &[u8]) -> Result<Option<EntryReply>, FsError> {
        let Some(outcome) = self.earlier_change()? else { return Ok(None) };
        let name = FileName::new(name)?;
        let attr = match outcome {
            ChangeOutcome::Answered(Reply::Inode(attr) | Reply::Delegated(attr)) => Some(attr),
            ChangeOutcome::Local(inode) => self.find(parent, &name).await?.filter(|attr| attr.inode == inode),
            _ => self.find(parent, &name).await?,
        };
        Ok(attr.map(|attr| self.entry_reply(parent, &name, attr, Moment::FIRST)))
    }

    /// Whether a predecessor has removed or renamed this name for this request.
    pub(super) async fn was_removed_earlier(&self, parent: InodeId, name: &[u8]) -> Result<bool, FsError> {
        match self.earlier_change()? {
            Some(ChangeOutcome::Local(inode)) => {
                Ok(self.find(parent, &FileName::new(name)?).await?.is_none_or(|attr| attr.inode != inode))
            }
            outcome => Ok(outcome.is_some()),
        }
    }

    async fn find(&self, parent: InodeId, name: &FileName) -> Result<Option<Attr>, FsError> {
        match Box::pin(self.client.lookup(parent, name)).await {
            Err(error) if error.errno == Errno::ENOENT => Ok(None),
            found => found.map(Some),
        }
    }

    pub(super) async fn release_unanswered_handle(&self) {
        if let Some(handle) = self.fs.unanswered_handle(self.id) {
            Box::pin(self.fs.release_handle(handle)).await;
        }
    }

    pub(super) fn begin_append(&self, args: WriteArgs) {
        if self.fs.appending.contains(&HandleId(args.handle)) {
            self.client.begin_append(HandleId(args.handle), first_number(self.id));
        }
    }

    /// The result of an append that a predecessor has accepted.
    pub(super) fn appended_earlier(&self, args: WriteArgs) -> Option<Result<u32, FsError>> {
        if !self.is_repeated() {
            return None;
        }
        let written = self.client.appended_earlier(HandleId(args.handle), first_number(self.id))?;
        Some(self.client.handle_attr(HandleId(args.handle)).map(|_| written))
    }
}

fn unknown_outcome() -> FsError {
    FsError::unavailable("a change may or may not have been made before the mount restarted")
}
