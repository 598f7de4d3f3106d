//! The order in which a client takes over from a mount's earlier process, and hands over itself.
//!
//! Not here: the steps, which are beside the state that they restore.
//! Invariant: no shard is polled before the open files and the locks are known again.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pando_metaclient::change_record::{ChangeCause, ChangeOutcome, ChangeRecord, InheritedChange};
use pando_metaclient::mount_state::MountState;
use pando_segments::SegmentError;
use pando_types::{FsError, Reply};

use super::Client;
use crate::file::handle::HandleId;
use crate::file::take_over::{InheritedHandle, StoredFiles};

/// Whether the store lets a client's credentials write.
#[doc(hidden)]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum WriteAccess {
    Granted,
    /// With the store's answer.
    Denied(String),
    /// The store has failed, or has not answered in time.
    #[default]
    Unknown,
}

#[doc(hidden)]
impl Client {
    pub fn mount_state(&self) -> &MountState {
        self.meta().mount_state()
    }

    /// The same client, whose change of a name or of an extended attribute is saved in `record`.
    pub fn recording(&self, record: Arc<ChangeRecord>) -> Client {
        self.with_namespace(self.namespace.recording(record))
    }

    /// Whether the object store has answered this client, as far as that is checked at the start.
    pub fn has_reached_store(&self) -> bool {
        !self.shared.store.is_unchecked()
    }

    /// Tries a write, if the store is a bucket.
    pub async fn check_write(&self, time_max: Duration) -> WriteAccess {
        let store = &self.shared.store;
        if !store.is_bucket() {
            return WriteAccess::Granted;
        }
        if store.is_unchecked() {
            return WriteAccess::Unknown;
        }
        match tokio::time::timeout(time_max, store.check_write()).await {
            Ok(Ok(()) | Err(SegmentError::Full { .. })) => WriteAccess::Granted,
            Ok(Err(error @ SegmentError::Forbidden { .. })) => WriteAccess::Denied(error.to_string()),
            Ok(Err(_)) | Err(_) => WriteAccess::Unknown,
        }
    }

    /// Whether the predecessor's session still existed.
    pub fn continues_session(&self) -> bool {
        self.meta().continues_session()
    }

    /// Opens the predecessor's handles again, and completes its changes. Returns those that
    /// requests of the kernel have caused. Each call on a handle that cannot go on fails with EIO.
    pub fn take_over(&self, handles: Vec<InheritedHandle>) -> BoxFuture<'_, Result<Vec<InheritedChange>, FsError>> {
        Box::pin(async move {
            let files = &self.shared.files;
            let inherited_files = files.inherit(handles).await?;
            self.namespace.inherit_removals()?;
            let locks = self.shared.locks.inherit()?;
            // Write-back may commit a file before all others are open again.
            self.shared.locks.fence_files(&locks);
            let mut redelivery = self.namespace.delegations().begin_redelivery().await?;
            // Once this client polls, a new leader grants others what it has not claimed.
            files.claim_inherited();

            let changes = self.meta().resume_session().await;
            let is_request = |change: &InheritedChange| matches!(change.record.cause, ChangeCause::Request(_));
            let (requests, deliveries): (Vec<_>, Vec<_>) = changes.into_iter().partition(is_request);
            redelivery.deliver(deliveries).await;
            for change in &requests {
                if let ChangeOutcome::Answered(
                    Reply::Unlinked { inode, held } | Reply::Renamed { replaced: Some(inode), held, .. },
                ) = change.outcome
                {
                    files.lost_name(inode, held);
                }
            }
            files.reopen(inherited_files).await?;
            self.shared.locks.fence_files(&locks);
            self.shared.locks.reclaim_inherited(&locks).await?;
            redelivery.give_back().await;
            Ok(requests)
        })
    }

    /// Makes each call on an inherited handle fail with EIO.
    pub fn break_handle(&self, handle: HandleId) {
        self.shared.files.break_open_handle(handle);
    }

    /// Uploads the bytes that are written so far, so that [`Client::hand_over`] has little to do.
    /// Also reports the uses that a successor would not know.
    pub fn store_buffers(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async { tokio::join!(self.shared.files.store_buffers(), self.namespace.report_last_uses()).0 })
    }

    /// Stores all written bytes, and saves where they are. While the result lives, the process can
    /// end without a loss. Nothing may be written meanwhile. Safe to cancel.
    pub fn hand_over(&self) -> BoxFuture<'_, Result<StoredFiles, FsError>> {
        Box::pin(self.shared.files.hand_over())
    }

    /// Runs `end` while the mount's state has all written bytes, and no file can change.
    /// It needs neither the servers nor the store. `end` must end the process.
    pub fn hand_over_in_memory<T>(&self, end: impl FnOnce() -> T) -> Result<T, FsError> {
        self.shared.files.hand_over_in_memory(end)
    }

    /// Names the kernel's request for the next write of an appending handle.
    pub fn begin_append(&self, handle: HandleId, request: u64) {
        if let Ok(handle) = self.shared.files.handle(handle) {
            handle.append_request.store(request, std::sync::atomic::Ordering::Relaxed);
        }
    }

    /// The bytes that a predecessor has appended for this request, if it has.
    pub fn appended_earlier(&self, handle: HandleId, request: u64) -> Option<u32> {
        self.shared.files.appended_earlier(handle, request)
    }
}
