//! The directories delegated to this client. The client creates or adopts such a directory,
//! changes it locally, and returns it when another client accesses it.
//!
//! Not here: which calls are answered locally (`namespace.rs`), the steps of a recall
//! (`recalls.rs`).
//!
//! Invariants: a delegation is returned only after all its changes are delivered. No call is
//! answered locally once the shard has been silent for [`pando_types::limits::DELEGATION_TTL_MS`],
//! because the shard may have revoked the delegation.

mod conflicts;
mod directory;
mod lost_changes;
mod merged_directories;
mod redelivery;
mod schedule;
mod taken_names;
mod tree;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ahash::RandomState;
use dashmap::DashMap;
use pando_metaclient::{BootInstant, Meta};
use pando_types::delegation::Delivery;
use pando_types::{Attr, FsError, InodeId, SessionId, ShardId};
use parking_lot::{Mutex, MutexGuard};

use conflicts::ConflictResolver;
pub(crate) use directory::{HeldDelegation, LocalOutcome};
use lost_changes::LostChanges;
use merged_directories::MergedDirectories;
use schedule::DeliverySchedule;
use taken_names::TakenNames;
pub(crate) use tree::{DelegatedLookup, DelegatedTree};

/// The most delegations of one client. Further directories are created without one.
const DIRECTORIES_MAX: usize = 1024;
/// The most inodes cached in all delegations together, at about 300 bytes each.
const INODES_MAX: usize = 128 << 10;
/// An adopted directory is given back after this long without a change, so that others need not
/// recall it. So are the other delegations, once half of [`DIRECTORIES_MAX`] is in use.
const IDLE_TIME_MAX: Duration = Duration::from_secs(2);

/// All delegations of a client.
pub(crate) struct Delegations {
    /// Acts for no user: one delivery may hold the changes of several.
    meta: Meta,
    /// The delegation that caches each inode.
    by_inode: DashMap<InodeId, Arc<HeldDelegation>, RandomState>,
    /// The length of `by_inode`, whose own `len` would lock every part of the map.
    inode_count: AtomicUsize,
    roots: Mutex<BTreeMap<InodeId, Arc<HeldDelegation>>>,
    pub(crate) lost: Arc<LostChanges>,
    pub(crate) merged: Arc<MergedDirectories>,
    pub(crate) taken: Arc<TakenNames>,
    schedule: Arc<DeliverySchedule>,
    /// Held while the changes of a predecessor are delivered.
    redelivering: tokio::sync::Mutex<()>,
}

impl Delegations {
    pub(crate) fn new(meta: Meta) -> Delegations {
        Delegations {
            by_inode: DashMap::default(),
            inode_count: AtomicUsize::new(0),
            roots: Mutex::default(),
            lost: Arc::new(LostChanges::new(meta.mount_state().clone())),
            merged: Arc::new(MergedDirectories::new(meta.mount_state().clone())),
            taken: Arc::new(TakenNames::new(meta.clone())),
            schedule: Arc::default(),
            redelivering: tokio::sync::Mutex::default(),
            meta,
        }
    }

    fn conflict_resolver(&self) -> ConflictResolver {
        ConflictResolver {
            meta: self.meta.clone(),
            lost: self.lost.clone(),
            merged: self.merged.clone(),
            taken: self.taken.clone(),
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
        let delegation = Arc::new(HeldDelegation::new(self, attr, session, begun));
        self.index(root, &delegation);
        self.roots().insert(root, delegation);
        self.meta.start_recall_loop(self.meta.shard(root));
    }

    /// The connection that acts for no user.
    pub(super) fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Whether there is room for a directory with this many names.
    pub(super) fn can_adopt(&self, names: usize) -> bool {
        let roots = self.roots();
        let adopted = roots.values().filter(|delegation| delegation.is_adopted);
        roots.len() < DIRECTORIES_MAX
            && adopted.map(|delegation| delegation.names()).sum::<usize>() + names <= INODES_MAX
    }

    /// Adds a delegation that is about to be asked for, so that a recall finds it. `None` if the
    /// directory has one.
    pub(super) fn begin_adoption(&self, root: InodeId) -> Option<Arc<HeldDelegation>> {
        let delegation = Arc::new(HeldDelegation::adopting(self, root, self.meta.session()?));
        let mut roots = self.roots();
        if roots.contains_key(&root) {
            return None;
        }
        roots.insert(root, delegation.clone());
        Some(delegation)
    }

    /// Runs a local change that takes an inode out of the cached tree, or of an inode that is not
    /// in it. The inode is in the index from before the change until its delivery.
    pub(super) fn while_indexed(
        &self,
        inode: InodeId,
        delegation: &Arc<HeldDelegation>,
        change: impl FnOnce() -> LocalOutcome<()>,
    ) -> LocalOutcome<()> {
        self.unindex_delivered(delegation);
        // The entry stays locked, so that nobody sees the change without it.
        let entry = self.by_inode.entry(inode);
        let outcome = change();
        if let (LocalOutcome::Done(()), dashmap::Entry::Vacant(entry)) = (&outcome, entry) {
            entry.insert(delegation.clone());
            self.inode_count.fetch_add(1, Ordering::Relaxed);
        }
        outcome
    }

    fn unindex_delivered(&self, delegation: &Arc<HeldDelegation>) {
        for inode in delegation.take_delivered() {
            let is_done =
                |_: &InodeId, own: &Arc<HeldDelegation>| Arc::ptr_eq(own, delegation) && !own.has_inode(inode);
            if self.by_inode.remove_if(&inode, is_done).is_some() {
                self.inode_count.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    /// Tidies the index, and returns the delegations that should be given back.
    pub(crate) fn idle(&self) -> Vec<Arc<HeldDelegation>> {
        let mut all: Vec<_> = self.roots().values().cloned().collect();
        all.iter().for_each(|delegation| self.unindex_delivered(delegation));
        let is_crowded = all.len() > DIRECTORIES_MAX / 2;
        all.retain(|delegation| (is_crowded || delegation.is_adopted) && delegation.idle_time() > IDLE_TIME_MAX);
        all
    }

    /// Records an inode created in a delegation, and evicts other delegations if all are too large.
    pub(crate) fn record_created(&self, inode: InodeId, delegation: &Arc<HeldDelegation>) {
        self.index(inode, delegation);
        if self.inode_count.load(Ordering::Relaxed) > INODES_MAX {
            self.shrink();
        }
    }

    pub(super) fn index(&self, inode: InodeId, delegation: &Arc<HeldDelegation>) {
        if self.by_inode.insert(inode, delegation.clone()).is_none() {
            self.inode_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Evicts the cached trees of delegations until at most half of the limit is used. Those
    /// in use go last, because each further create in an evicted tree waits for the shard.
    fn shrink(&self) {
        let mut all: Vec<_> = self.roots().values().cloned().collect();
        all.sort_by_cached_key(|delegation| delegation.last_change());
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

    pub(crate) fn has_undelivered(&self) -> bool {
        self.roots().values().any(|delegation| !delegation.is_delivered())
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

    /// The top directories of the delegations that cover whole trees.
    pub(crate) fn tree_roots(&self) -> Vec<InodeId> {
        self.roots().values().filter(|delegation| !delegation.is_adopted).map(|delegation| delegation.root).collect()
    }

    /// The delegation whose top directory is `root`.
    pub(crate) fn with_root(&self, root: InodeId) -> Option<Arc<HeldDelegation>> {
        self.roots().get(&root).cloned()
    }

    /// Delivers the last changes of a recalled delegation and gives it back.
    pub(crate) async fn give_back(&self, delegation: &Arc<HeldDelegation>) {
        delegation.give_back().await;
        self.forget(delegation);
        let mut roots = self.roots();
        if roots.get(&delegation.root).is_some_and(|held| Arc::ptr_eq(held, delegation)) {
            roots.remove(&delegation.root);
        }
    }

    /// Takes all inodes of an ended delegation out of the index.
    pub(super) fn forget(&self, delegation: &Arc<HeldDelegation>) {
        self.unindex_delivered(delegation);
        for inode in delegation.update_tree(DelegatedTree::evict_everything).into_iter().chain([delegation.root]) {
            if self.by_inode.remove_if(&inode, |_, own| Arc::ptr_eq(own, delegation)).is_some() {
                self.inode_count.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    /// Gives back a delegation for which this client has no state.
    pub(crate) async fn give_back_unknown(&self, directory: InodeId) {
        drop(self.redelivering.lock().await);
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
        ended.iter().for_each(|delegation| self.forget(delegation));
    }

    /// Renews a shard's delegations after it answered a poll that `session` sent at `sent`. Ends
    /// those of earlier sessions. Returns those that have lapsed, which must be given back.
    pub(crate) fn confirm(&self, session: SessionId, shard: ShardId, sent: BootInstant) -> Vec<Arc<HeldDelegation>> {
        let (roots, live) = (self.roots(), self.meta.session());
        let mut lapsed = Vec::new();
        for delegation in roots.values().filter(|delegation| self.meta.shard(delegation.root) == shard) {
            match live == Some(delegation.session) {
                true if delegation.session != session => {}
                // The lack of a recall proves nothing: it is sent once, and only by its own leader.
                true if delegation.has_lapsed() => lapsed.push(delegation.clone()),
                true => delegation.confirm(sent),
                false => delegation.expire(),
            }
        }
        lapsed
    }
}
