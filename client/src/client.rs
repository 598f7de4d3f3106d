//! The file system by inode, as front ends use it. It orders calls on names against the commits of
//! open files.
//!
//! Not here: buffering and storing bytes (`file/`), delegations (`namespace/`).
//!
//! Invariants: a rename or link is sent only after the bytes of its source are committed. Unlink
//! and rename never free an inode that this client has open. Returned attributes include this
//! client's uncommitted writes.

mod handles;
pub(crate) mod names;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use pando_rpc::{Local, Pool, Tls};
use pando_segments::{Environment, Store};
use pando_types::command::{AttrChange, Create, NewNode, Rename, RenameMode, XattrMode};
use pando_types::request::{DirectoryPage, Totals};
use pando_types::{Attr, Command, Errno, FileKind, FileName, FsError, InodeId, Timestamp, XattrName};
use tokio::sync::watch;

use crate::cache::local::{DiskCache, LocalCache};
use crate::client::names::Names;
use crate::file::handle::{HandleId, OpenMode, Opened};
use crate::file::segments::Unstored;
use crate::file::segments::staging::{Staging, StagingDisk};
use crate::file::{BUFFER_BYTES_MIN, Buffers, Files, Metadata};
use crate::lease::{Keeper, Moment};
use crate::locks::Locks;
use crate::memory::host::{HostSampler, SampleLog};
use crate::memory::pressure::{self, Level};
use crate::meta::{Meta, Renamed, past};
use crate::namespace::Namespace;
use crate::retry::RetryPolicy;

/// Settings of a client.
#[derive(Debug, Clone, Default)]
pub struct ClientConfig {
    /// The most bytes of file data in buffers; at least [`BUFFER_BYTES_MIN`]. Fewer are used under
    /// memory pressure. `None` derives it from the memory of the host and of the control group.
    pub memory_max: Option<u64>,
    /// Keeps copies of the files that are read on a local disk.
    pub local_cache: Option<LocalCache>,
    /// Keeps segments on a local disk until the store has them. Used when memory is short or
    /// [`OpenMode::staged`] is set.
    pub staging: Option<Staging>,
    /// A file that records the host's memory figures and the resulting limits twice a second.
    pub memory_log: Option<PathBuf>,
    /// How metadata calls are retried.
    pub retry: RetryPolicy,
    /// A metadata server in this process, which needs no connection.
    pub local: Option<Local>,
    /// Certificates, if the servers require them.
    pub tls: Option<Tls>,
    /// A file that stores this client's session id. The session of a previous process that used the
    /// file is ended first. Only one process may use the file at a time.
    pub session_file: Option<PathBuf>,
    /// Turns delegations off: every new name reaches the servers before its call returns.
    pub sync_names: bool,
    /// In a delegated directory, `close` of a small file does not wait for the commit.
    pub async_close: bool,
}

/// The capacity and usage of the file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Used plus free bytes. A very large number for an object store without a limit.
    pub total_bytes: u64,
    /// Bytes that can be written.
    pub free_bytes: u64,
    /// Inodes in use.
    pub inodes: u64,
}

/// The resources that a client uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Bytes of file data in buffers.
    pub buffer_bytes: u64,
    /// The highest value of `buffer_bytes` so far.
    pub buffer_bytes_peak: u64,
    /// Inodes that are open.
    pub open_files: usize,
}

/// The size reported for a store that has no limit: 1 EiB.
const UNLIMITED_BYTES: u64 = 1 << 60;
/// The least size that is reported: `df` hides a file system without blocks.
const SIZE_BYTES_MIN: u64 = 1 << 20;
/// After this wait `statfs` uses the previous totals, so that an unreachable cluster does not block
/// programs that query all file systems.
const TOTALS_TIME_MAX: Duration = Duration::from_secs(3);
/// The prefix of the extended attributes that hold ACLs.
const ACL_PREFIX: &[u8] = b"system.posix_acl_";
/// The extended attribute that holds file capabilities.
const CAPABILITY: &[u8] = b"security.capability";

/// A client of the file system. Clones share its session, open files and caches.
#[derive(Clone)]
pub struct Client(Arc<Inner>);

struct Inner {
    meta: Meta,
    namespace: Namespace,
    store: Store,
    files: Arc<Files>,
    names: Arc<Names>,
    locks: Arc<Locks>,
    /// The totals that the servers last reported.
    totals: Mutex<Option<Totals>>,
}

/// Calls fail with the errno that the system call should report.
impl Client {
    /// Connects to the cluster that the metadata server at `meta_addr` (`host:port`) belongs to, and to its object store.
    pub fn connect(meta_addr: &str, config: ClientConfig) -> BoxFuture<'_, Result<Client, FsError>> {
        Box::pin(async move {
            let pool = config.local.clone().map_or_else(Pool::new, Pool::with_local).with_tls(config.tls.clone());
            let meta = Meta::connect_by(pool, meta_addr, config.retry).await?;
            // A user who may not use the cluster is refused before any local folder is touched.
            meta.getattr(InodeId::ROOT).await?;
            if let Some(file) = &config.session_file {
                meta.take_the_place(file).await;
            }
            let info = meta.mount_info().await?;
            let mut buffers = buffers(&config);
            buffers.local = config.local_cache.as_ref().map(|local| open_cache(local, &info.cluster)).transpose()?;
            if let Some(staging) = &config.staging {
                buffers.staging = Some(StagingDisk::open(staging, &info.cluster).await?);
            }
            let store = Store::connect(&info, Environment::of_process()).await;
            let store = store.map_err(|e| FsError::unavailable(e.to_string()))?;
            Ok(Client::build(meta, store, &config, buffers))
        })
    }

    /// Builds a client on an existing connection and store. Ignores the settings for connecting,
    /// the session file, the local cache and staging. A connection serves one client at a time.
    pub fn new(meta: Meta, store: Store, config: &ClientConfig) -> Client {
        Client::build(meta, store, config, buffers(config))
    }

    fn build(meta: Meta, store: Store, config: &ClientConfig, buffers: Buffers) -> Client {
        let names = Arc::new(Names::new());
        let namespace = Namespace::new(meta.clone(), names.clone(), config.sync_names);
        let files = Files::start(Arc::new(namespace.clone()), store.clone(), buffers, config.async_close);
        namespace.attach(&files);
        let opener: Weak<Files> = Arc::downgrade(&files);
        meta.open_for(opener);
        let locks = Locks::new(meta.clone(), namespace.clone(), files.clone());
        Client(Arc::new(Inner { meta, namespace, store, files, names, locks, totals: Mutex::default() }))
    }

    /// Subscribes to the host's memory pressure level.
    pub fn pressure(&self) -> watch::Receiver<Level> {
        self.0.files.pressure.subscribe()
    }

    /// The metadata connection, for administration.
    pub fn meta(&self) -> &Meta {
        &self.0.meta
    }

    /// Turns client leases on. `keeper` is notified when cached answers become invalid. Only the
    /// first keeper is used.
    pub async fn keep(&self, keeper: Arc<dyn Keeper>) -> Result<(), FsError> {
        self.0.meta.keep(keeper).await
    }

    /// The current moment. Read it before a call whose result is to be cached.
    pub fn moment(&self) -> Moment {
        self.0.meta.leases().now()
    }

    /// Returns a moment later than the start of every call so far.
    pub fn next_moment(&self) -> Moment {
        self.0.meta.leases().advance()
    }

    /// The directory whose lease allows caching this lookup, if it was sent after `since`.
    /// [`Keeper::drop_kept`] receives that directory when the lease ends.
    pub fn covers_name(&self, parent: InodeId, name: &FileName, since: Moment) -> Option<InodeId> {
        self.0.namespace.covers_name(parent, name, since)
    }

    /// Like [`Client::covers_name`], for the attributes of a directory or of a file whose only name
    /// is in it.
    pub fn covers(&self, directory: InodeId, since: Moment) -> Option<InodeId> {
        self.0.namespace.covers(directory, since)
    }

    /// Whether a directory's attributes have to be gathered from several shards.
    pub fn is_fragmented(&self, directory: InodeId) -> bool {
        self.0.meta.is_fragmented(directory)
    }

    /// Whether one shard holds both inodes, according to the cached shard map.
    pub fn are_together(&self, one: InodeId, other: InodeId) -> bool {
        self.0.meta.shard(one) == self.0.meta.shard(other)
    }

    /// The file locks (flock, fcntl) of this client's programs.
    pub fn locks(&self) -> &Arc<Locks> {
        &self.0.locks
    }

    /// The resources in use.
    pub fn usage(&self) -> Usage {
        self.0.files.usage()
    }

    /// How many inodes a front end may cache: one for each KiB of the current buffer limit.
    pub fn inodes_max(&self) -> usize {
        self.0.files.inodes_max()
    }

    /// This client's metrics in the Prometheus text format. `inodes` is the number of inodes that
    /// the front end caches.
    pub fn metrics(&self, inodes: usize) -> String {
        self.0.files.metrics(inodes)
    }

    /// Adds this client's metrics to a page, without the series of the object store.
    pub fn add_metrics(&self, page: &mut pando_metrics::Page, inodes: usize) {
        self.0.files.add_metrics(page, inodes);
    }

    /// Commits everything and ends the session. Returns the first failure.
    pub fn close(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move {
            let files = self.0.files.shutdown().await;
            let names = self.0.namespace.flush().await;
            self.0.meta.close().await;
            files.and(names)
        })
    }

    /// The attributes of a name's inode. ENOENT.
    pub async fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        if name.as_bytes() == past::SNAPSHOTS {
            self.0.namespace.sync(parent).await?;
            return self.0.meta.snapshots_of(parent).await;
        }
        let attr = self.0.namespace.lookup(parent, name).await?;
        self.0.names.saw(parent, name, &attr);
        Ok(self.shown(attr))
    }

    /// The attributes of an inode. ENOENT.
    pub async fn getattr(&self, inode: InodeId) -> Result<Attr, FsError> {
        Ok(self.shown(self.0.namespace.getattr(inode).await?))
    }

    /// Whether an inode has uncommitted changes, so that the next commit may change its times.
    pub fn is_ahead(&self, inode: InodeId) -> bool {
        self.0.files.is_ahead(inode)
    }

    /// Changes attributes and, if given, the size in bytes. If the size is set through a write
    /// `handle`, or the file has uncommitted bytes, the change is visible at once and becomes part
    /// of the next commit.
    pub async fn setattr(
        &self,
        inode: InodeId,
        change: AttrChange,
        size: Option<u64>,
        handle: Option<HandleId>,
    ) -> Result<Attr, FsError> {
        if let Some(attr) = self.0.files.set_pending(inode, &change, size, handle).await? {
            return Ok(attr);
        }
        let attr = self.0.namespace.setattr(inode, change, size).await?;
        Ok(self.shown(attr))
    }

    /// Creates a file, directory, symbolic link or special file, without opening it.
    pub async fn create(&self, create: Create) -> Result<Attr, FsError> {
        let (parent, name) = (create.parent, create.name.clone());
        if let Some(directory) = past::of_snapshots(parent) {
            return self.create_snapshot(directory, create).await;
        }
        if name.as_bytes() == past::SNAPSHOTS {
            return Err(FsError::user(Errno::EEXIST));
        }
        let attr = self.0.namespace.create(create).await?;
        self.0.names.saw(parent, &name, &attr);
        Ok(attr)
    }

    /// For the inode of `.snap/NAME`, when the snapshot was created. ENODATA for any other inode.
    pub async fn snapshot_created(&self, inode: InodeId) -> Result<Timestamp, FsError> {
        self.0.meta.snapshot_created(inode).await
    }

    /// Distinguishes an inode from one that had the same number in an earlier mount. NFS file
    /// handles contain both values.
    pub fn generation(&self, inode: InodeId) -> u64 {
        self.0.meta.generation(inode)
    }

    /// Records that a front end starts or stops referencing an inode. Required for inodes in
    /// snapshots, whose numbers are limited and reused.
    pub fn hold(&self, inode: InodeId, is_known: bool) {
        self.0.meta.hold(inode, is_known);
    }

    /// Whether an inode is a `.snap` directory.
    pub fn are_snapshots(&self, directory: InodeId) -> bool {
        past::of_snapshots(directory).is_some()
    }

    /// Whether an inode is in a snapshot and so never changes.
    pub fn is_frozen(&self, inode: InodeId) -> bool {
        past::is_past(inode) && !self.are_snapshots(inode)
    }

    /// Creates a regular file and opens it. EEXIST.
    pub async fn create_open(&self, create: Create, mode: OpenMode) -> Result<Opened, FsError> {
        if !matches!(create.node, NewNode::File) {
            return Err(FsError::user(Errno::EINVAL));
        }
        let attr = self.create(create).await?;
        self.0.files.open_new(attr, mode).await
    }

    /// Removes the name of a non-directory and returns its inode. An inode that this client has
    /// open lives until its last close.
    pub async fn unlink(&self, parent: InodeId, name: &FileName) -> Result<InodeId, FsError> {
        let unlink_guard = self.0.files.block_opens(self.0.names.hint(parent, name));
        self.0.names.forget(parent, name);
        let unlinked = self.0.namespace.unlink(parent, name, unlink_guard.inode()).await?;
        drop(unlink_guard);
        self.0.files.lost_name(unlinked.inode, unlinked.held);
        Ok(unlinked.inode)
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        if let Some(directory) = past::of_snapshots(parent) {
            return self.0.meta.change_snapshots(Command::DeleteSnapshot { directory, name: name.clone() }).await;
        }
        if name.as_bytes() == past::SNAPSHOTS {
            return Err(FsError::user(Errno::EBUSY));
        }
        self.0.names.forget(parent, name);
        self.0.namespace.rmdir(parent, name).await
    }

    /// The snapshot includes all names and closed files of this client. It may miss the last few
    /// milliseconds of other clients' delegated changes.
    async fn create_snapshot(&self, directory: InodeId, create: Create) -> Result<Attr, FsError> {
        if create.node.kind() != FileKind::Directory {
            return Err(FsError::user(Errno::EPERM));
        }
        self.0.files.commit_closed().await?;
        self.0.namespace.flush().await?;
        let name = create.name.clone();
        self.0.meta.create_snapshot(directory, name.clone(), create.uid).await?;
        let made = self.0.meta.lookup(create.parent, &name).await;
        if made.as_ref().is_err_and(|error| error.errno == Errno::ENOENT) {
            // The directory was removed concurrently, so the snapshot would be unreachable.
            self.0.meta.change_snapshots(Command::DeleteSnapshot { directory, name }).await?;
        }
        made
    }

    /// Moves a name atomically, after committing the bytes of the moved files.
    pub async fn rename(
        &self,
        parent: InodeId,
        name: &FileName,
        new_parent: InodeId,
        new_name: &FileName,
        mode: RenameMode,
    ) -> Result<Renamed, FsError> {
        if [name, new_name].iter().any(|name| name.as_bytes() == past::SNAPSHOTS) {
            return Err(FsError::user(Errno::EBUSY));
        }
        self.settle_name(parent, name).await?;
        if mode == RenameMode::Exchange {
            self.settle_name(new_parent, new_name).await?;
        }
        self.0.names.forget(new_parent, new_name);
        let (old, new) = (name.clone(), new_name.clone());
        let rename = Rename { parent, name: old, new_parent, new_name: new, mode, unheld: None };
        let renamed = self.0.namespace.rename(rename).await.inspect_err(|_| self.0.names.forget(parent, name))?;
        match mode {
            RenameMode::Exchange => self.0.names.forget(parent, name),
            _ => self.0.names.moved((parent, name), (new_parent, new_name)),
        }
        if let Some(replaced) = renamed.replaced.filter(|_| mode == RenameMode::Replace) {
            self.0.files.replaced(replaced, renamed.held);
        }
        Ok(renamed)
    }

    /// Creates a hard link, after committing the file's bytes.
    pub async fn link(&self, inode: InodeId, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        if name.as_bytes() == past::SNAPSHOTS {
            return Err(FsError::user(Errno::EEXIST));
        }
        self.0.files.commit_inode(inode).await?;
        let attr = self.0.namespace.link(inode, parent, name).await?;
        self.0.names.saw(parent, name, &attr);
        Ok(self.shown(attr))
    }

    /// Up to `limit` entries of a directory in name order, starting after the name `after`, without
    /// `.` and `..`. With `plus`, the entries include attributes.
    pub async fn readdir(
        &self,
        inode: InodeId,
        after: Option<FileName>,
        plus: bool,
        limit: u32,
    ) -> Result<DirectoryPage, FsError> {
        let mut page = self.0.namespace.readdir(inode, after, plus, limit).await?;
        for entry in &mut page.entries {
            if let Some(attr) = entry.attr.take() {
                self.0.names.saw(inode, &entry.name, &attr);
                entry.attr = Some(self.shown(attr));
            }
        }
        Ok(page)
    }

    /// A symbolic link's target.
    pub async fn readlink(&self, inode: InodeId) -> Result<Vec<u8>, FsError> {
        self.0.namespace.readlink(inode).await
    }

    /// The parent of a directory.
    pub async fn parent(&self, inode: InodeId) -> Result<Attr, FsError> {
        self.0.namespace.parent(inode).await
    }

    /// An extended attribute. ENODATA.
    pub async fn getxattr(&self, inode: InodeId, name: &XattrName) -> Result<Vec<u8>, FsError> {
        self.0.namespace.getxattr(inode, name).await
    }

    /// Counts a file's committed bytes that are not in the store. Queries the store once per
    /// segment.
    pub async fn unstored(&self, inode: InodeId) -> Result<Unstored, FsError> {
        self.0.files.unstored(inode).await
    }

    /// The local staging folder, if staging is on.
    pub fn staging_folder(&self) -> Option<&Path> {
        self.0.files.staging_folder()
    }

    /// Names of the extended attributes.
    pub async fn listxattr(&self, inode: InodeId) -> Result<Vec<XattrName>, FsError> {
        self.0.namespace.listxattr(inode).await
    }

    /// Sets an extended attribute. EEXIST, ENODATA by `mode`.
    pub async fn setxattr(
        &self,
        inode: InodeId,
        name: &XattrName,
        value: Vec<u8>,
        mode: XattrMode,
    ) -> Result<(), FsError> {
        self.settle_for_xattr(inode, name).await?;
        self.0.namespace.setxattr(inode, name, value, mode).await
    }

    /// Removes an extended attribute.
    pub async fn removexattr(&self, inode: InodeId, name: &XattrName) -> Result<(), FsError> {
        self.settle_for_xattr(inode, name).await?;
        self.0.namespace.removexattr(inode, name).await
    }

    /// The fsync of a directory: delivers the names and attributes set in it, and commits all
    /// closed files.
    pub async fn sync_directory(&self, inode: InodeId) -> Result<(), FsError> {
        let _hurry = self.0.namespace.hurry(inode);
        self.0.files.commit_closed().await?;
        self.0.namespace.sync(inode).await
    }

    /// The capacity and usage of the file system.
    pub async fn statfs(&self) -> Result<Space, FsError> {
        let totals = self.totals().await?;
        let store = self.0.store.clone();
        let space = tokio::task::spawn_blocking(move || store.space()).await.ok().flatten();
        let unlimited = (UNLIMITED_BYTES, UNLIMITED_BYTES.saturating_sub(totals.bytes));
        // Only file content counts as used, not the disk space of other programs or reserves.
        let own = |(disk, free): (u64, u64)| (totals.bytes.saturating_add(free).max(SIZE_BYTES_MIN).min(disk), free);
        let (total_bytes, free_bytes) = space.map_or(unlimited, own);
        Ok(Space { total_bytes, free_bytes, inodes: totals.inodes })
    }

    async fn totals(&self) -> Result<Totals, FsError> {
        let last = || self.0.totals.lock().unwrap_or_else(PoisonError::into_inner);
        let mut asked = std::pin::pin!(self.0.meta.totals());
        let totals = match tokio::time::timeout(TOTALS_TIME_MAX, &mut asked).await {
            Ok(totals) => totals?,
            Err(_) => {
                let known = *last();
                if let Some(known) = known { known } else { asked.await? }
            }
        };
        *last() = Some(totals);
        Ok(totals)
    }

    /// Applies this client's uncommitted and undelivered changes to attributes from a server.
    fn shown(&self, attr: Attr) -> Attr {
        // Check open files first: a closed file leaves that table only after its commit has updated
        // the delegation.
        self.0.files.overlay(&attr).unwrap_or_else(|| self.0.namespace.known(attr))
    }

    /// Commits pending changes that would otherwise undo an extended attribute: a pending mode
    /// would change an ACL, and pending content would clear file capabilities.
    async fn settle_for_xattr(&self, inode: InodeId, name: &XattrName) -> Result<(), FsError> {
        match name.as_bytes() {
            CAPABILITY => self.0.files.commit_inode(inode).await,
            name if name.starts_with(ACL_PREFIX) => self.0.files.commit_attributes(inode).await,
            _ => Ok(()),
        }
    }

    /// Commits the file with this name or, for a directory, every file that may be below it.
    async fn settle_name(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        if !self.0.files.any_uncommitted() {
            return Ok(());
        }
        let attr = self.0.namespace.lookup(parent, name).await?;
        match attr.kind {
            FileKind::Directory => self.0.files.commit_all(self.0.names.may_be_below(attr.inode)).await,
            _ => self.0.files.commit_inode(attr.inode).await,
        }
    }
}

fn open_cache(config: &LocalCache, cluster: &str) -> Result<Arc<DiskCache>, FsError> {
    DiskCache::open(config, cluster).map_err(|error| {
        let folder = config.folder.display();
        FsError::unavailable(format!("the local cache {folder} cannot be used: {error}"))
    })
}

fn buffers(config: &ClientConfig) -> Buffers {
    let by_host = || pressure::buffer_bytes(&HostSampler::limits(), BUFFER_BYTES_MIN);
    let bytes = config.memory_max.unwrap_or_else(by_host).max(BUFFER_BYTES_MIN);
    let sample_log = config.memory_log.as_ref().and_then(|path| {
        let failed = |error: &std::io::Error| tracing::warn!(path = %path.display(), %error, "memory is not recorded");
        SampleLog::create(path).inspect_err(failed).ok()
    });
    Buffers { bytes, sample_log, ..Buffers::default() }
}

#[cfg(test)]
#[path = "client/client_test.rs"]
mod tests;
