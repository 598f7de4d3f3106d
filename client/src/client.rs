//! The file system as front ends see it: metadata calls and open files as one, with the barriers between them.
//!
//! Not here: calls on open files (`client/handles.rs`), how bytes are buffered and stored (`file/`), how a metadata call reaches its server (`meta.rs`).
//! Invariants: a rename or link is asked for only after the bytes of its source are committed; an inode that is open here
//! is never given up by unlink or rename; attributes shown include what is written here and not yet committed.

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
    /// Most bytes of file data held in buffers, fewer while the host's memory is short; less than [`BUFFER_BYTES_MIN`] is taken as that.
    /// None: by the memory of the host and of this process's control group.
    pub memory_max: Option<u64>,
    /// Keeps copies of the files that are read on a local disk.
    pub local_cache: Option<LocalCache>,
    /// Keeps segments on a local disk until the store has them, where memory is short or [`OpenMode::staged`] asks for it.
    pub staging: Option<Staging>,
    /// Records twice a second what is seen of the host's memory, and what follows from it.
    pub memory_log: Option<PathBuf>,
    /// How metadata calls are retried.
    pub retry: RetryPolicy,
    /// A metadata server in this process, which needs no connection.
    pub local: Option<Local>,
    /// Certificates, where the servers ask for them.
    pub tls: Option<Tls>,
    /// Keeps the number of this client's session. If an earlier process died that had this file, its session is ended first; no other
    /// process may have it now.
    pub session_file: Option<PathBuf>,
    /// Every name is with the servers before the call that makes it returns; else, in directories that were made here, a moment later.
    pub sync_names: bool,
    /// `close` of a small file does not wait until its bytes are committed, where its name need not be with the servers either.
    pub async_close: bool,
}

/// Room in the file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Bytes of files and free bytes together; of an object store without limits: a very large number.
    pub total_bytes: u64,
    /// Bytes that can be written.
    pub free_bytes: u64,
    /// Inodes in use.
    pub inodes: u64,
}

/// What a client has in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Bytes of file data in buffers.
    pub buffer_bytes: u64,
    /// The most there ever were.
    pub buffer_bytes_peak: u64,
    /// Inodes that are open.
    pub open_files: usize,
}

/// What is reported as the size of a store that has no limit: 1 EiB.
const UNLIMITED_BYTES: u64 = 1 << 60;
/// The least size that is reported: `df` hides a file system without blocks.
const SIZE_BYTES_MIN: u64 = 1 << 20;
/// How long the servers are asked for the room that is taken, before it is what it was: programs that ask all file systems do not wait for one
/// that is away.
const TOTALS_TIME_MAX: Duration = Duration::from_secs(3);
/// Extended attributes that are ACLs.
const ACL_PREFIX: &[u8] = b"system.posix_acl_";
/// File capabilities.
const CAPABILITY: &[u8] = b"security.capability";

/// A mounted file system without a mount point. Clones share it.
#[derive(Clone)]
pub struct Client(Arc<Inner>);

struct Inner {
    meta: Meta,
    namespace: Namespace,
    store: Store,
    files: Arc<Files>,
    names: Arc<Names>,
    locks: Arc<Locks>,
    /// As they were last told.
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

    /// A client over parts that exist already; how they are reached is not taken from the settings.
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

    /// How much the host's memory is pressed, now and from now on.
    pub fn pressure(&self) -> watch::Receiver<Level> {
        self.0.files.pressure.subscribe()
    }

    /// The metadata connection, for administration.
    pub fn meta(&self) -> &Meta {
        &self.0.meta
    }

    /// From now on what this keeper is told may be kept as long as nobody else changes it.
    pub async fn keep(&self, keeper: Arc<dyn Keeper>) -> Result<(), FsError> {
        self.0.meta.keep(keeper).await
    }

    /// To be taken before a question is asked whose answer shall be kept.
    pub fn moment(&self) -> Moment {
        self.0.meta.leases().now()
    }

    /// Later than every question so far.
    pub fn next_moment(&self) -> Moment {
        self.0.meta.leases().advance()
    }

    /// Under which directory's lease may be kept what a name was told to mean by a question since then; [`Keeper::drop_kept`] names it.
    pub fn covers_name(&self, parent: InodeId, name: &FileName, since: Moment) -> Option<InodeId> {
        self.0.namespace.covers_name(parent, name, since)
    }

    /// The same of attributes: a directory's own, or those of a file that has its only name there.
    pub fn covers(&self, directory: InodeId, since: Moment) -> Option<InodeId> {
        self.0.namespace.covers(directory, since)
    }

    /// Whether a directory's attributes have to be gathered from several shards.
    pub fn is_fragmented(&self, directory: InodeId) -> bool {
        self.0.meta.is_fragmented(directory)
    }

    /// Whether one shard has both inodes, as far as it is known.
    pub fn are_together(&self, one: InodeId, other: InodeId) -> bool {
        self.0.meta.shard(one) == self.0.meta.shard(other)
    }

    /// Locks of programs on files.
    pub fn locks(&self) -> &Arc<Locks> {
        &self.0.locks
    }

    /// What is in use now.
    pub fn usage(&self) -> Usage {
        self.0.files.usage()
    }

    /// How many inodes a front end may remember now: one for each KiB that buffers may take.
    pub fn inodes_max(&self) -> usize {
        self.0.files.inodes_max()
    }

    /// What this client does, in the text format that Prometheus reads. `inodes`: those that its front end remembers.
    pub fn metrics(&self, inodes: usize) -> String {
        self.0.files.metrics(inodes)
    }

    /// Adds the same to a scrape, without the series of the object store.
    pub fn add_metrics(&self, page: &mut pando_metrics::Page, inodes: usize) {
        self.0.files.add_metrics(page, inodes);
    }

    /// Commits everything and ends the sessions. Tells the first failure.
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

    /// Attributes.
    pub async fn getattr(&self, inode: InodeId) -> Result<Attr, FsError> {
        Ok(self.shown(self.0.namespace.getattr(inode).await?))
    }

    /// Whether the attributes shown of an inode are ahead of the committed ones: the next commit may move its times.
    pub fn is_ahead(&self, inode: InodeId) -> bool {
        self.0.files.is_ahead(inode)
    }

    /// Changes attributes and, if given, the size in bytes. With a write `handle`, or while the file has uncommitted
    /// bytes here, the change is shown at once and committed together with them.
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

    /// Makes a directory, symbolic link, device and so on, or a file that is not opened.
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

    /// When the snapshot was made that shows this directory. ENODATA for anything else.
    pub async fn snapshot_created(&self, inode: InodeId) -> Result<Timestamp, FsError> {
        self.0.meta.snapshot_created(inode).await
    }

    /// What tells an inode from another that had its number in an earlier mount: NFS clients remember both.
    pub fn generation(&self, inode: InodeId) -> u64 {
        self.0.meta.generation(inode)
    }

    /// A front end knows an inode from now on, or not any more. To be told of those in snapshots: there are numbers for so many only.
    pub fn hold(&self, inode: InodeId, is_known: bool) {
        self.0.meta.hold(inode, is_known);
    }

    /// Whether this is a directory of snapshots.
    pub fn are_snapshots(&self, directory: InodeId) -> bool {
        past::of_snapshots(directory).is_some()
    }

    /// Whether it is in a snapshot: it never changes.
    pub fn is_frozen(&self, inode: InodeId) -> bool {
        past::is_past(inode) && !self.are_snapshots(inode)
    }

    /// Makes a regular file and opens it. EEXIST.
    pub async fn create_open(&self, create: Create, mode: OpenMode) -> Result<Opened, FsError> {
        if !matches!(create.node, NewNode::File) {
            return Err(FsError::user(Errno::EINVAL));
        }
        let attr = self.create(create).await?;
        self.0.files.open_new(attr, mode).await
    }

    /// Removes a name that is not a directory's, and tells whose it was. An inode that is open here lives until its last close.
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

    /// What this client has done is in it; what others have not told the servers yet is some milliseconds old.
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
            // Somebody has removed the directory at the same moment, and nobody could reach its snapshot.
            self.0.meta.change_snapshots(Command::DeleteSnapshot { directory, name }).await?;
        }
        made
    }

    /// Moves a name, atomically, after the bytes of what is moved have been committed.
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

    /// Makes a further name of an inode, after its bytes have been committed.
    pub async fn link(&self, inode: InodeId, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        if name.as_bytes() == past::SNAPSHOTS {
            return Err(FsError::user(Errno::EEXIST));
        }
        self.0.files.commit_inode(inode).await?;
        let attr = self.0.namespace.link(inode, parent, name).await?;
        self.0.names.saw(parent, name, &attr);
        Ok(self.shown(attr))
    }

    /// A page of a directory in name order after a name; `.` and `..` are not in it.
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

    /// What of a regular file's committed bytes the store does not have. Asks it for each of their segments.
    pub async fn unstored(&self, inode: InodeId) -> Result<Unstored, FsError> {
        self.0.files.unstored(inode).await
    }

    /// Where segments are staged on a disk of this machine, if they are.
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

    /// What fsync of a directory does: every name and attribute that was set in it is with the servers, and every file that was
    /// closed in it is committed.
    pub async fn sync_directory(&self, inode: InodeId) -> Result<(), FsError> {
        let _hurry = self.0.namespace.hurry(inode);
        self.0.files.commit_closed().await?;
        self.0.namespace.sync(inode).await
    }

    /// Room in the file system.
    pub async fn statfs(&self) -> Result<Space, FsError> {
        let totals = self.totals().await?;
        let store = self.0.store.clone();
        let space = tokio::task::spawn_blocking(move || store.space()).await.ok().flatten();
        let unlimited = (UNLIMITED_BYTES, UNLIMITED_BYTES.saturating_sub(totals.bytes));
        // Used is what the files hold, not what other programs and reserves take of the disk.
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

    /// Attributes as they are seen here.
    fn shown(&self, attr: Attr) -> Attr {
        // In this order: a file that was closed is committed, then its attributes are known, then it is not open any more.
        self.0.files.overlay(&attr).unwrap_or_else(|| self.0.namespace.known(attr))
    }

    /// An ACL changes the mode, so a mode that was set before it is committed before it. Capabilities vouch for the
    /// content and are dropped when it changes, so content that was written before them is committed before them.
    async fn settle_for_xattr(&self, inode: InodeId, name: &XattrName) -> Result<(), FsError> {
        match name.as_bytes() {
            CAPABILITY => self.0.files.commit_inode(inode).await,
            name if name.starts_with(ACL_PREFIX) => self.0.files.commit_attributes(inode).await,
            _ => Ok(()),
        }
    }

    /// Commits what a name leads to: the file, or for a directory every file that may lie below it.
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
