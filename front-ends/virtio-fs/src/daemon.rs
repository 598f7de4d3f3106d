//! The daemon: has the client, starts the device process if there is none, and serves its link.
//!
//! Invariants:
//! - Each mount in the guest has a client of its own. Closing it commits the mount's writes and
//!   releases its locks, also if the guest has vanished.
//! - A name is committed before the guest hears of it, so only file content can die with a daemon.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::socket::Shutdown;
use pando_client::{CacheGroupConfig, Client, ClientConfig, TenantName};
use pando_client_fuse::{GuestOptions, GuestSession};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use crate::error::VirtioError;
use crate::limits::{LOCK_TIME_MAX, POLL_INTERVAL, RETRY_PAUSE, SOCKET_PATH_BYTES_MAX, START_TIME_MAX};
use crate::link::{Greeting, Link, STOPPING, beside, check_replaceable, link_path};
use crate::wire::reply_header;

/// The settings of a device.
#[derive(Clone)]
pub struct DaemonOptions {
    /// The path at which the hypervisor connects. Three more files are made beside it.
    pub socket: PathBuf,
    /// Server addresses, separated by commas.
    pub address: String,
    /// The client's settings.
    pub client: ClientConfig,
    pub cache_group: Option<CacheGroupConfig>,
    /// The tenant that the device is confined to.
    pub tenant: Option<TenantName>,
    /// What the guest sees.
    pub guest: GuestOptions,
    /// How long a guest may wait for a file lock. It cannot interrupt that wait.
    pub lock_wait: Duration,
    /// See [`Client::set_outage_timeout`].
    pub outage_timeout: Duration,
    /// The verb with which this program calls [`crate::run_device`] for the path after it.
    pub device_verb: &'static str,
}

/// A daemon that is ready for a hypervisor.
pub struct Daemon {
    options: DaemonOptions,
    /// Keeps other daemons away from the socket.
    _lock: File,
    session: ClientSession,
    link: Arc<Link>,
}

/// What serves one mount of the guest.
struct ClientSession {
    client: Client,
    guest: GuestSession,
    /// See [`Greeting::tree`].
    tree: String,
}

impl Daemon {
    /// Connects to the cluster and to the device process. The socket exists when this returns.
    pub async fn start(mut options: DaemonOptions) -> Result<Daemon, VirtioError> {
        let socket = std::path::absolute(&options.socket).map_err(VirtioError::at(&options.socket))?;
        if socket.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            return Err(VirtioError::PathTooLong(socket));
        }
        check_replaceable(&socket)?;
        check_replaceable(&link_path(&socket))?;
        let lock = lock(&socket).await?;
        // With this file a new daemon ends the session of a killed one, and so frees its locks.
        options.client.session_file = Some(beside(&socket, ".session"));
        (options.client.sync_names, options.client.async_close, options.socket) = (true, false, socket);
        let session = open_session(&options).await?;
        let link = attach(&options, &session).await?;
        Ok(Daemon { options, _lock: lock, session, link })
    }

    /// Serves one mount of the guest after another. After `stop` it commits all writes and returns;
    /// a connected guest then waits for the next daemon.
    pub async fn serve(self, stop: impl Future<Output = ()>) -> Result<(), VirtioError> {
        let (Daemon { options, _lock, mut session, mut link }, mut stop) = (self, pin!(stop));
        loop {
            let is_stopped = serve_session(session.guest, &link, &mut stop).await;
            let closed = session.client.close().await.map_err(|error| VirtioError::Unstored(error.detail));
            match closed {
                _ if is_stopped => return closed,
                Err(error) => tracing::warn!("{error}"),
                Ok(()) => {}
            }
            session = tokio::select! {
                opened = reopen_session(&options) => opened,
                () = &mut stop => return Ok(()),
            };
            // Only now, because a device process without a guest ends when it has no daemon.
            link.shut_down(Shutdown::Both);
            link = attach(&options, &session).await?;
        }
    }
}

/// Returns whether the session has ended because of `stop`.
async fn serve_session(session: GuestSession, link: &Arc<Link>, stop: impl Future<Output = ()>) -> bool {
    let (served_link, runtime) = (link.clone(), Handle::current());
    let mut served = spawn_blocking(move || match served_link.has_message() {
        true => session.serve(served_link.descriptor()?, runtime),
        false => Ok(()),
    });
    let (ended, is_stopped) = tokio::select! {
        ended = &mut served => (ended, false),
        () = stop => {
            let _ = link.send(&reply_header(0, STOPPING, 0));
            (served.await, true)
        }
    };
    if let Err(error) = ended.unwrap_or_else(|error| Err(io::Error::other(error))) {
        tracing::warn!(%error, "the guest's session has ended without an unmount");
    }
    is_stopped
}

async fn lock(socket: &Path) -> Result<File, VirtioError> {
    let (path, began) = (beside(socket, ".lock"), Instant::now());
    let file = File::options().append(true).create(true).open(&path).map_err(VirtioError::at(&path))?;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if began.elapsed() < LOCK_TIME_MAX => tokio::time::sleep(POLL_INTERVAL).await,
            Err(TryLockError::WouldBlock) => return Err(VirtioError::InUse(socket.to_owned())),
            Err(TryLockError::Error(source)) => return Err(VirtioError::Socket { path, source }),
        }
    }
}

async fn open_session(options: &DaemonOptions) -> Result<ClientSession, VirtioError> {
    let connected = Client::connect_as(&options.address, options.client.clone(), options.tenant.clone()).await;
    let client = connected.map_err(|error| VirtioError::Cluster(error.detail))?;
    let opened = async {
        let cluster = client.cluster_id().await.map_err(|error| VirtioError::Cluster(error.detail))?;
        if let Some(group) = options.cache_group.clone() {
            client.join_cache_group(group).await.map_err(|error| VirtioError::Cluster(error.detail))?;
        }
        let guest = GuestSession::open(client.clone(), &options.guest).await?;
        client.set_outage_timeout(options.outage_timeout);
        Ok(ClientSession { client: client.clone(), tree: format!("{cluster}/{}", guest.root()), guest })
    };
    let opened = opened.await;
    if opened.is_err() {
        let _ = client.close().await;
    }
    opened
}

/// A running daemon outlasts an outage of the cluster.
async fn reopen_session(options: &DaemonOptions) -> ClientSession {
    loop {
        match open_session(options).await {
            Ok(opened) => return opened,
            Err(error) => tracing::warn!("the guest cannot mount yet: {error}"),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Makes a link to the device process.
async fn attach(options: &DaemonOptions, session: &ClientSession) -> Result<Arc<Link>, VirtioError> {
    let tree = session.tree.clone();
    let (owned, greeting) = (options.clone(), Greeting { tree, content_bytes: 0, lock_wait: options.lock_wait });
    let attached = spawn_blocking(move || greet_device(&owned, greeting)).await;
    attached.map_err(io::Error::other).map_err(VirtioError::at(&options.socket))?.map(Arc::new)
}

fn greet_device(options: &DaemonOptions, mut greeting: Greeting) -> Result<Link, VirtioError> {
    let (path, began, mut has_started) = (link_path(&options.socket), Instant::now(), false);
    while began.elapsed() < START_TIME_MAX {
        match Link::connect(&path) {
            Ok(link) => {
                greeting.content_bytes = link.enlarge();
                let is_answered = link.send(greeting.encode().as_bytes()).is_ok() && link.wait(START_TIME_MAX, false);
                match is_answered.then(|| link.receive(&mut [0]).map(|answer| answer[0])).flatten() {
                    Some(0) => return Err(VirtioError::OtherDirectory(options.socket.clone())),
                    Some(_) => return Ok(link),
                    // The device process was just ending.
                    None => {}
                }
            }
            Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                return Err(VirtioError::Socket { path, source: error });
            }
            Err(_) if has_started => {}
            Err(_) => has_started = start_device(options).map(|()| true).map_err(VirtioError::at(&options.socket))?,
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(VirtioError::Socket { path, source: io::Error::other("the device process does not answer") })
}

/// The process gets no environment, which may have secrets, and no signals from the terminal.
fn start_device(options: &DaemonOptions) -> io::Result<()> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("pando").arg(options.device_verb).arg(&options.socket).env_clear().current_dir("/").process_group(0);
    let mut device = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    std::thread::spawn(move || device.wait());
    Ok(())
}
