//! A worker's side of the keeper's orders: mounting first, checking, taking over and handing over.
//!
//! Not here: serving (`serve.rs`).
//! Invariant: a successor touches no folder, port or session before its predecessor has ended.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{FromRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use anyhow::{Context, anyhow, bail, ensure};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, raise};
use pando_client::{CacheNeed, Client, InodeId, mount_state};
use pando_client_fuse::{InheritedMount, KernelConnection, MountOptions, MountRestarts, Mounted, Restriction};
use pando_process::{log, output, systemd};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::abandoned;
use crate::keeper_link::channel::MessageChannel;
use crate::keeper_link::{
    self, DESCRIPTOR_VARIABLE, IS_TAKING_OVER, KEEPER, KeeperOrder, MOUNT_LOCK, MountDescription, WorkerReport,
};
use crate::rights::{CertificateOrigin, MountRights};
use crate::settings::MountSettings;
use crate::target::MountTarget;

const DATA_DIRECTORY: &str = "the data directory";

/// The settings that only a new mount can change, by their names in a message.
#[derive(Serialize, Deserialize)]
pub struct FixedSettings(BTreeMap<String, String>);

/// What the first worker tells its successors.
#[derive(Serialize, Deserialize)]
struct MountDetails {
    state_version: u8,
    settings: FixedSettings,
    /// The top of the file system, or of the tenant.
    top: InodeId,
    connection: KernelConnection,
    #[serde(default)]
    rights: MountRights,
}

/// A mount that this process is to continue.
pub struct Succession {
    mount: MountDescription,
    details: MountDetails,
    /// The log of a mount in the background.
    pub log: Option<PathBuf>,
    /// Another worker still serves, and goes on if this one fails.
    pub must_check: bool,
}

impl FixedSettings {
    /// `data` is the data directory of `pando up`.
    pub fn new(mount: &MountSettings, directory: &str, data: Option<&Path>) -> FixedSettings {
        let options = &mount.options;
        let has = |restriction| options.restrictions.contains(&restriction).to_string();
        let staging = mount.client.staging.as_ref().map(|staging| staging.folder.clone()).unwrap_or_default();
        let text = |path: &Path| PathBuf::from_iter(path.components()).to_string_lossy().into_owned();
        let settings = [
            ("the mounted directory", text(&Path::new("/").join(directory))),
            (DATA_DIRECTORY, data.map(text).unwrap_or_default()),
            ("--staging", text(&staging)),
            ("--all-squash", options.squash.is_some_and(|squash| squash.everybody).to_string()),
            ("-o ro", has(Restriction::ReadOnly)),
            ("-o nosuid", has(Restriction::NoSuid)),
            ("-o nodev", has(Restriction::NoDev)),
            ("-o noexec", has(Restriction::NoExec)),
        ];
        FixedSettings(settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
    }
}

/// Whether a keeper has started this process.
pub fn is_worker() -> bool {
    std::env::var_os(DESCRIPTOR_VARIABLE).is_some()
}

/// Connects to the keeper. Returns the mount point, and the mount if it exists already.
pub fn begin(mountpoint: &Path, settings: &FixedSettings) -> anyhow::Result<(MountTarget, Option<Succession>)> {
    connect().with_context(|| format!("{DESCRIPTOR_VARIABLE} is for Pando's own use; unset it"))?;
    // The process is named after the descriptor of its program so far.
    nix::sys::prctl::set_name(c"pando").ok();
    let (order, mut files) = next_order()?;
    if let Some(lock) = files.pop() {
        MOUNT_LOCK.get_or_init(|| lock);
    }
    let KeeperOrder::Prepare { mount, log, must_check } = order else {
        abandoned::abort(mountpoint)?;
        return Ok((MountTarget::check(mountpoint)?, None));
    };
    IS_TAKING_OVER.store(true, Ordering::Relaxed);
    let details = MountDetails::deserialize(&mount.details).ok();
    let details = details.filter(|details| details.state_version == mount_state::VERSION.number);
    let details = details.context("this version cannot read the state of the running one; unmount, and mount again")?;
    let has_server = |settings: &FixedSettings| settings.0.get(DATA_DIRECTORY).is_some_and(|path| !path.is_empty());
    ensure!(has_server(settings) || !has_server(&details.settings), "`pando up` has made it; use `pando up --replace`");
    for (name, value) in &details.settings.0 {
        let way = if name.starts_with("-o ") {
            "repeat the first -o options, and change them by a remount"
        } else {
            "to change it, mount again"
        };
        ensure!(settings.0.get(name) == Some(value), "{name} must stay as at the start; {way}");
    }
    let point = MountTarget::inherited(mount.point.clone().into());
    Ok((point, Some(Succession { mount, details, log: log.map(Into::into), must_check })))
}

fn connect() -> anyhow::Result<()> {
    let descriptor: RawFd = std::env::var(DESCRIPTOR_VARIABLE)?.parse()?;
    let target = std::fs::read_link(format!("/proc/self/fd/{descriptor}"))?;
    ensure!(target.to_string_lossy().starts_with("socket:"), "it names no socket");
    // SAFETY: the descriptor is open, and this process has not opened any socket itself yet.
    let socket = unsafe { UnixStream::from_raw_fd(descriptor) };
    fcntl(&socket, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    KEEPER.get_or_init(|| MessageChannel::new(socket));
    systemd::relay_through(|state| keeper_link::report(&WorkerReport::ServiceState(state.into()), &[]));
    Ok(())
}

fn next_order() -> anyhow::Result<(KeeperOrder, Vec<File>)> {
    KEEPER.get().expect("this process is a worker").receive().context("the mount's keeper does not answer")
}

impl Succession {
    /// Checks a client that has connected with the new options.
    pub async fn check(&self, client: &Client, options: &MountOptions) -> anyhow::Result<()> {
        let cluster = client.cluster_id().await.map_err(|error| anyhow!(error.detail))?;
        ensure!(cluster == self.mount.cluster, "these servers are another cluster; name those of the mount");
        ensure!(client.root() == self.details.top, "the tenant must stay as at the start; to change it, mount again");
        // A wrong endpoint looks like an outage, and must not replace the right one.
        ensure!(client.has_reached_store(), "the object store does not answer; check its endpoint, or try again later");
        Ok(self.details.connection.check(client, options).await?)
    }

    /// Takes the rights of this process, unless they must not replace the running worker's.
    pub(crate) fn replace_rights(&mut self, rights: MountRights, origin: CertificateOrigin) -> anyhow::Result<()> {
        self.details.rights.check_successor(&rights, origin)?;
        self.details.rights = rights;
        Ok(())
    }

    /// Waits until the predecessor has ended.
    pub fn inherit(self) -> anyhow::Result<Inheritance> {
        if let Some(log) = &self.log {
            log::file::redirect(log)?;
        }
        keeper_link::report(&WorkerReport::Checked, &[]);
        let (order, files) = next_order()?;
        let (KeeperOrder::TakeOver { crashes, replacements }, Ok([device, state])) =
            (order, <[File; 2]>::try_from(files))
        else {
            bail!("the keeper has not sent the mount's device");
        };
        let mount =
            InheritedMount::open(self.details.connection, device, state, MountRestarts { crashes, replacements })?;
        mount.state.on_outage(|| keeper_link::report(&WorkerReport::Waiting, &[]));
        let cache_need = if self.must_check { CacheNeed::Required } else { CacheNeed::Optional };
        Ok(Inheritance { mount, cluster: self.mount.cluster, log: self.log, cache_need, rights: self.details.rights })
    }
}

/// A mount that now belongs to this process.
pub struct Inheritance {
    pub mount: InheritedMount,
    pub cluster: String,
    pub log: Option<PathBuf>,
    pub cache_need: CacheNeed,
    pub rights: MountRights,
}

/// Gives a new mount to the keeper. From here on it survives this process.
pub fn report_mounted(
    client: &Client,
    mounted: &Mounted,
    cluster: String,
    settings: FixedSettings,
    rights: MountRights,
) -> anyhow::Result<()> {
    let connection = mounted.connection().clone();
    let device_number = connection.device_number.clone().unwrap_or_default();
    let state_version = mount_state::VERSION.number;
    let details = MountDetails { state_version, settings, top: client.root(), connection, rights };
    let details = serde_json::to_value(details)?;
    let description = MountDescription { point: mounted.mountpoint().into(), device_number, cluster, details };
    let state = client.mount_state().file().expect("a worker saves its state");
    keeper_link::report(&WorkerReport::Mounted(description), &[mounted.device(), state]);
    next_order().map(drop)
}

pub fn report_took_over(rights: &MountRights) {
    IS_TAKING_OVER.store(false, Ordering::Relaxed);
    let rights = serde_json::to_value(rights).expect("the rights are flags");
    keeper_link::report(&WorkerReport::Rights(rights), &[]);
    keeper_link::report(&WorkerReport::TookOver, &[]);
}

/// Ends a successor that has failed, at once. An orderly end would commit and close the session.
pub fn abandon(error: &anyhow::Error) -> ! {
    keeper_link::report_failed_start(|| output::errors::one_line(error));
    end_at_once()
}

/// Hands the mount over when the keeper asks for it, which ends this process. Never returns.
pub async fn hand_over_on_order(mounted: &Mounted) {
    let (sender, mut orders) = mpsc::channel(1);
    std::thread::spawn(move || {
        while let Ok((KeeperOrder::HandOver, _)) = next_order() {
            sender.try_send(()).ok();
        }
    });
    while orders.recv().await.is_some() {
        let handed = mounted.hand_over(|| {
            log::stopped(true, Some("--replace"));
            keeper_link::report(&WorkerReport::HandedOver, &[]);
            end_at_once();
        });
        if let Err(obstacle) = handed.await {
            keeper_link::report(&WorkerReport::RefusedHandOver(obstacle), &[]);
        }
    }
    std::future::pending().await
}

/// Runs no destructor, so that the mount's state stays as it is.
fn end_at_once() -> ! {
    raise(Signal::SIGKILL).ok();
    std::process::abort()
}
