//! Linearizable reads: confirm leadership with a read fence, then read a view of the state.
//!
//! Not here: the queries (`pando_engine::read`). Invariant: every read follows a fence, of this
//! replica or of its leader.

use std::time::Duration;

use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::{AnyKv, AnyView};
use pando_engine::{IntentLocks, Kv, ReadError};
use pando_metrics::Wait;
use pando_raft::ProposeError;
use pando_types::{Errno, ErrorKind, FsError, SlotId};
use tracing::error;

use super::Replica;

/// How long a read waits for an intent lock. The client then retries.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of [`Replica::read_slots_from`].
pub(crate) struct SlotsRead<T> {
    pub found: T,
    /// The slot after those that were offered to the read, unless they were the last.
    pub next_slot: Option<SlotId>,
}

impl Replica {
    /// Reads a view that contains every change acknowledged before this call. It runs on the
    /// caller's task, so the read must be short.
    pub(crate) async fn read<T>(&self, read: impl FnOnce(&AnyView<'_>) -> Result<T, ReadError>) -> Result<T, FsError> {
        self.fence().await?;
        let view = self.kv.view();
        self.refuse_frozen()?;
        read(&view).map_err(|e| self.read_error(e))
    }

    /// Reads from a slot of the shard. First waits while `is_locked` finds an intent lock, because
    /// that change may already be visible in another shard. The inner result is that of `read`.
    pub(crate) async fn read_slot<T>(
        &self,
        slot: SlotId,
        is_locked: &impl Fn(&IntentLocks) -> bool,
        read: &impl Fn(&AnyView<'_>, &Slots) -> Result<T, ReadError>,
    ) -> Result<Result<T, ReadError>, FsError> {
        self.read_slot_in_turn(slot, is_locked, read, &|| std::future::ready(Ok(()))).await
    }

    /// Like [`Replica::read_slot`], but also waits for a turn. That comes after the fence, because
    /// all reads that wait for one fence become ready at once.
    pub(crate) async fn read_slot_in_turn<T, F: Future<Output = Result<(), FsError>>>(
        &self,
        slot: SlotId,
        is_locked: &impl Fn(&IntentLocks) -> bool,
        read: &impl Fn(&AnyView<'_>, &Slots) -> Result<T, ReadError>,
        turn: &impl Fn() -> F,
    ) -> Result<Result<T, ReadError>, FsError> {
        let images = self.summary.borrow().images;
        loop {
            self.fence().await?;
            turn().await?;
            // Check before taking the view, so that the view contains the result of a released
            // lock.
            if !is_locked(&self.summary().locks) {
                break;
            }
            if !Wait::OtherShard.during(self.wait_for(|summary| !is_locked(&summary.locks), LOCK_TIMEOUT)).await {
                return Err(FsError::unavailable("a change of these files is in progress"));
            }
        }
        let view = self.kv.view();
        // Check after taking the view, so that a slot that was split off by then is not read.
        let summary = self.summary();
        // Since the fence, this replica may have become a follower, whose state an image erases.
        if !summary.slots.has(slot) || summary.images != images || !self.group.is_working() {
            return Err(FsError::unavailable("these files are moving to another shard"));
        }
        if summary.frozen.is_some() {
            return Err(super::propose::frozen());
        }
        Ok(read(&view, &summary.slots))
    }

    /// Reads from a slot after the shard's leader has confirmed the read. This replica may follow.
    pub(crate) fn read_confirmed<T>(
        &self,
        slot: SlotId,
        read: impl FnOnce(&AnyView<'_>, &Slots, &IntentLocks) -> Result<T, ReadError>,
    ) -> Result<T, FsError> {
        // The locks are from before the view and the slots from after it, as in `read_slot`.
        let before = self.summary();
        let view = self.kv.view();
        let after = self.summary();
        // An image erases a follower's state, and so does its removal after it has stopped.
        let is_whole = before.slots.has(slot) && before.images == after.images && self.group.is_working();
        if !is_whole || !after.slots.has(slot) {
            return Err(FsError::unavailable("these files are moving to another shard or node"));
        }
        read(&view, &after.slots, &before.locks).map_err(|e| self.read_error(e))
    }

    /// Like [`Replica::read`], but on a blocking thread, for reads that take seconds.
    pub(crate) async fn read_long<T: Send + 'static>(
        &self,
        read: impl FnOnce(&AnyView<'_>) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, FsError> {
        self.fence().await?;
        let kv = self.kv.clone();
        let result = self.run_blocking(move || read(&kv.view())).await;
        self.refuse_frozen()?;
        result.map_err(|_| FsError::bug("a long read failed"))?.map_err(|e| self.read_error(e))
    }

    /// Runs long work on the state in a blocking thread. A state in memory is that of the
    /// simulation, where a second thread would make runs differ.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, tokio::task::JoinError> {
        if matches!(*self.kv, AnyKv::Mem(_)) {
            tokio::task::yield_now().await;
            return Ok(work());
        }
        tokio::task::spawn_blocking(work).await
    }

    /// Like [`Replica::read_long`], for a search through all slots. `read` gets the last of the
    /// shard's slots that follow `first` without a gap.
    pub(crate) async fn read_slots_from<T: Send + 'static>(
        &self,
        first: SlotId,
        read: impl FnOnce(&AnyView<'_>, SlotId) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<SlotsRead<T>, FsError> {
        let shard = self.shard;
        let page = self.read_long(move |view| {
            let slots = pando_engine::read::slots(view, shard)?;
            let Some((_, last)) = slots.runs().iter().find(|(from, to)| (*from..=*to).contains(&first)) else {
                return Ok(None);
            };
            let next_slot = Some(SlotId(last.0 + 1)).filter(|next| next.0 < SlotId::COUNT);
            Ok(Some(SlotsRead { found: read(view, *last)?, next_slot }))
        });
        page.await?.ok_or_else(|| FsError::unavailable("these files are moving to another shard"))
    }

    pub(crate) async fn fence(&self) -> Result<(), FsError> {
        Wait::Majority.during(self.group.read_fence()).await.map_err(|failure| match failure {
            ProposeError::TooLarge { .. } => FsError::bug(failure.to_string()),
            ProposeError::NotLeader { .. } | ProposeError::Unavailable(_) | ProposeError::Fatal(_) => {
                FsError::unavailable(failure.to_string())
            }
        })?;
        self.refuse_frozen()
    }

    /// The merged shard may have begun on other nodes, and deletes this shard's records here.
    fn refuse_frozen(&self) -> Result<(), FsError> {
        if self.summary.borrow().frozen.is_some() { Err(super::propose::frozen()) } else { Ok(()) }
    }

    /// Converts the error of a read, and logs it if it indicates damage.
    pub(crate) fn read_error(&self, failure: ReadError) -> FsError {
        let detail = failure.to_string();
        match failure {
            ReadError::Refused(errno) => return FsError::user(errno),
            ReadError::Held { .. } => return FsError::unavailable(detail),
            ReadError::Corrupt(_) => error!(shard = %self.shard, detail, "a read found damage"),
            ReadError::Kv(_) => error!(shard = %self.shard, detail, "a read failed"),
        }
        FsError { kind: ErrorKind::Corrupt, errno: Errno::EIO, detail }
    }
}
