//! The file system by inode, as front ends use it. It orders calls on names against the commits of
//! open files.
//!
//! Not here: buffering and storing bytes (`file/`), delegations (`namespace/`).
//!
//! Invariants: a rename or link is sent only after the bytes of its source are committed, and never
//! if some are lost. Unlink and rename never free an inode that this client has open. Returned
//! attributes include this client's uncommitted writes.

mod batches;
mod cache_group;
mod config;
mod handles;
mod lock_holders;
mod outages;
mod project_list;
mod projects;
mod publishing;
mod read_advice;
mod remove_tree;
mod sharing;
mod snapshots;
mod summary;
mod take_over;
mod uploads;
mod uses;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pando_metaclient::mount_state::MountState;
use pando_metaclient::report::{FullReport, ReportError};
use pando_metaclient::{Meta, Moment, Pool, RecallRegistration, Renamed};
use pando_segments::Store;
use pando_types::caller::User;
use pando_types::command::{AttrChange, Create, NewNode, Rename, RenameMode, XattrMode};
use pando_types::damage::is_withdrawn_name;
use pando_types::project::TenantName;
use pando_types::request::{ChangeHints, DirectoryPage, ReadDir, Totals};
use pando_types::uses::NamedJob;
use pando_types::{Attr, Errno, FileName, FsError, InodeId, XattrName};
use parking_lot::Mutex;
use tokio::sync::watch;

pub use self::take_over::WriteAccess;
use crate::cache::recent::Recent;
pub use crate::file::Usage;
use crate::file::handle::{HandleId, OpenMode, Opened};
use crate::file::losses::LossEvent;
use crate::file::{Buffers, Files, Metadata};
use crate::file_locks::Locks;
use crate::job_names::ThreadJobs;
use crate::memory::pressure::Level;
use crate::namespace::Namespace;
use crate::protection::ProtectionStep;
use crate::recalls::{ClientRecalls, Keeper};
use crate::segments::staging::StagingDisk;
pub use config::{CacheNeed, ClientConfig};
use config::{buffers, open_cache};
pub use projects::DirectorySpace;
use publishing::explain_damage;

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
pub struct Client {
    /// Carries the user that this handle acts for.
    namespace: Namespace,
    /// The job that its opens count for.
    job: Option<Arc<NamedJob>>,
    shared: Arc<SharedClient>,
}

struct SharedClient {
    store: Store,
    files: Arc<Files>,
    recalls: Arc<ClientRecalls>,
    /// Recalls are handled until the last clone of the client is dropped.
    _registration: RecallRegistration,
    locks: Arc<Locks>,
    /// The totals that the servers last reported.
    totals: Mutex<Option<Totals>>,
    project_spaces: Recent<InodeId, projects::ProjectSpace>,
    thread_jobs: ThreadJobs,
}

/// Calls fail with the errno that the system call should report.
impl Client {
    /// Connects to a cluster and to its object store. `meta_addr` is as for [`Meta::connect`].
    pub fn connect(meta_addr: &str, config: ClientConfig) -> BoxFuture<'_, Result<Client, FsError>> {
        Client::connect_as(meta_addr, config, None)
    }

    /// Like [`Client::connect`], confined to a tenant's tree. A tenant's certificate has the same
    /// effect, and wins. [`Meta::root`] is the top of the tree.
    pub fn connect_as(
        meta_addr: &str,
        config: ClientConfig,
        tenant: Option<TenantName>,
    ) -> BoxFuture<'_, Result<Client, FsError>> {
        Client::connect_with_state(meta_addr, config, tenant, MountState::default(), CacheNeed::Required, None)
    }

    /// Like [`Client::connect_as`], for a mount that outlives its process. If `state` is inherited,
    /// [`Client::take_over`] must follow.
    #[doc(hidden)]
    pub fn connect_with_state(
        meta_addr: &str,
        config: ClientConfig,
        tenant: Option<TenantName>,
        state: MountState,
        cache_need: CacheNeed,
        outage_timeout: Option<Duration>,
    ) -> BoxFuture<'_, Result<Client, FsError>> {
        Box::pin(async move {
            let pool = config.local.clone().map_or_else(Pool::new, Pool::with_local).with_tls(config.tls.clone());
            let meta =
                Meta::connect_with_state(pool.with_tenant(tenant), meta_addr, config.retry, state, outage_timeout)
                    .await?;
            // A user who may not use the cluster is refused before any local folder is touched.
            meta.getattr(meta.root()).await?;
            if let Some(file) = &config.session_file {
                meta.use_session_file(file).await;
            }
            let info = meta.mount_info().await?;
            let mut buffers = buffers(&config);
            if let Some(local) = &config.local_cache {
                buffers.local = open_cache(local, &info, cache_need)?;
            }
            if let Some(staging) = &config.staging {
                buffers.staging = config::open_staging(staging, &info, meta.mount_state()).await?;
            }
            let store = config::open_store(&meta, &info).await?;
            Ok(Client::build(meta, store, &config, buffers))
        })
    }

    /// Builds a client on an existing connection and store. Ignores the settings for connecting,
    /// the session file, the local cache and staging. A connection serves one client at a time.
    pub fn new(meta: Meta, store: Store, config: &ClientConfig) -> Client {
        Client::build(meta, store, config, buffers(config))
    }

    /// Like [`Client::new`], for the simulation: with staging, and blind to the host's memory.
    #[doc(hidden)]
    pub fn simulated(meta: Meta, store: Store, config: &ClientConfig) -> BoxFuture<'_, Result<Client, FsError>> {
        Box::pin(async move {
            let mut buffers = Buffers { ignores_host: true, ..buffers(config) };
            if let Some(staging) = &config.staging {
                buffers.staging = Some(StagingDisk::open(staging, "simulated", meta.mount_state()).await?);
            }
            Ok(Client::build(meta, store, config, buffers))
        })
    }

    fn build(meta: Meta, store: Store, config: &ClientConfig, buffers: Buffers) -> Client {
        let namespace = Namespace::new(meta.clone(), config.sync_names);
        let buffers = Buffers { state: meta.mount_state().clone(), ..buffers };
        let files = Files::start(Arc::new(namespace.clone()), store.clone(), buffers, config.async_close);
        let locks = Locks::new(meta.clone(), namespace.clone(), files.clone());
        let recalls = ClientRecalls::new(namespace.clone(), files.clone(), locks.clone());
        let _registration = meta.handle_recalls(recalls.clone());
        let (totals, project_spaces) = (Mutex::default(), Recent::new(projects::DIRECTORIES_MAX));
        let thread_jobs = ThreadJobs::default();
        let shared = SharedClient { store, files, recalls, _registration, locks, totals, project_spaces, thread_jobs };
        Client { namespace, job: None, shared: Arc::new(shared) }
    }

    /// Begins each call that memory may answer. Requests and handles check this themselves.
    fn check_no_panic(&self) -> Result<(), FsError> {
        pando_metaclient::check_no_panic(self.meta().supervisor())
    }

    fn with_namespace(&self, namespace: Namespace) -> Client {
        Client { namespace, job: self.job.clone(), shared: self.shared.clone() }
    }

    /// The same client, acting for `user`. Does not allocate, and checks no permissions.
    ///
    /// Its requests about names and attributes, and those that open a file, carry the user. Work
    /// that all users share carries none: commits, deliveries of delegated changes, later pages of
    /// an open file's content map, and file locks.
    pub fn as_user(&self, user: User) -> Client {
        self.with_namespace(self.namespace.as_user(user))
    }

    /// EACCES unless the user has all `wanted` bits, by the inode's mode and ACL.
    pub async fn check_access(&self, user: &User, attr: &Attr, wanted: u32) -> Result<(), FsError> {
        crate::access::check(user, attr, wanted, |name| async move { self.getxattr(attr.inode, &name).await }).await
    }

    /// From here on `unlink`, `rmdir` and renames of empty files in delegated directories return
    /// before they are durable, as creates do.
    pub fn enable_async_names(&self) {
        self.namespace.enable_async_names();
    }

    /// Owns the background workers of a front end, which end with this client.
    #[doc(hidden)]
    pub fn workers(&self) -> &pando_tasks::WorkerGroup {
        &self.shared.files.workers
    }

    /// Subscribes to the host's memory pressure level.
    pub fn pressure(&self) -> watch::Receiver<Level> {
        self.shared.files.pressure.subscribe()
    }

    /// Names the file system, and tells it from every other.
    pub async fn cluster_id(&self) -> Result<String, FsError> {
        Ok(self.meta().mount_info().await?.cluster.to_string())
    }

    /// The top directory of the file system, or of this client's tenant.
    pub fn root(&self) -> InodeId {
        self.meta().root()
    }

    /// A sentence if a call has lately had to wait for a shard without a majority.
    pub fn met_outage(&self) -> Option<String> {
        self.meta().met_outage()
    }

    /// The addresses of all nodes, as [`Client::connect`] takes them.
    pub fn addresses(&self) -> String {
        self.meta().addresses()
    }

    /// See [`Meta::is_shut_out`].
    #[doc(hidden)]
    pub fn is_shut_out(&self) -> bool {
        self.meta().is_shut_out()
    }

    /// See [`Meta::full_report`].
    #[doc(hidden)]
    pub async fn full_report(&self) -> Result<FullReport, ReportError> {
        self.meta().full_report().await
    }

    /// Opens the session before the first change needs it.
    pub async fn open_session(&self) -> Result<(), FsError> {
        self.check_no_panic()?;
        self.meta().join(InodeId::ROOT).await
    }

    /// Succeeds if the leader of every shard answers.
    pub async fn check_ready(&self) -> Result<(), FsError> {
        self.meta().totals().await.map(drop)
    }

    /// The metadata connection, for administration.
    pub fn meta(&self) -> &Meta {
        self.namespace.meta()
    }

    /// Turns client leases on. `keeper` is notified when cached answers become invalid. Only the
    /// first keeper is used.
    pub async fn keep(&self, keeper: Arc<dyn Keeper>) -> Result<(), FsError> {
        self.shared.recalls.set_keeper(keeper);
        self.meta().enable_leases().await
    }

    /// The current moment. Read it before a call whose result is to be cached.
    pub fn moment(&self) -> Moment {
        self.meta().leases().now()
    }

    /// Returns a moment later than the start of every call so far.
    pub fn next_moment(&self) -> Moment {
        self.meta().leases().advance()
    }

    /// The directory whose lease allows caching this lookup, if it was sent after `since`.
    /// [`Keeper::drop_kept`] receives that directory when the lease ends.
    pub fn covers_name(&self, parent: InodeId, name: &FileName, since: Moment) -> Option<InodeId> {
        self.namespace.covers_name(parent, name, since)
    }

    /// Like [`Client::covers_name`], for the attributes of a directory or of a file whose only name
    /// is in it.
    pub fn covers(&self, directory: InodeId, since: Moment) -> Option<InodeId> {
        self.namespace.covers(directory, since)
    }

    /// Whether a directory's attributes have to be gathered from several shards.
    pub fn is_fragmented(&self, directory: InodeId) -> bool {
        self.meta().is_fragmented(directory)
    }

    /// Whether one shard holds both inodes, according to the cached shard map.
    pub fn are_together(&self, one: InodeId, other: InodeId) -> bool {
        self.meta().shard(one) == self.meta().shard(other)
    }

    /// The file locks (flock, fcntl) of this client's programs.
    pub fn locks(&self) -> &Arc<Locks> {
        &self.shared.locks
    }

    /// The resources in use.
    pub fn usage(&self) -> Usage {
        self.shared.files.usage()
    }

    /// How many inodes a front end may cache: one for each KiB of the current buffer limit.
    pub fn inodes_max(&self) -> usize {
        self.shared.files.inodes_max()
    }

    /// This client's metrics in the Prometheus text format. `inodes` is the number of inodes that
    /// the front end caches.
    pub fn metrics(&self, inodes: usize) -> String {
        self.shared.files.metrics(inodes)
    }

    /// Adds this client's metrics to a page, without the series of the object store.
    pub fn add_metrics(&self, page: &mut pando_metrics::Page, inodes: usize) {
        self.shared.files.add_metrics(page, inodes);
        page.client_certificate(self.meta().pool().tls().and_then(pando_rpc::Tls::valid_until));
    }

    /// Commits everything and ends the session. Returns the first failure. Later changes fail.
    pub fn close(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move {
            self.check_no_panic()?;
            self.waits().stop();
            let files = self.shared.files.shutdown().await;
            let names = self.namespace.flush().await;
            self.namespace.report_last_uses().await;
            self.shared.files.leave_group(self.meta()).await;
            self.meta().shut_down().await;
            files.and(names)
        })
    }

    /// The attributes of a name's inode. ENOENT.
    pub async fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        self.check_no_panic()?;
        if snapshots::is_reserved(name) {
            return Box::pin(self.lookup_reserved(parent)).await;
        }
        let since = self.moment();
        let attr = self.namespace.lookup(parent, name).await?;
        let attr = self.exact(attr, since).await?;
        self.namespace.hints().record(parent, name, &attr);
        self.shared.files.losses.note_found(&attr, parent);
        self.note_real_name(parent, attr.inode);
        Ok(self.with_local_changes(attr))
    }

    /// The attributes of an inode. ENOENT.
    pub async fn getattr(&self, inode: InodeId) -> Result<Attr, FsError> {
        self.check_no_panic()?;
        let since = self.moment();
        // Many programs call `fstat` after `open`, when a write has voided the kernel's answer.
        let kept = if self.shared.files.has_writer(inode) { self.namespace.kept_attr(inode) } else { None };
        let attr = match kept {
            Some(attr) => attr,
            None => self.namespace.getattr(inode).await?,
        };
        Ok(self.with_local_changes(self.exact(attr, since).await?))
    }

    /// Whether an inode has uncommitted changes, so that the next commit may change its times.
    pub fn is_ahead(&self, inode: InodeId) -> bool {
        self.shared.files.is_ahead(inode)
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
        self.begin_change().await?;
        // A truncation has a lease, and a change that only drops privileges cannot be undone.
        let follows_writes = size.is_none() && !change.kill_privileges;
        if follows_writes {
            self.shared.files.commit_shared(inode).await?;
        }
        if let Some(attr) = self.shared.files.set_pending(inode, &change, size, handle, self.precondition()).await? {
            return Ok(attr);
        }
        if size.is_some() {
            self.shared.files.report_loss(inode).await?;
        }
        let since = self.moment();
        let mut attr = Box::pin(self.namespace.setattr(inode, change, size)).await?;
        if let Some(size) = size {
            self.shared.files.losses.apply(inode, LossEvent::Replaced(size..u64::MAX));
        } else if follows_writes && self.is_written_elsewhere(inode, since) {
            // The commit of an earlier write can undo the change. Asking first would cost each
            // file a request.
            let committed = Box::pin(self.shared.files.commit_others(inode)).await?;
            if committed.is_some_and(|committed| committed != attr) {
                attr = Box::pin(self.namespace.setattr(inode, change, None)).await?;
            }
        }
        Ok(self.with_local_changes(attr))
    }

    /// Creates a file, directory, symbolic link or special file, without opening it.
    pub async fn create(&self, create: Create) -> Result<Attr, FsError> {
        self.begin_change().await?;
        let (parent, name) = (create.parent, create.name.clone());
        if snapshots::is_virtual(parent, &name) {
            return Box::pin(self.create_virtual(create)).await;
        }
        let attr = self.with_room(|| self.namespace.create(create.clone())).await?;
        self.namespace.hints().record(parent, &name, &attr);
        Ok(attr)
    }

    /// Creates a regular file and opens it. EEXIST.
    pub async fn create_open(&self, create: Create, mode: OpenMode) -> Result<Opened, FsError> {
        if !matches!(create.node, NewNode::File) {
            return Err(FsError::user(Errno::EINVAL));
        }
        let parent = create.parent;
        let mark = self.shared.files.grant_mark();
        let hints = ChangeHints { opens_for_writing: mode.write && self.has_write_leases(), ..ChangeHints::default() };
        let attr = self.with_namespace(self.namespace.with_hints(hints)).create(create).await?;
        let opened = self.shared.files.open_new(attr, mode, mark).await?;
        self.note_open(&opened, OpenMode { read: false, ..mode }, Some(parent));
        Ok(opened)
    }

    /// Removes the name of a non-directory and returns its inode. An inode that this client has
    /// open lives until its last close.
    pub async fn unlink(&self, parent: InodeId, name: &FileName) -> Result<InodeId, FsError> {
        self.begin_change().await?;
        let hint = self.namespace.hints().take(parent, name);
        let unlink_guard = self.shared.files.block_opens(hint.map(|hint| hint.inode));
        let unheld = hint.filter(|_| unlink_guard.inode().is_some());
        let unlinked = self.namespace.unlink(parent, name, unheld).await?;
        drop(unlink_guard);
        self.shared.files.lost_name(unlinked.inode, unlinked.held);
        self.forget_loss_if_gone(unlinked.inode).await;
        Ok(unlinked.inode)
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        self.begin_change().await?;
        if snapshots::is_virtual(parent, name) {
            return self.rmdir_virtual(parent, name).await;
        }
        self.namespace.hints().forget(parent, name);
        self.namespace.rmdir(parent, name).await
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
        self.begin_change().await?;
        snapshots::check_rename(name, new_name)?;
        let withdraws = parent == new_parent && mode != RenameMode::Exchange && is_withdrawn_name(new_name);
        self.prepare_rename(parent, name, withdraws).await?;
        if mode == RenameMode::Exchange {
            self.prepare_rename(new_parent, new_name, false).await?;
        }
        self.namespace.hints().forget(new_parent, new_name);
        let (old, new) = (name.clone(), new_name.clone());
        let rename = Rename { parent, name: old, new_parent, new_name: new, mode, unheld: None };
        let renamed = self
            .with_room(|| self.namespace.rename(rename.clone()))
            .await
            .map_err(|error| explain_damage(error, || Path::new(&self.namespace.path(parent)).join(name.to_string())))
            .inspect_err(|_| self.namespace.hints().forget(parent, name))?;
        match mode {
            RenameMode::Exchange => self.namespace.hints().forget(parent, name),
            _ => self.namespace.hints().rename((parent, name), (new_parent, new_name)),
        }
        if let Some(replaced) = renamed.replaced.filter(|_| mode == RenameMode::Replace) {
            self.shared.files.replaced(replaced, renamed.held);
            self.forget_loss_if_gone(replaced).await;
        }
        self.shared.files.note_directory(renamed.inode, new_parent);
        if parent != new_parent {
            self.shared.files.lose_delegated_lease(renamed.inode);
        }
        // A job may write a file elsewhere, and move it into place.
        if parent != new_parent && self.namespace.hints().hint(new_parent, new_name).is_some() {
            self.note_write(new_parent);
        } else if parent != new_parent {
            self.invalidate_moved_tree(parent, new_parent);
            if mode == RenameMode::Exchange {
                self.invalidate_moved_tree(new_parent, parent);
            }
        }
        Ok(renamed)
    }

    /// Others reach a directory that has left a delegation without recalling that. So the front end
    /// must drop what it has cached under the delegation.
    fn invalidate_moved_tree(&self, from: InodeId, to: InodeId) {
        let delegations = self.namespace.delegations();
        let root_of = |directory| delegations.of(directory).map(|delegation| delegation.root);
        // A delegation may have evicted the directory, and still cover the front end's answers.
        let may_cover = |root: &InodeId| self.namespace.hints().may_be_below(*root, self.meta().root())(from);
        let mut roots = match root_of(from) {
            Some(root) => vec![root],
            None => delegations.tree_roots().into_iter().filter(may_cover).collect(),
        };
        roots.retain(|root| root_of(to) != Some(*root));
        self.shared.recalls.invalidate(&roots);
        if !roots.is_empty() {
            self.shared.files.lose_delegated_leases();
        }
    }

    /// Creates a hard link, after committing the file's bytes.
    pub async fn link(&self, inode: InodeId, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        self.begin_change().await?;
        snapshots::check_link(name)?;
        self.meta().recall_for_publishing(inode).await?;
        self.prepare_file(inode).await?;
        let linked = self.namespace.link(inode, parent, name).await;
        let attr = linked.map_err(|error| explain_damage(error, || self.namespace.path(inode).into()))?;
        self.namespace.hints().record(parent, name, &attr);
        self.shared.files.lose_delegated_lease(inode);
        Ok(self.with_local_changes(attr))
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
        self.check_no_panic()?;
        let mut page = self.namespace.list(inode, ReadDir { after, plus, limit }).await?;
        for entry in &mut page.entries {
            if let Some(attr) = entry.attr.take() {
                self.namespace.hints().record(inode, &entry.name, &attr);
                self.note_real_name(inode, attr.inode);
                entry.attr = Some(self.with_local_changes(attr));
            }
        }
        Ok(page)
    }

    /// A symbolic link's target.
    pub async fn readlink(&self, inode: InodeId) -> Result<Vec<u8>, FsError> {
        self.check_no_panic()?;
        self.namespace.readlink(inode).await
    }

    /// The parent of a directory.
    pub async fn parent(&self, inode: InodeId) -> Result<Attr, FsError> {
        self.check_no_panic()?;
        self.namespace.parent(inode).await
    }

    /// An extended attribute. ENODATA.
    pub async fn getxattr(&self, inode: InodeId, name: &XattrName) -> Result<Vec<u8>, FsError> {
        self.check_no_panic()?;
        self.namespace.getxattr(inode, name).await
    }

    /// Lets the reads of an open file make room in the local cache, however much the other files
    /// there are used.
    pub fn keep_in_local_cache(&self, inode: InodeId) {
        self.shared.files.keep_in_local_cache(inode);
    }

    /// The local staging folder, if staging is on.
    pub fn staging_folder(&self) -> Option<&Path> {
        self.shared.files.staging_folder()
    }

    /// Names of the extended attributes.
    pub async fn listxattr(&self, inode: InodeId) -> Result<Vec<XattrName>, FsError> {
        self.check_no_panic()?;
        self.namespace.listxattr(inode).await
    }

    /// Sets an extended attribute. `mode` can make it fail with EEXIST or ENODATA.
    pub async fn setxattr(
        &self,
        inode: InodeId,
        name: &XattrName,
        value: Vec<u8>,
        mode: XattrMode,
    ) -> Result<(), FsError> {
        self.begin_change().await?;
        self.commit_before_xattr(inode, name).await?;
        self.namespace.setxattr(inode, name, value, mode).await
    }

    /// Removes an extended attribute.
    pub async fn removexattr(&self, inode: InodeId, name: &XattrName) -> Result<(), FsError> {
        self.begin_change().await?;
        self.commit_before_xattr(inode, name).await?;
        self.namespace.removexattr(inode, name).await
    }

    /// Checks no permission.
    pub(crate) async fn make_protection_step(&self, inode: InodeId, step: ProtectionStep) -> Result<(), FsError> {
        match step {
            ProtectionStep::Attributes(change) => self.setattr(inode, change, None, None).await.map(drop),
            ProtectionStep::SetXattr(name, value) => self.setxattr(inode, &name, value, XattrMode::Any).await,
            ProtectionStep::RemoveXattr(name) => self.removexattr(inode, &name).await,
        }
    }

    /// The fsync of a directory: delivers the names and attributes set in it, and commits all
    /// closed files.
    pub async fn sync_directory(&self, inode: InodeId) -> Result<(), FsError> {
        self.check_no_panic()?;
        let _expedite = self.namespace.expedite(inode);
        self.shared.files.commit_closed().await?;
        self.refuse_lost_after_close(inode).await?;
        self.namespace.sync(inode).await
    }

    /// Makes all names and closed files of this client durable. Fails if any change is lost, and
    /// leaves the report of that loss to the sync of its directory.
    pub async fn sync_own_changes(&self) -> Result<(), FsError> {
        self.check_no_panic()?;
        let delegations = self.namespace.delegations();
        self.shared.files.commit_closed().await?;
        delegations.deliver_all().await;
        if self.shared.files.losses.is_empty() && delegations.lost.is_empty() {
            return Ok(());
        }
        Err(FsError::unavailable("this client has lost a change; its log names the file"))
    }

    /// The time that a write gets now: the machine's, unless the cluster disagrees.
    pub fn time(&self) -> pando_types::Timestamp {
        pando_metaclient::clock::now()
    }

    /// The capacity and usage of the file system.
    pub async fn statfs(&self) -> Result<Space, FsError> {
        let totals = self.totals().await?;
        let store = self.shared.store.clone();
        let space = tokio::task::spawn_blocking(move || store.space()).await.ok().flatten();
        let unlimited = (UNLIMITED_BYTES, UNLIMITED_BYTES.saturating_sub(totals.bytes));
        // Only file content counts as used, not the disk space of other programs or reserves.
        let on_disk =
            |(disk, free): (u64, u64)| (totals.bytes.saturating_add(free).max(SIZE_BYTES_MIN).min(disk), free);
        let (total_bytes, free_bytes) = space.map_or(unlimited, on_disk);
        Ok(Space { total_bytes, free_bytes, inodes: totals.inodes })
    }

    async fn totals(&self) -> Result<Totals, FsError> {
        let last = || self.shared.totals.lock();
        let mut request = std::pin::pin!(self.meta().totals());
        let totals = match tokio::time::timeout(TOTALS_TIME_MAX, &mut request).await {
            Ok(totals) => totals?,
            Err(_) => {
                let previous = *last();
                if let Some(previous) = previous { previous } else { request.await? }
            }
        };
        *last() = Some(totals);
        Ok(totals)
    }

    /// Applies this client's uncommitted and undelivered changes to attributes from a server.
    fn with_local_changes(&self, attr: Attr) -> Attr {
        // Check open files first: a closed file leaves that table only after its commit has updated
        // the delegation.
        self.shared.files.overlay(&attr).unwrap_or_else(|| self.namespace.overlay(attr))
    }

    /// Commits pending changes that would otherwise undo an extended attribute: a pending mode
    /// would change an ACL, and pending content would clear file capabilities.
    async fn commit_before_xattr(&self, inode: InodeId, name: &XattrName) -> Result<(), FsError> {
        match name.as_bytes() {
            CAPABILITY => self.shared.files.commit_inode(inode).await,
            name if name.starts_with(ACL_PREFIX) => self.shared.files.commit_attributes(inode).await,
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
#[path = "client/client_test.rs"]
mod tests;

#[cfg(test)]
mod file_locks_test;
