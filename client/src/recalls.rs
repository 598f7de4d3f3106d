//! What the client does when a shard recalls a lease, a delegation or file locks.
//!
//! Not here: polling the shards (`metaclient`). Invariant: before a delegation is given back, the
//! client tries to commit its closed files, and the front end drops the answers cached under it.

use std::sync::{Arc, OnceLock, Weak};

use futures::future::BoxFuture;
use pando_metaclient::{BootInstant, RecallHandler};
use pando_types::request::WriteRecall;
use pando_types::{InodeId, SessionId, ShardId};

use crate::file::Files;
use crate::file_locks::Locks;
use crate::memory::pressure::Level;
use crate::namespace::Namespace;
use crate::namespace::delegation::HeldDelegation;

/// A front end that caches names and attributes, such as the kernel behind a mount.
pub trait Keeper: Send + Sync {
    /// Invalidates everything cached under the leases on these directories. Returns once no new
    /// request can be answered from it. Must not wait for requests in progress.
    fn drop_kept(&self, directories: &[InodeId]);
    /// Invalidates the whole cache, under the same rules.
    fn drop_all(&self);
    /// Invalidates at least what is cached under the leases that `is_lost` selects.
    fn drop_lost(&self, _is_lost: &dyn Fn(InodeId) -> bool) {
        self.drop_all();
    }
}

/// Applies recalls to the delegations, the file locks, the open files and the front end's cache.
pub(crate) struct ClientRecalls {
    this: Weak<ClientRecalls>,
    namespace: Namespace,
    files: Arc<Files>,
    locks: Arc<Locks>,
    /// Empty until a front end, which is built on the finished client, calls `Client::keep`.
    keeper: OnceLock<Arc<dyn Keeper>>,
}

impl ClientRecalls {
    pub(crate) fn new(namespace: Namespace, files: Arc<Files>, locks: Arc<Locks>) -> Arc<ClientRecalls> {
        Arc::new_cyclic(|this| ClientRecalls { this: this.clone(), namespace, files, locks, keeper: OnceLock::new() })
    }

    /// Sets the front end's cache. Later calls have no effect.
    pub(crate) fn set_keeper(&self, keeper: Arc<dyn Keeper>) {
        let _ = self.keeper.set(keeper);
    }

    async fn give_back(self: Arc<Self>, delegation: Arc<HeldDelegation>) {
        let _expedite = delegation.expedite();
        // A failed commit is logged, and is later retried directly at the shard.
        let _ = self.files.commit_closed().await;
        self.invalidate(&[delegation.root]);
        // The next client must find the files that are still being written.
        self.files.lose_delegated_leases();
        self.files.claims_answered().await;
        self.namespace.delegations().give_back(&delegation).await;
    }

    async fn give_back_unknown(self: Arc<Self>, directory: InodeId) {
        self.namespace.give_back_unknown(directory).await;
        self.remove_ended_delegations();
    }

    fn remove_ended_delegations(&self) {
        let mut has_ended = false;
        self.namespace.delegations().remove_ended(|roots| {
            has_ended |= !roots.is_empty();
            self.invalidate(roots);
        });
        if has_ended {
            self.files.lose_delegated_leases();
        }
    }

    /// Drops the leases on directories whose delegations end, and the answers cached under them.
    pub(crate) fn invalidate(&self, directories: &[InodeId]) {
        self.namespace.meta().leases().remove(directories);
        self.leases_recalled(directories);
    }
}

impl RecallHandler for ClientRecalls {
    fn leases_recalled(&self, directories: &[InodeId]) {
        self.namespace.drop_ahead(directories);
        if let Some(keeper) = self.keeper.get().filter(|_| !directories.is_empty()) {
            keeper.drop_kept(directories);
        }
    }

    fn closes_early(&self) -> bool {
        self.files.async_close
    }

    fn leases_lost(&self, is_lost: &dyn Fn(InodeId) -> bool) {
        // What was fetched ahead is checked against its lease when it is used.
        if let Some(keeper) = self.keeper.get() {
            keeper.drop_lost(is_lost);
        }
    }

    fn shard_answered(&self, session: SessionId, shard: ShardId, sent: BootInstant) {
        let lapsed = self.namespace.delegations().confirm(session, shard, sent);
        self.locks.shard_answered(session, shard, sent);
        if self.namespace.meta().session() == Some(session) {
            self.files.shard_answered(session, shard);
        }
        self.remove_ended_delegations();
        self.namespace.shrink_ahead(*self.files.pressure.borrow() != Level::Free);
        let Some(this) = self.this.upgrade() else { return };
        let unwanted = lapsed.into_iter().chain(self.namespace.delegations().idle());
        for delegation in unwanted.filter(|delegation| delegation.begin_recall()) {
            self.namespace.meta().supervisor().spawn("delegation-return", this.clone().give_back(delegation));
        }
    }

    fn delegations_recalled(self: Arc<Self>, directories: Vec<InodeId>) {
        for directory in directories {
            self.namespace.note_recall(directory);
            match self.namespace.delegations().with_root(directory) {
                Some(delegation) if delegation.begin_recall() => drop(
                    self.namespace.meta().supervisor().spawn("delegation-return", self.clone().give_back(delegation)),
                ),
                // The shard repeats a recall until the delegation is back.
                Some(delegation) if !delegation.has_ended() => {}
                _ => drop(
                    self.namespace
                        .meta()
                        .supervisor()
                        .spawn("delegation-return", self.clone().give_back_unknown(directory)),
                ),
            }
        }
    }

    fn file_locks_recalled(&self, files: &[InodeId]) {
        self.locks.recall(files);
    }

    fn writes_recalled(&self, recalls: Vec<WriteRecall>) {
        self.files.answer_recalls(recalls);
    }

    fn write_leases_lost(&self, is_lost: &dyn Fn(InodeId) -> bool) {
        self.files.lose_leases(is_lost);
    }

    fn claims_answered(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.files.claims_answered())
    }

    fn is_open(&self, inode: InodeId) -> bool {
        self.files.is_open(inode)
    }

    fn open_inodes(&self) -> Vec<InodeId> {
        self.files.open_inodes()
    }

    fn written_inodes(&self) -> Vec<InodeId> {
        self.files.written_inodes()
    }
}
