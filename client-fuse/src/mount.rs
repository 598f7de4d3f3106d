//! Starts and ends a mount and its FUSE session.
//!
//! Not here: the directory (`mount_point.rs`), requests (`adapter.rs`).
//! Invariants: the mount answers when [`mount`] returns, and the path is free when
//! [`Mounted::unmount`] returns.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fuser::{Config, Session, SessionACL};
use pando_client::Client;
use pando_tasks::WorkerKind;
use pando_types::acl::ACCESS_XATTR;
use pando_types::{Errno, FileKind, FileName, InodeId};
use pando_vfs::{KernelRequestHeader, MountProbe, Vfs, VfsConfig};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::adapter::Adapter;
use crate::calling_process::ProcInspector;
use crate::error::MountError;
use crate::features::{Negotiation, allowed_features, drops_absent_names, has_selinux, stack_depth};
use crate::host_memory::{self, ReadAhead};
use crate::kernel_size::OwnMount;
use crate::mount_options::{MountOptions, Restriction, fuser_config};
use crate::notifier::DeviceNotifier;
use crate::take_over::{InheritedMount, KernelConnection, PausedMount};
use crate::waiting_threads::WaitingThreads;
use crate::{fusermount, mount_point, mount_table, warnings};

/// How long an unmount waits for the session to end.
const END_TIME_MAX: Duration = Duration::from_secs(10);

/// Receives the result of the FUSE session when it ends.
type SessionEnd = watch::Receiver<Option<Result<(), String>>>;

/// A live mount. Dropping it leaves it mounted, until its process ends.
pub struct Mounted {
    adapter: Adapter,
    device: Arc<File>,
    connection: KernelConnection,
    mountpoint: PathBuf,
    ended: SessionEnd,
    warnings: Vec<String>,
}

/// Mounts a client's file system on an empty directory, after freeing it of dead mounts. Needs a
/// multi-threaded tokio runtime that lives as long as the mount.
pub async fn mount(client: Client, mountpoint: &Path, options: MountOptions) -> Result<Mounted, MountError> {
    let runtime = Handle::current();
    let path = mountpoint.to_path_buf();
    let root = resolve_directory(&client, client.root(), &options.directory).await?;
    let mut staged = Vec::new();
    for path in &options.staged {
        staged.push(resolve_directory(&client, root, path).await?);
    }
    let started = tokio::task::spawn_blocking(move || start(client, (root, staged), &path, &options, runtime)).await;
    let mounted = started.unwrap_or_else(|e| {
        Err(MountError::Refused { path: mountpoint.to_path_buf(), source: io::Error::other(e.to_string()) })
    })?;
    let fs = mounted.adapter.fs.clone();
    // Learn whether the root has an ACL, so that `df` works for all users during an outage.
    let request = fs.request(KernelRequestHeader::default());
    tokio::spawn(async move { request.getxattr(root, ACCESS_XATTR, 0).await });
    match fs.start_caching().await {
        Ok(()) => {}
        Err(error) if error.errno == Errno::EBUSY => {
            mounted.unmount().await?;
            let source = io::Error::new(io::ErrorKind::QuotaExceeded, "the servers have as many mounts as they take");
            return Err(MountError::Refused { path: mountpoint.to_path_buf(), source });
        }
        Err(error) => {
            tracing::warn!(%error, "no session with the metadata server yet; nothing is cached until there is one");
        }
    }
    Ok(mounted)
}

/// Continues the mount of a process that has ended. Sends no request to the mount itself.
pub async fn take_over(
    client: Client,
    path: &Path,
    options: MountOptions,
    mut inherited: InheritedMount,
) -> Result<Mounted, MountError> {
    let failed = |error: io::Error| MountError::TakeOver { path: path.into(), reason: error.to_string() };
    let KernelConnection { root, negotiation, .. } = inherited.connection;
    let mut staged = Vec::new();
    for directory in &options.staged {
        match resolve_directory(&client, root, directory).await {
            Ok(inode) => staged.push(inode),
            Err(error) => tracing::error!(%error, "files below {directory} are not staged"),
        }
    }
    let config = VfsConfig { passthrough: negotiation.wanted.passthrough, ..vfs_config(root, staged, &options) };
    let inspector = Arc::new(ProcInspector::default());
    inspector.set_device_number(inherited.connection.device_number.as_deref());
    let fs = Vfs::new(client, config, Some(inspector));
    if let Some(local_copies) = fs.local_copies()
        && !wants_passthrough(fs.client(), &options)
    {
        local_copies.stop();
    }
    let adapter = Adapter::new(fs, negotiation, Handle::current());
    let session = inherited.session(adapter.clone(), fuser_config(&options)).map_err(failed)?;
    let device = connect_device(&adapter, &session, &inherited.connection, path).map_err(failed)?;
    inherited.restore(&adapter).await.map_err(failed)?;
    serve(adapter, session, device, inherited.connection, path, &options).map_err(failed)
}

impl KernelConnection {
    /// Fails if a successor with these options would not find a directory that they name.
    pub async fn check(&self, client: &Client, options: &MountOptions) -> Result<(), MountError> {
        for directory in &options.staged {
            resolve_directory(client, self.root, directory).await?;
        }
        Ok(())
    }
}

/// Resolves the path of a directory, starting at `from`.
pub(crate) async fn resolve_directory(client: &Client, from: InodeId, path: &str) -> Result<InodeId, MountError> {
    let mut directory = from;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        let found = match FileName::new(name.as_bytes()) {
            Ok(name) => client.lookup(directory, &name).await,
            Err(error) => Err(error.into()),
        };
        let refused = |reason| MountError::NoDirectory { path: path.into(), reason };
        directory = match found {
            Ok(attr) if attr.kind == FileKind::Directory => attr.inode,
            Ok(_) => return Err(refused(format!("`{name}` is not a directory"))),
            Err(error) => return Err(refused(error.detail)),
        };
    }
    Ok(directory)
}

fn start(
    client: Client,
    (root, staged): (InodeId, Vec<InodeId>),
    path: &Path,
    options: &MountOptions,
    runtime: Handle,
) -> Result<Mounted, MountError> {
    let path = mount_point::absolute(path)?;
    mount_point::prepare(&path)?;
    let refused = |source| MountError::Refused { path: path.clone(), source };
    let passthrough = wants_passthrough(&client, options) && host_memory::is_host_root();
    let mut wanted = allowed_features(&kernel_release())?;
    wanted.passthrough &= passthrough;
    let stack_depth = client.local_cache_folder().map_or(1, stack_depth);
    let negotiation = Negotiation { wanted, acls: !options.squashes_everybody(), stack_depth };

    let config = VfsConfig { passthrough, ..vfs_config(root, staged, options) };
    let inspector = Arc::new(ProcInspector::default());
    let adapter = Adapter::new(Vfs::new(client, config, Some(inspector.clone())), negotiation, runtime);
    let session = open_session(adapter.clone(), &path, fuser_config(options)).map_err(refused)?;
    let offer = *adapter.offer.get().expect("a session begins with FUSE_INIT");
    let connection = KernelConnection { root, offer, negotiation, device_number: mount_table::fuse_device(&path) };
    inspector.set_device_number(connection.device_number.as_deref());
    let device = connect_device(&adapter, &session, &connection, &path).map_err(refused)?;
    serve(adapter, session, device, connection, &path, options).map_err(refused)
}

fn kernel_release() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default()
}

fn wants_passthrough(client: &Client, options: &MountOptions) -> bool {
    let is_read_only = options.restrictions.contains(&Restriction::ReadOnly);
    options.passthrough && options.caches && is_read_only && client.has_local_cache()
}

fn vfs_config(root: InodeId, staged: Vec<InodeId>, options: &MountOptions) -> VfsConfig {
    VfsConfig {
        root,
        caches: options.caches,
        passthrough: false,
        squash: options.squash,
        staged,
        drops_absent_names: drops_absent_names(&kernel_release()),
        has_selinux: has_selinux(),
        page_bytes: host_memory::page_bytes(),
    }
}

/// Lets the file system send notifications and register backing files. Returns the device.
fn connect_device(
    adapter: &Adapter,
    session: &Session<Adapter>,
    connection: &KernelConnection,
    point: &Path,
) -> io::Result<Arc<File>> {
    let device = File::from(session.as_fd().try_clone_to_owned()?);
    let shared = Arc::new(device.try_clone()?);
    let device_number = connection.device_number.clone().unwrap_or_default();
    let mut waiting_threads = None;
    if adapter.fs.client().mount_state().is_enabled() {
        let name = mount_table::notification_thread(&device_number);
        waiting_threads = Some(WaitingThreads::start(name, [session.as_fd().as_raw_fd(), device.as_raw_fd()])?);
    }
    let own_mount = OwnMount { point: point.to_owned(), device_number };
    let notifier =
        DeviceNotifier { notifier: session.notifier(), device, root: connection.root, own_mount, waiting_threads };
    adapter.fs.set_notifier(Arc::new(notifier));
    adapter.backings.device.get_or_init(|| shared.clone());
    adapter.busy_poll.device.get_or_init(|| shared.clone());
    Ok(shared)
}

fn serve(
    adapter: Adapter,
    session: Session<Adapter>,
    device: Arc<File>,
    connection: KernelConnection,
    path: &Path,
    options: &MountOptions,
) -> io::Result<Mounted> {
    let fs = &adapter.fs;
    let ended = spawn_session(session, path.to_owned(), connection.device_number.clone())?;
    let mut warnings = warnings::of_features(fs.features(), options, wants_passthrough(fs.client(), options));
    let read_ahead = ReadAhead::raise(fs, connection.device_number.as_deref());
    let read_ahead = read_ahead.map_err(|warning| warnings.push(warning)).ok();
    warnings.extend(warnings::of_limits());
    let pressure = fs.client().pressure();
    fs.client().workers().start(WorkerKind::KernelMemory, |worker| {
        host_memory::follow_pressure(worker, Arc::downgrade(fs), pressure, adapter.openers.clone(), read_ahead)
    });
    Ok(Mounted { adapter, device, connection, mountpoint: path.to_owned(), ended, warnings })
}

/// Runs the session on a thread whose name identifies the mount.
fn spawn_session(session: Session<Adapter>, path: PathBuf, device_number: Option<String>) -> io::Result<SessionEnd> {
    let (sender, ended) = watch::channel(None);
    let name = mount_table::session_thread(device_number.as_deref().unwrap_or_default());
    std::thread::Builder::new().name(name).spawn(move || {
        let result = session.run().map_err(|error| error.to_string());
        // fuser unmounts only the mounts that it has made itself.
        if result.is_err() && device_number.is_some() && mount_table::fuse_device(&path) == device_number {
            let _ = mount_point::unmount_or_detach(&path);
        }
        let _ = sender.send(Some(result));
    })?;
    Ok(ended)
}

fn open_session(adapter: Adapter, path: &Path, config: Config) -> io::Result<Session<Adapter>> {
    if config.acl == SessionACL::Owner {
        match fusermount::mount(path, &config.mount_options) {
            Ok(device) => {
                return Session::from_fd(adapter, device, SessionACL::All, config)
                    .inspect_err(|_| drop(mount_point::unmount_or_detach(path)));
            }
            // Fall back to fuser, which tries other ways to mount and reports why they fail.
            Err(error) => tracing::debug!(%error, "fusermount3 did not mount"),
        }
    }
    Session::new(adapter, path, &config)
}

impl Mounted {
    /// A probe for the mount's metrics and readiness.
    pub fn probe(&self) -> MountProbe {
        self.adapter.fs.probe()
    }

    /// The FUSE device. The mount stays connected while any process has it open.
    pub fn device(&self) -> &File {
        &self.device
    }

    pub fn connection(&self) -> &KernelConnection {
        &self.connection
    }

    /// Prepares the end of this process for a successor. The error says what is in the way.
    pub async fn pause(&self) -> Result<PausedMount, String> {
        crate::take_over::pause(&self.adapter, &self.mountpoint).await
    }

    /// Runs `end` when this process can end without a loss. Written bytes go to the store first, or
    /// else to the successor, which may have better credentials. The error says what is in the way.
    pub async fn hand_over(&self, end: impl FnOnce()) -> Result<(), String> {
        tokio::select! {
            biased;
            () = crate::take_over::wait_for_store_outage(&self.adapter) => {}
            paused = self.pause() => return paused.map(|_paused| end()),
        }
        crate::take_over::end_with_buffers(&self.adapter, end).await
    }

    /// The absolute path of the mount point.
    pub fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    /// One sentence for each feature or limit of the kernel or container that restricts this mount.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Waits until the mount is unmounted, by any process. An error says why the session failed.
    pub async fn wait(&self) -> Result<(), String> {
        let mut ended = self.ended.clone();
        match ended.wait_for(Option::is_some).await {
            Ok(result) => result.clone().unwrap_or(Ok(())),
            Err(_) => Err("the thread that serves the mount has died".into()),
        }
    }

    /// Unmounts. If files are still open, the mount is detached: the path is free, and their users
    /// get ENOTCONN when this process ends. Close the client afterwards to commit their writes.
    pub async fn unmount(&self) -> Result<(), MountError> {
        let path = self.mountpoint.clone();
        // If this mount remains only in other mount namespaces, the path may have a new mount.
        if mount_table::fuse_device(&path) != self.connection.device_number {
            return Ok(());
        }
        if self.ended.borrow().is_none() {
            let unmounted = tokio::task::spawn_blocking(move || mount_point::unmount_or_detach(&path)).await;
            unmounted.unwrap_or_else(|e| {
                Err(MountError::Unmount { path: self.mountpoint.clone(), reason: e.to_string() })
            })?;
        }
        if tokio::time::timeout(END_TIME_MAX, self.wait()).await.is_err() {
            tracing::warn!(path = %self.mountpoint.display(), "files of the mount are still in use; it is detached");
        }
        Ok(())
    }
}
