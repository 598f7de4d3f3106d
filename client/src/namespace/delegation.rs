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
mod lost;
mod tree;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use dashmap::DashMap;
use pando_types::delegation::Delivery;
use pando_types::{Attr, FsError, InodeId, SessionId, ShardId};

use crate::boot_clock::BootInstant;
use crate::file::Files;
use crate::meta::Meta;
use crate::meta::listen::Delegated;
pub(crate) use directory::{Delegation, Local};
use lost::Lost;
pub(crate) use tree::Found;

/// The most delegations of one client. Further directories are created without one.
const DIRECTORIES_MAX: usize = 1024;
/// The most inodes cached in all delegations together, at about 300 bytes each.
const INODES_MAX: usize = 128 << 10;

/// All delegations of a client.
pub(crate) struct Delegations {
    meta: Meta,
    /// The delegation that caches each inode.
    homes: DashMap<InodeId, Arc<Delegation>>,
    /// The length of `by_inode`, whose own `len` would lock every part of the map.
    known: AtomicUsize,
    roots: Mutex<BTreeMap<InodeId, Arc<Delegation>>>,
    /// Closed files that are not committed yet.
    files: OnceLock<Weak<Files>>,
    pub(crate) lost: Arc<Lost>,
}

impl Delegations {
    pub(crate) fn new(meta: Meta) -> Arc<Delegations> {
        let delegations = Arc::new(Delegations {
            meta,
            homes: DashMap::new(),
            known: AtomicUsize::new(0),
            roots: Mutex::default(),
            files: OnceLock::new(),
            lost: Arc::default(),
        });
        let own: Weak<Delegations> = Arc::downgrade(&delegations);
        delegations.meta.delegate_to(own);
        delegations
    }

    /// Whose closed files belong to a directory that is given back.
    pub(crate) fn attach(&self, files: &Arc<Files>) {
        self.files.get_or_init(|| Arc::downgrade(files));
    }

    fn roots(&self) -> MutexGuard<'_, BTreeMap<InodeId, Arc<Delegation>>> {
        self.roots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The delegation that caches an inode.
    pub(crate) fn of(&self, inode: InodeId) -> Option<Arc<Delegation>> {
        self.homes.get(&inode).map(|home| home.clone())
    }

    /// Whether the client may ask for another delegation.
    pub(crate) fn have_room(&self) -> bool {
        self.roots().len() < DIRECTORIES_MAX
    }

    /// Adds the delegation of a new directory, whose create request was sent at `begun`.
    pub(crate) fn begin(self: &Arc<Self>, attr: Attr, begun: BootInstant) {
        let root = attr.inode;
        let Some(session) = self.meta.session() else { return };
        let delegation = Arc::new(Delegation::new(attr, session, begun, self.lost.clone()));
        self.enter(root, &delegation);
        self.roots().insert(root, delegation);
        self.meta.listen(self.meta.shard(root));
    }

    /// Records an inode created in a delegation, and evicts others if the cache is too large.
    pub(crate) fn made(&self, inode: InodeId, home: &Arc<Delegation>) {
        self.enter(inode, home);
        self.leave(home.shrink());
        if self.known.load(Ordering::Relaxed) > INODES_MAX {
            self.shrink();
        }
    }

    fn enter(&self, inode: InodeId, home: &Arc<Delegation>) {
        if self.homes.insert(inode, home.clone()).is_none() {
            self.known.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Evicts the cached trees of delegations until at most half of the limit is used.
    fn shrink(&self) {
        let all: Vec<_> = self.roots().values().cloned().collect();
        for delegation in all {
            if self.known.load(Ordering::Relaxed) <= INODES_MAX / 2 {
                return;
            }
            self.leave(delegation.leave());
        }
    }

    /// Removes evicted inodes from the index, so that calls about them go to the shard.
    pub(crate) fn leave(&self, inodes: Vec<InodeId>) {
        for inode in inodes {
            if self.homes.remove(&inode).is_some() {
                self.known.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    /// Delivers the pending changes of all delegations.
    pub(crate) async fn tell_all(&self) {
        let all: Vec<_> = self.roots().values().filter(|delegation| !delegation.is_told()).cloned().collect();
        futures::future::join_all(all.iter().map(|delegation| delegation.tell(&self.meta))).await;
    }

    /// Delivers all pending changes. Fails if a change was lost that no earlier flush has reported.
    pub(crate) async fn flush_all(&self) -> Result<(), FsError> {
        let all: Vec<_> = self.roots().values().cloned().collect();
        let flushed = all.iter().map(|delegation| async move {
            let _hurry = delegation.hurry();
            delegation.tell(&self.meta).await;
        });
        futures::future::join_all(flushed).await;
        self.lost.tell_all()
    }

    /// Others want these.
    fn give_back(self: &Arc<Self>, directories: Vec<InodeId>) {
        for directory in directories {
            let delegation = self.roots().get(&directory).cloned();
            let own = self.clone();
            match delegation {
                Some(delegation) if delegation.close() => drop(tokio::spawn(async move { own.end(delegation).await })),
                Some(delegation) if !delegation.has_ended() => {}
                _ => drop(tokio::spawn(async move { own.disown(directory).await })),
            }
        }
    }

    async fn end(&self, delegation: Arc<Delegation>) {
        let _hurry = delegation.hurry();
        if let Some(files) = self.files.get().and_then(Weak::upgrade) {
            // What cannot be stored now follows by way of the shard. The failure is in the log.
            let _ = files.commit_closed().await;
        }
        self.meta.leases().drop_kept(&[delegation.root]);
        let left = delegation.end(&self.meta).await;
        self.leave(left);
        self.leave(vec![delegation.root]);
        self.roots().remove(&delegation.root);
    }

    /// Returns a delegation for which this client has no state.
    async fn disown(&self, directory: InodeId) {
        let nothing = Delivery { directory, changes: Vec::new(), last: true };
        if let Err(error) = self.meta.deliver(nothing).await {
            tracing::debug!(%directory, %error, "a directory was not given back; its shard takes it");
        }
        self.forget_ended();
    }

    /// Drops what is known of directories whose shard has refused, or not taken, what was done in them.
    fn forget_ended(&self) {
        let mut ended = Vec::new();
        self.roots().retain(|_, delegation| {
            let keep = !delegation.has_ended();
            if !keep {
                ended.push(delegation.clone());
            }
            keep
        });
        self.meta.leases().drop_kept(&ended.iter().map(|delegation| delegation.root).collect::<Vec<_>>());
        for delegation in ended {
            self.leave(delegation.learn(|tree| tree.forget(delegation.root)));
            self.leave(vec![delegation.root]);
        }
    }
}

impl Delegated for Delegations {
    fn heard(&self, session: SessionId, shard: ShardId, sent: BootInstant) {
        let (roots, live) = (self.roots(), self.meta.session());
        for delegation in roots.values().filter(|delegation| self.meta.shard(delegation.root) == shard) {
            match live == Some(delegation.session) {
                true if delegation.session == session => delegation.hear(sent),
                true => {}
                false => delegation.expire(),
            }
        }
    }

    fn wanted(self: Arc<Self>, directories: Vec<InodeId>) {
        self.forget_ended();
        self.give_back(directories);
    }
}
