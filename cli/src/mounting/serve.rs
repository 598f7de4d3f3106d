//! Serves a mount until the process is stopped or the mount is unmounted.
//!
//! Shutdown order: unmount, commit all written data, and then the caller stops its server, if any.
//! Invariant: the mount point is free on return, also after a failure.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use pando_client::{AttrChange, Client, ClientConfig, FsError, InodeId, Local, TenantName, Tls};
use pando_client_fuse::MountOptions;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::monitor::Monitor;
use crate::mounting::flags::MountFlags;
use crate::mounting::questions::MountCredentials;
use crate::mounting::ready::ReadyMessage;
use crate::mounting::reservation::MountReservation;
use crate::mounting::retry::RetryFlags;
use crate::mounting::target::MountTarget;
use crate::mounting::{daemon, processes, socket};
use crate::signals::StopSignal;
use crate::{log, output, systemd};

/// Time limit for the first answer of a new mount.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(20);
/// Grace period for processes with open files. Service managers may kill after about 10 s.
const UNMOUNT_TIME_MAX: Duration = Duration::from_secs(4);

/// How a mount reaches its cluster.
pub struct MountSource {
    /// The cluster as the user wrote it, for the mount table.
    pub source: String,
    /// How long to wait for the cluster.
    pub retry: RetryFlags,
    /// Server addresses, separated by commas.
    pub address: String,
    /// The directory to mount, relative to the root. Empty for the whole file system.
    pub directory: String,
    /// The server, if it is in this process.
    pub local: Option<Local>,
    /// Certificates, if the cluster uses TLS.
    pub tls: Option<Tls>,
    /// The folder of those certificates.
    pub tls_folder: Option<PathBuf>,
    /// The tenant that the mount asks to be confined to.
    pub tenant: Option<TenantName>,
    /// The file that records the session id for the next start.
    pub session_file: Option<PathBuf>,
}

/// The settings of the kernel's mount and of its socket.
struct MountStart {
    options: MountOptions,
    credentials: MountCredentials,
}

/// Connects, mounts, announces the mount, serves it, unmounts, and stores the remaining data.
pub async fn serve(
    flags: &MountFlags,
    mount_source: MountSource,
    point: &MountTarget,
    ready: &ReadyMessage,
    stop: &mut StopSignal,
    monitor: &mut Monitor,
) -> anyhow::Result<()> {
    let MountSource { source, retry, address, directory, local, tls, tls_folder, tenant, session_file } = mount_source;
    let credentials = MountCredentials { folder: tls_folder, tenant: tenant.clone() };
    let is_remote = local.is_none();
    crate::tls::announce_expiry(tls.clone());
    let config = ClientConfig { local, tls, session_file, ..flags.client_config()? };
    let mut made = point.create()?;
    let reservation = (!retry.limit().is_zero()).then(|| MountReservation::new(point.path())).transpose()?;
    let client = tokio::select! {
        connected = retry.connect(&address, config, tenant, ready) => connected?,
        // A server in this process answers immediately. The signal is handled after mounting.
        () = stop.wait(), if is_remote => bail!("stopped before {} was mounted", point.path().display()),
    };
    if flags.async_names {
        client.enable_async_names();
    }
    if !is_remote && let Err(error) = own_empty_root(&client).await {
        tracing::warn!(%error, "cannot change the owner of the root directory");
    }
    let on_mounted = || {
        drop(reservation);
        announce(flags, ready).map(|()| made.keep())
    };
    let options = flags.mount_options(source, directory);
    let start = MountStart { options, credentials };
    let served = serve_client(flags, client.clone(), start, point, on_mounted, stop, monitor).await;
    let stored = client.close().await;
    served?;
    stored.map_err(|e| {
        anyhow!("some data could not be stored ({}); those files keep their last stored content", e.detail)
    })
}

async fn serve_client(
    flags: &MountFlags,
    client: Client,
    MountStart { options, credentials }: MountStart,
    point: &MountTarget,
    on_mounted: impl FnOnce() -> anyhow::Result<()>,
    stop: &mut StopSignal,
    monitor: &mut Monitor,
) -> anyhow::Result<()> {
    // Fill the statfs cache, which answers during an outage. Do not wait: a shard may be down.
    let statfs_client = client.clone();
    tokio::spawn(async move { statfs_client.statfs().await });
    let squash = options.squash;
    let mounted = pando_client_fuse::mount(client.clone(), point.path(), options).await?;
    let _socket = if flags.no_socket { None } else { socket::listen(client, squash, credentials, &mounted) };
    let served = async {
        wait_for_answer(point.path()).await?;
        monitor.add(Arc::new(mounted.probe()));
        monitor.started();
        mounted.warnings().iter().for_each(|warning| output::report(&format!("warning: {warning}")));
        on_mounted()?;
        log::started(format!("mount at {}", point.path().display()));
        if flags.daemon {
            // Repeat the warnings in the log, because nobody reads the terminal during boot.
            mounted.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        }
        tokio::select! {
            () = stop.wait() => Ok(()),
            ended = mounted.wait() => ended.map_err(|e| anyhow!("the mount failed ({e}); start it again")),
        }
    };
    let served = served.await;
    let users = processes::users(point.path());
    if !users.is_empty() {
        let users = processes::list(&users);
        tracing::warn!("unmounting {}, which is in use by {users}; written data is stored", point.path().display());
    }
    // Only open files can cause the timeout. The mount point is already free in that case.
    let unmounted = timeout(UNMOUNT_TIME_MAX, mounted.unmount()).await.unwrap_or(Ok(()));
    served?;
    Ok(unmounted?)
}

fn announce(flags: &MountFlags, ready: &ReadyMessage) -> anyhow::Result<()> {
    log::serving();
    output::print(ready.as_json, &ready.json, &ready.text)?;
    systemd::ready();
    if flags.daemon {
        daemon::detach(&ready.log)?;
    }
    Ok(())
}

/// A new file system belongs to root, so another user who runs `pando up` could not write to it.
async fn own_empty_root(client: &Client) -> Result<(), FsError> {
    let (user, group) = (nix::unistd::geteuid(), nix::unistd::getegid());
    if user.is_root() {
        return Ok(());
    }
    let root = client.getattr(InodeId::ROOT).await?;
    if root.uid == 0 && root.size == 0 {
        let change = AttrChange { uid: Some(user.as_raw()), gid: Some(group.as_raw()), ..AttrChange::default() };
        client.setattr(InodeId::ROOT, change, None, None).await?;
    }
    Ok(())
}

/// Waits until the mount answers a `stat` through the kernel.
async fn wait_for_answer(path: &Path) -> anyhow::Result<()> {
    let path = path.to_owned();
    let stat = spawn_blocking(move || std::fs::metadata(&path).map(drop));
    match timeout(ANSWER_TIME_MAX, stat).await {
        Ok(Ok(answer)) => answer.context("the mount does not answer"),
        Ok(Err(_)) | Err(_) => {
            bail!("the mount does not answer within {} s; the log may say why", ANSWER_TIME_MAX.as_secs())
        }
    }
}
