//! The file system as a kernel sees it: operations by inode that keep the kernel's caches correct.
//!
//! [`Vfs`] is the state of one mount, and [`KernelRequest`] has the operations. Not here: the wire
//! format (the front end), file content and commits (the client).
//!
//! Invariants:
//! - Every lookup of an inode is counted until the kernel forgets it.
//! - At an open, the kernel keeps pages and attributes only if the client finds them current.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ahash::RandomState;
use dashmap::{DashMap, DashSet};
use pando_client::mount_state::StateRecord;
use pando_client::{Client, HandleId};
use pando_types::{FsError, InodeId};
use parking_lot::Mutex;

use crate::aliases::Aliases;
use crate::calling_thread::{CallingThreads, ThreadInspector};
use crate::config::{KernelFeatures, VfsConfig};
use crate::directory_names::DirectoryNames;
use crate::executing_files::ExecutingFiles;
use crate::handle_openers::HandleOpeners;
use crate::handles::OpenDirectories;
use crate::inodes::Inodes;
use crate::interrupts::Interrupts;
use crate::kernel_cache::{KernelCache, KernelNotifier};
use crate::listed_directories::ListedDirectories;
use crate::local_copies::LocalCopies;
use crate::lock_ledger::LockLedger;
use crate::page_cache::PageCache;
use crate::pando_attributes::MountRestarts;

mod attributes;
mod files;
mod fresh_reads;
mod locks;
mod mapping_programs;
mod names;
mod ownership;
mod pages;
mod probe;
mod projects;
mod read;
mod recent_attrs;
mod remove_tree;
mod repeats;
mod request;
mod serve;
mod setgid;
mod shared_memory;
mod snapshot_access;
mod socket_ticket;
mod squash;
mod take_over;
mod ttl;
mod whiteout;
mod write_through;
mod xattr;

pub use attributes::SetAttrArgs;
pub use files::{COPY_BYTES_MAX, WriteArgs};
pub use locks::LockArgs;
pub use names::CreateArgs;
pub use probe::MountProbe;
pub use read::ReadArgs;
pub use request::{KernelRequest, KernelRequestHeader};
pub use serve::KernelReply;
pub use ttl::EntryReply;
pub use xattr::XattrReply;

/// The kernel's inode number for the root of every mount (`FUSE_ROOT_ID`).
pub const KERNEL_ROOT: u64 = 1;

/// The state of one mount.
pub struct Vfs {
    client: Client,
    config: VfsConfig,
    features: OnceLock<KernelFeatures>,
    /// Set if the kernel takes no notifications.
    fixed_ttl: OnceLock<Duration>,
    threads: CallingThreads,
    inodes: Arc<Inodes>,
    directories: OpenDirectories,
    listed: ListedDirectories,
    directory_names: Arc<DirectoryNames>,
    snapshot_names: snapshot_access::SnapshotNames,
    kernel_cache: KernelCache,
    pages: PageCache,
    /// `None` if the mount does not use passthrough.
    local_copies: Option<LocalCopies>,
    /// The append handles. Pages of shared mappings must not be written through them.
    appending: DashSet<HandleId, RandomState>,
    executing_files: ExecutingFiles,
    openers: Arc<HandleOpeners>,
    ledger: Arc<LockLedger>,
    databases: shared_memory::OpenDatabases,
    interrupts: Interrupts,
    abandoned: serve::AbandonedRequests,
    aliases: Aliases,
    /// When a query about the root last timed out.
    root_timed_out: Mutex<Option<Instant>>,
    read_ahead_bytes: AtomicU64,
    ticket_issuer: OnceLock<socket_ticket::TicketIssuer>,
    /// One permit for each read-ahead that may wait for a byte limit.
    limited_read_aheads: tokio::sync::Semaphore,
    /// What a successor needs of each file handle.
    handle_records: DashMap<u64, StateRecord, RandomState>,
    repeats: repeats::RepeatedRequests,
    restarts: OnceLock<MountRestarts>,
}

impl Vfs {
    /// `inspector` is `None` if the callers run on another kernel, such as that of a guest.
    pub fn new(client: Client, config: VfsConfig, inspector: Option<Arc<dyn ThreadInspector>>) -> Arc<Vfs> {
        let state = client.mount_state().clone();
        let inodes = Arc::new(Inodes::new(config.root, state.clone()));
        client.wait_for_write_leases();
        Arc::new(Vfs {
            client,
            features: OnceLock::new(),
            fixed_ttl: OnceLock::new(),
            threads: CallingThreads::new(inspector),
            inodes: inodes.clone(),
            directories: OpenDirectories::new(state.clone()),
            listed: ListedDirectories::default(),
            directory_names: Arc::default(),
            snapshot_names: snapshot_access::SnapshotNames::default(),
            kernel_cache: KernelCache::new(state.clone(), inodes),
            pages: PageCache::new(state.clone()),
            local_copies: config.passthrough.then(LocalCopies::default),
            appending: DashSet::default(),
            executing_files: ExecutingFiles::default(),
            openers: Arc::new(HandleOpeners::new(state.clone())),
            ledger: Arc::new(LockLedger::new(state)),
            databases: shared_memory::OpenDatabases::default(),
            interrupts: Interrupts::default(),
            abandoned: serve::AbandonedRequests::default(),
            aliases: Aliases::default(),
            root_timed_out: Mutex::default(),
            read_ahead_bytes: AtomicU64::new(0),
            ticket_issuer: OnceLock::new(),
            limited_read_aheads: tokio::sync::Semaphore::new(crate::limits::LIMITED_READ_AHEADS_MAX),
            handle_records: DashMap::default(),
            repeats: repeats::RepeatedRequests::default(),
            restarts: OnceLock::new(),
            config,
        })
    }

    /// Records the result of the negotiation, before the first request.
    pub fn set_features(&self, features: KernelFeatures) {
        let _ = self.features.set(features);
        if !features.passthrough {
            self.local_copies.iter().for_each(LocalCopies::stop);
        }
        if !features.prune {
            self.inodes.keep_file_names();
        }
    }

    pub fn features(&self) -> KernelFeatures {
        self.features.get().copied().unwrap_or(KernelFeatures::ALL)
    }

    /// Sets the channel for notifications, after [`Self::set_features`]. Without one, the kernel
    /// is not allowed to cache any reply that depends on a lease.
    pub fn set_notifier(&self, notifier: Arc<dyn KernelNotifier>) {
        self.kernel_cache.set_notifier(notifier, self.caches_directory_names().then(|| self.directory_names.clone()));
    }

    /// For a kernel that takes no notifications: it caches names and attributes for `ttl`, without
    /// a lease, and so misses the changes of others for that long. Call it before any request.
    pub fn set_fixed_ttl(&self, ttl: Duration) {
        let _ = self.fixed_ttl.set(ttl);
    }

    /// Opens the session. With caches it takes leases, so that the kernel can keep names and
    /// attributes.
    pub async fn start_caching(&self) -> Result<(), FsError> {
        match self.config.caches && self.fixed_ttl.get().is_none() {
            true => self.client.keep(Arc::new(self.kernel_cache.clone())).await,
            // The servers know their mounts by their sessions.
            false => self.client.open_session().await,
        }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Records the kernel's read-ahead for the metrics.
    pub fn report_read_ahead(&self, bytes: u64) {
        self.read_ahead_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The local copies in use, or `None` if the mount does not use passthrough.
    pub fn local_copies(&self) -> Option<&LocalCopies> {
        self.local_copies.as_ref()
    }

    /// Translates an inode number of the kernel.
    pub fn inode(&self, number: u64) -> InodeId {
        if number == KERNEL_ROOT { self.inodes.root } else { InodeId(number) }
    }

    /// See [`Client::generation`].
    pub fn fuse_generation(&self, inode: InodeId) -> u64 {
        self.client.generation(inode)
    }

    /// Subtracts lookups that the kernel has forgotten.
    pub fn forget(&self, inode: InodeId, lookups: u64) {
        if let Some(parent) = self.inodes.parent(inode) {
            self.listed.forget(parent);
        }
        self.subtract_lookups(inode, lookups);
    }

    fn subtract_lookups(&self, inode: InodeId, lookups: u64) {
        if self.inodes.forget(inode, lookups) {
            self.listed.forget(inode);
            self.client.hold(inode, false);
            if self.caches_directory_names() {
                self.directory_names.remove(inode);
            }
        }
    }

    pub fn releasedir(&self, handle: u64) {
        self.directories.close(handle);
    }

    /// Asks the kernel to forget unused inodes if it knows more than `inodes_max`, because each
    /// takes memory here too. The front end calls this periodically. It waits until requests in
    /// progress end.
    pub async fn prune_idle_inodes(self: &Arc<Self>, inodes_max: usize) {
        let fs = self.clone();
        let search = tokio::task::spawn_blocking(move || {
            fs.kernel_cache.remove_expired();
            fs.inodes.excess(inodes_max)
        });
        let excess = search.await.unwrap_or_default();
        if excess.is_empty() {
            return;
        }
        if self.features().prune {
            return self.kernel_cache.prune(excess).await;
        }
        // Directories are skipped: they may be working directories or have mounts below them.
        let closed = excess.into_iter().filter(|inode| !self.client.is_open(*inode));
        self.kernel_cache.prune_by_name(closed.filter_map(|inode| self.inodes.file_name(inode)).collect()).await;
    }

    /// Whether the mount caches the names of directories instead of the kernel.
    fn caches_directory_names(&self) -> bool {
        !self.features().expire_only && self.fixed_ttl.get().is_none()
    }

    /// Closes the handle of a file and releases the locks that were taken through it.
    pub async fn release(&self, inode: InodeId, handle: u64) {
        self.release_handle(handle).await;
        self.release_handle_locks(inode, handle).await;
    }

    async fn release_handle(&self, handle: u64) {
        self.appending.remove(&HandleId(handle));
        self.executing_files.released(handle);
        self.openers.released(handle);
        self.pages.close(handle);
        self.local_copies.iter().for_each(|local_copies| local_copies.close(handle));
        self.client.release(HandleId(handle)).await;
        self.handle_records.remove(&handle);
    }
}
