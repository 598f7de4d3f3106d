//! Requests that the kernel sends again, because an earlier process of the mount did not answer.
//!
//! Most can simply run again. For the others the progress is saved under the request's number.
//! Invariant: a change of a name or of an extended attribute, and an append, happen once.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use ahash::RandomState;
use dashmap::DashMap;
use pando_client::change_record::{ChangeCause, ChangeOutcome, ChangeRecord, InheritedChange};
use pando_client::mount_state::{CRASH_LOOP_TIME_MIN, MountState, Saved, StateKind, StateRecord};
use pando_client::time_scale::scaled;
use pando_client::{BootInstant, Client, HandleId, Moment};
use pando_types::{Attr, Errno, FileName, FsError, InodeId, Reply};
use serde::{Deserialize, Serialize};

use super::{EntryReply, KernelRequest, Vfs, WriteArgs};
use crate::interrupts::RequestEffect;
use crate::limits::CRASH_LOOP_CRASHES_MIN;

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
    first_repeats: DashMap<u64, (FirstRepeat, StateRecord)>,
}

struct RequestChange {
    record: Arc<ChangeRecord>,
    /// What a predecessor has achieved.
    earlier: Option<ChangeOutcome>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct FirstRepeat {
    request: u64,
    /// The mount's crashes until then.
    crashes: u64,
    at: BootInstant,
}

impl Saved for FirstRepeat {
    const KIND: StateKind = StateKind::FirstRepeat;
}

impl FirstRepeat {
    fn may_cause_crashes(&self, crashes: u64, age: Duration) -> bool {
        crashes >= self.crashes + CRASH_LOOP_CRASHES_MIN && age >= scaled(CRASH_LOOP_TIME_MIN)
    }
}

impl RepeatedRequests {
    pub(super) fn inherit(&self, state: &MountState, changes: Vec<InheritedChange>) -> Result<(), FsError> {
        for InheritedChange { record, outcome } in changes {
            if let ChangeCause::Request(request) = record.cause {
                self.changes.insert(request, RequestChange { record, earlier: Some(outcome) });
            }
        }
        for (first, record) in state.inherit::<FirstRepeat>()? {
            self.first_repeats.insert(first.request, (first, record));
        }
        // Only release 0.3.0 uses these.
        state.inherit_unread(StateKind::RepeatedRequest).for_each(drop);
        Ok(())
    }

    /// Drops what was inherited of requests that had been answered after all.
    pub(super) fn forget_inherited(&self) {
        self.changes.retain(|_, change| change.earlier.is_none());
        self.opened.clear();
        self.first_repeats.clear();
    }

    /// The open requests have not ended this process, although they have run long enough to wait.
    pub(super) fn forget_first_repeats(&self) {
        self.first_repeats.clear();
    }

    /// Call it after the kernel has the answer.
    pub(super) fn note_answered(&self, id: u64, effect: RequestEffect) {
        if matches!(effect, RequestEffect::Change(_) | RequestEffect::Names(_) | RequestEffect::Exchange(_)) {
            self.changes.remove(&first_number(id));
        }
        if id & REPEATED != 0 {
            self.first_repeats.remove(&first_number(id));
        }
    }
}

impl Vfs {
    /// Fails a request that may cause a crash loop. A wait for a lock may last for ever.
    pub(super) fn check_repeat(&self, id: u64, effect: RequestEffect) -> Result<(), FsError> {
        let state = self.client.mount_state();
        if id & REPEATED == 0 || !state.is_inherited() || matches!(effect, RequestEffect::Lock(_)) {
            return Ok(());
        }
        let request = first_number(id);
        let crashes = self.restarts.get().map_or(0, |restarts| restarts.crashes);
        let now = FirstRepeat { request, crashes, at: BootInstant::now() };
        let first = self.repeats.first_repeats.entry(request).or_insert_with(|| (now, state.add(|| now))).0;
        if first.may_cause_crashes(crashes, first.at.elapsed()) {
            tracing::error!(?effect, "a request fails, because the mount keeps crashing while it is open");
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
            ChangeOutcome::Local(inode) => Box::pin(self.find(parent, &name)).await?.filter(|attr| attr.inode == inode),
            _ => Box::pin(self.find(parent, &name)).await?,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_blamed_only_after_many_crashes_and_a_long_time() {
        let first = FirstRepeat { request: 2, crashes: 3, at: BootInstant::now() };
        assert!(first.may_cause_crashes(8, Duration::from_secs(20)));
        assert!(!first.may_cause_crashes(7, Duration::from_secs(3600)));
        assert!(!first.may_cause_crashes(100, Duration::from_secs(19)));
    }
}
