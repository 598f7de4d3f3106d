//! The directories delegated to this client. The client creates such a directory, changes it
//! locally, and returns it when another client accesses it.
//!
//! Not here: which calls are answered locally (`namespace.rs`), the steps of a recall
//! (`recalls.rs`).
//!
//! Invariants: a delegation is returned only after all its changes are delivered. No call is
//! answered locally if the shard has been silent for [`pando_types::limits::DELEGATION_TTL_MS`],
//! because the shard may have revoked the delegation.

mod directory;
mod lost_changes;
mod tree;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use dashmap::DashMap;
use pando_metaclient::{BootInstant, Meta};
use pando_types::delegation::Delivery;
use pando_types::{Attr, FsError, InodeId, SessionId, ShardId};
use parking_lot::{Mutex, MutexGuard};

pub(crate) use directory::{HeldDelegation, LocalOutcome};
use lost_changes::LostChanges;
pub(crate) use tree::DelegatedLookup;

/// The most delegations of one client. Further directories are created without one.
const DIRECTORIES_MAX: usize = 1024;
/// The most inodes cached in all delegations together, at about 300 bytes each.
const INODES_MAX: usize = 128 << 10;

/// All delegations of a client.
pub(crate) struct Delegations {
    /// Acts for no user: one delivery may hold the changes of several.
    meta: Meta,
    /// The delegation that caches each inode.
    by_inode: DashMap<InodeId, Arc<HeldDelegation>>,
    /// The length of `by_inode`, whose own `len` would lock every part of the map.
    inode_count: AtomicUsize,
    roots: Mutex<BTreeMap<InodeId, Arc<HeldDelegation>>>,
    pub(crate) lost: Arc<LostChanges>,
}

impl Delegations {
    pub(crate) fn new(meta: Meta) -> Delegations {
        Delegations {
            meta,
            by_inode: DashMap::new(),
            inode_count: AtomicUsize::new(0),
            roots: Mutex::default(),
            lost: Arc::default(),
        }
    }

    fn roots(&self) -> MutexGuard<'_, BTreeMap<InodeId, Arc<HeldDelegation>>> {
        self.roots.lock()
    }

    /// The delegation that caches an inode.
    pub(crate) fn of(&self, inode: InodeId) -> Option<Arc<HeldDelegation>> {
        self.by_inode.get(&inode).map(|delegation| delegation.clone())
    }

    /// Whether the client may ask for another delegation.
    pub(crate) fn have_room(&self) -> bool {
        self.roots().len() < DIRECTORIES_MAX
    }

    /// Adds the delegation of a new directory, whose create request was sent at `begun`.
    pub(crate) fn begin(&self, attr: Attr, begun: BootInstant) {
        let root = attr.inode;
        let Some(session) = self.meta.session() else { return };
        let delegation = Arc::new(HeldDelegation::new(self.meta.clone(), attr, session, begun, self.lost.clone()));
        self.index(root, &delegation);
        self.roots().insert(root, delegation);
        self.meta.start_recall_loop(self.meta.shard(root));
    }

    /// Records an inode created in a delegation, and evicts others if the cache is too large.
    pub(crate) fn record_created(&self, inode: InodeId, delegation: &Arc<HeldDelegation>) {
        self.index(inode, delegation);
        self.unindex(delegation.shrink());
        if self.inode_count.load(Ordering::Relaxed) > INODES_MAX {
            self.shrink();
        }
    }

    fn index(&self, inode: InodeId, delegation: &Arc<HeldDelegation>) {
        if self.by_inode.insert(inode, delegation.clone()).is_none() {
            self.inode_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Evicts the cached trees of delegations until at most half of the limit is used.
    fn shrink(&self) {
        let all: Vec<_> = self.roots().values().cloned().collect();
        for delegation in all {
            if self.inode_count.load(Ordering::Relaxed) <= INODES_MAX / 2 {
                return;
            }
            self.unindex(delegation.evict_all());
        }
    }

    /// Removes evicted inodes from the index, so that calls about them go to the shard.
    pub(crate) fn unindex(&self, inodes: Vec<InodeId>) {
        for inode in inodes {
            if self.by_inode.remove(&inode).is_some() {
                self.inode_count.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    /// Delivers the pending changes of all delegations.
    pub(crate) async fn deliver_all(&self) {
        let all: Vec<_> = self.roots().values().filter(|delegation| !delegation.is_delivered()).cloned().collect();
        futures::future::join_all(all.iter().map(|delegation| delegation.deliver())).await;
    }

    /// Delivers all pending changes. Fails if a change was lost that no earlier flush has reported.
    pub(crate) async fn flush_all(&self) -> Result<(), FsError> {
        let all: Vec<_> = self.roots().values().cloned().collect();
        let flushed = all.iter().map(|delegation| async move {
            let _expedite = delegation.expedite();
            delegation.deliver().await;
        });
        futures::future::join_all(flushed).await;
        self.lost.report_all()
    }

    /// The delegation whose top directory is `root`.
    pub(crate) fn with_root(&self, root: InodeId) -> Option<Arc<HeldDelegation>> {
        self.roots().get(&root).cloned()
    }

    /// Delivers the last changes of a recalled delegation and gives it back.
    pub(crate) async fn give_back(&self, delegation: &HeldDelegation) {
        let evicted = delegation.give_back().await;
        self.unindex(evicted);
        self.unindex(vec![delegation.root]);
        self.roots().remove(&delegation.root);
    }

    /// Gives back a delegation for which this client has no state.
    pub(crate) async fn give_back_unknown(&self, directory: InodeId) {
        let empty = Delivery { directory, changes: Vec::new(), last: true };
        if let Err(error) = self.meta.deliver(empty).await {
            tracing::debug!(%directory, %error, "cannot return a delegation; its shard will revoke it");
        }
    }

    /// Removes the delegations that were lost. Calls `invalidate` with their top directories
    /// before it evicts their inodes.
    pub(crate) fn remove_ended(&self, invalidate: impl FnOnce(&[InodeId])) {
        let mut ended = Vec::new();
        self.roots().retain(|_, delegation| {
            let keep = !delegation.has_ended();
            if !keep {
                ended.push(delegation.clone());
            }
            keep
        });
        invalidate(&ended.iter().map(|delegation| delegation.root).collect::<Vec<_>>());
        for delegation in ended {
            self.unindex(delegation.update_tree(|tree| tree.evict(delegation.root)));
            self.unindex(vec![delegation.root]);
        }
    }

    /// Renews a shard's delegations after it answered a poll that `session` sent at `sent`. Ends
    /// those of earlier sessions.
    pub(crate) fn confirm(&self, session: SessionId, shard: ShardId, sent: BootInstant) {
        let (roots, live) = (self.roots(), self.meta.session());
        for delegation in roots.values().filter(|delegation| self.meta.shard(delegation.root) == shard) {
            match live == Some(delegation.session) {
                true if delegation.session == session => delegation.confirm(sent),
                true => {}
                false => delegation.expire(),
            }
        }
    }
}
