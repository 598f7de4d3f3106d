//! The interface through which the recall loops reach the caches above this crate.
//!
//! A handler needs a connection for its own calls, so it is built after the connection and then
//! registered. A connection without a handler caches nothing and has no open files.

use std::sync::Arc;

use futures::future::BoxFuture;
use pando_types::request::WriteRecall;
use pando_types::{InodeId, SessionId, ShardId};
use parking_lot::RwLock;

use crate::boot_clock::BootInstant;

/// Receives the recalls of all shards. The next poll confirms a recall after these calls return.
pub trait RecallHandler: Send + Sync {
    /// Drops everything cached under the leases on these directories. The list may be empty.
    fn leases_recalled(&self, directories: &[InodeId]);
    /// Drops everything cached under the leases on the directories that `is_lost` selects, because
    /// their shard can no longer recall them.
    fn leases_lost(&self, is_lost: &dyn Fn(InodeId) -> bool);
    /// Reports that `shard` answered a poll that `session` sent at `sent`.
    fn shard_answered(&self, session: SessionId, shard: ShardId, sent: BootInstant);
    /// Starts giving back the delegations of these directories.
    fn delegations_recalled(self: Arc<Self>, directories: Vec<InodeId>);
    /// Starts handing back the file locks of these files.
    fn file_locks_recalled(&self, files: &[InodeId]);
    /// Starts answering the recalls of write leases. A handler without open files has none.
    fn writes_recalled(&self, _recalls: Vec<WriteRecall>) {}
    /// Ends the write leases on the files that `is_lost` selects, and starts claiming their
    /// uncommitted changes.
    fn write_leases_lost(&self, _is_lost: &dyn Fn(InodeId) -> bool) {}
    /// Completes when no claim is on its way.
    fn claims_answered(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    /// See [`pando_types::request::Listener::closes_early`].
    fn closes_early(&self) -> bool {
        false
    }
    /// Whether this client has a file open, so that the shard must keep it without a name.
    fn is_open(&self, inode: InodeId) -> bool;
    /// All files for which [`Self::is_open`] holds.
    fn open_inodes(&self) -> Vec<InodeId>;
    /// Those of them that have a write lease or uncommitted changes.
    fn written_inodes(&self) -> Vec<InodeId> {
        Vec::new()
    }
}

/// The handler of a connection, if it has one.
#[derive(Clone, Default)]
pub(crate) struct RegisteredHandler(Arc<RwLock<Option<Arc<dyn RecallHandler>>>>);

impl RegisteredHandler {
    /// Registers a handler, unless there is one already.
    pub(crate) fn register(&self, handler: Arc<dyn RecallHandler>) -> RecallRegistration {
        let mut current = self.0.write();
        RecallRegistration(current.is_none().then(|| {
            *current = Some(handler);
            self.clone()
        }))
    }

    pub(crate) fn current(&self) -> Option<Arc<dyn RecallHandler>> {
        self.0.read().clone()
    }
}

/// Keeps a [`RecallHandler`] registered. The handler holds the connection and the connection holds
/// the handler, so neither is freed before this is dropped.
#[must_use]
pub struct RecallRegistration(Option<RegisteredHandler>);

impl Drop for RecallRegistration {
    fn drop(&mut self) {
        if let Some(registered) = &self.0 {
            // Release the lock before the handler is dropped.
            let _handler = registered.0.write().take();
        }
    }
}
