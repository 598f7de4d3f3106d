//! Serves a mount until the process is stopped or the mount is unmounted.
//!
//! Shutdown order: unmount, commit all written data, and then the caller stops its server, if any.
//! Invariant: the mount point is free on return, also after a failure.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use pando_client::mount_state::MountState;
use pando_client::{
    AttrChange, CacheGroupConfig, CacheNeed, Client, ClientConfig, FsError, InodeId, Local, TenantName, Tls,
};
use pando_client_fuse::{MountOptions, MountProbe, Mounted};
use pando_process::signals::StopSignal;
use pando_process::{log, output, systemd};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::keeper_link::{self, WorkerReport};
use crate::questions::MountCredentials;
use crate::ready::ReadyMessage;
use crate::reservation::MountReservation;
use crate::retry::MountRetry;
use crate::rights::{CertificateOrigin, MountRights};
use crate::settings::MountSettings;
use crate::target::MountTarget;
use crate::worker::{self, FixedSettings, Inheritance, Succession};
use crate::{daemon, processes, socket};

const LOG_TARGET: &str = "pando::mounting::serve";

/// Time limit for the first answer of a new mount.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(20);
/// Time limits for the test write of a new mount, which starts without an answer too, and for that
/// of a replacement, which needs one.
const FIRST_WRITE_TIME_MAX: Duration = Duration::from_secs(3);
const REPLACING_WRITE_TIME_MAX: Duration = Duration::from_secs(20);
/// Grace period for processes with open files. Service managers may kill after about 10 s.
const UNMOUNT_TIME_MAX: Duration = Duration::from_secs(4);
/// The client itself learns of an eviction only within seconds.
const SHUT_OUT_INTERVAL: Duration = Duration::from_secs(1);

/// How a mount reaches its cluster.
pub struct MountSource {
    /// The cluster as the user wrote it, for the mount table.
    pub source: String,
    /// How long to wait for the cluster.
    pub retry: MountRetry,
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
    pub cache_group: Option<CacheGroupConfig>,
}

/// How a worker comes by its mount.
pub enum MountOrigin {
    New(FixedSettings),
    Inherited(Box<Inheritance>),
}

impl MountOrigin {
    /// A successor waits here until its predecessor has ended.
    pub fn of(succession: Option<Succession>, settings: FixedSettings) -> anyhow::Result<MountOrigin> {
        match succession {
            Some(succession) => succession.inherit().map(Box::new).map(MountOrigin::Inherited),
            None => Ok(MountOrigin::New(settings)),
        }
    }
}

/// All that one run of a mount needs.
pub struct MountRun<'a> {
    pub settings: &'a MountSettings,
    pub source: MountSource,
    pub point: &'a MountTarget,
    pub ready: &'a ReadyMessage,
}

impl MountRun<'_> {
    fn client_config(&self) -> ClientConfig {
        let MountSource { local, tls, session_file, .. } = &self.source;
        ClientConfig {
            local: local.clone(),
            tls: tls.clone(),
            session_file: session_file.clone(),
            ..self.settings.client.clone()
        }
    }

    fn options(&self) -> MountOptions {
        MountOptions {
            source: self.source.source.clone(),
            directory: self.source.directory.clone(),
            ..self.settings.options.clone()
        }
    }

    /// Tries certificates, servers and store, without the folders that the running worker holds.
    pub async fn check(&self, succession: &mut Succession, certificate: CertificateOrigin) -> anyhow::Result<()> {
        let config = ClientConfig { tls: self.source.tls.clone(), ..ClientConfig::default() };
        let client = Client::connect_as(&self.source.address, config, self.source.tenant.clone()).await;
        let client = client.map_err(|error| anyhow!(error.detail))?;
        succession.check(&client, &self.options()).await?;
        succession.replace_rights(self.probe_rights(&client, REPLACING_WRITE_TIME_MAX).await, certificate)
    }

    async fn probe_rights(&self, client: &Client, time_max: Duration) -> MountRights {
        MountRights::probe(client, self.source.tls.as_ref(), &self.settings.options, time_max).await
    }

    /// Connects, mounts or takes over, serves, unmounts, and stores the remaining data.
    pub async fn serve(
        &self,
        origin: MountOrigin,
        stop: &mut StopSignal,
        on_mounted: impl FnOnce(MountProbe),
    ) -> anyhow::Result<()> {
        let (client, served) = match origin {
            MountOrigin::New(settings) => self.serve_new(settings, stop, on_mounted).await?,
            MountOrigin::Inherited(inheritance) => {
                let rights = inheritance.rights.clone();
                let (client, mounted) =
                    self.take_over(*inheritance).await.unwrap_or_else(|error| worker::abandon(&error));
                let announce = async {
                    worker::report_took_over(&rights);
                    Ok(())
                };
                let served = self.serve_mounted(&client, &mounted, announce, stop, on_mounted).await;
                (client, served)
            }
        };
        // After an unmount, only a signal ends the wait for the last data.
        let mut saved = Ok(());
        if served.is_ok() && !client.waits().is_stopped() {
            tokio::select! {
                () = stop.wait() => {}
                result = client.save_changes() => saved = result,
            }
        }
        let stored = client.close().await.and(saved);
        served?;
        stored.map_err(|e| {
            anyhow!("some data could not be stored ({}); those files keep their last stored content", e.detail)
        })
    }

    /// Returns the client that must be closed, and the result of the mount.
    async fn serve_new(
        &self,
        settings: FixedSettings,
        stop: &mut StopSignal,
        on_mounted: impl FnOnce(MountProbe),
    ) -> anyhow::Result<(Client, anyhow::Result<()>)> {
        let MountSource { retry, address, tenant, local, .. } = &self.source;
        let path = self.point.path();
        let config = self.client_config();
        let state = MountState::create().context("cannot reserve the memory for the mount's state")?;
        let mut made = self.point.create()?;
        let reservation = (!retry.limit().is_zero()).then(|| MountReservation::new(path)).transpose()?;
        let client = tokio::select! {
            connected = retry.connect(address, config, tenant.clone(), &state, self.ready) => connected?,
            // A server in this process answers immediately. The signal is handled after mounting.
            () = stop.wait(), if local.is_none() => bail!("stopped before {} was mounted", path.display()),
        };
        self.prepare(&client);
        if local.is_some()
            && let Err(error) = own_empty_root(&client).await
        {
            tracing::warn!(target: LOG_TARGET, %error, "cannot change the owner of the root directory");
        }
        let served = async {
            let cluster = client.cluster_id().await?;
            self.join_cache_group(&client).await?;
            let rights = self.probe_rights(&client, FIRST_WRITE_TIME_MAX).await;
            let warning = rights.warning();
            let mounted = pando_client_fuse::mount(client.clone(), path, self.options()).await?;
            let announce = async {
                wait_for_answer(path).await?;
                client.set_outage_timeout(self.settings.outage_timeout);
                worker::report_mounted(&client, &mounted, cluster, settings, rights)?;
                for warning in mounted.warnings().iter().chain(&warning) {
                    output::report(&format!("warning: {warning}"));
                }
                drop(reservation);
                announce(self.settings, self.ready)?;
                made.keep();
                if let Some(warning) = warning.filter(|_| self.settings.is_daemon) {
                    tracing::warn!(target: LOG_TARGET, "{warning}");
                }
                Ok(())
            };
            self.serve_mounted(&client, &mounted, announce, stop, on_mounted).await
        };
        let served = served.await;
        Ok((client, served))
    }

    async fn take_over(&self, inheritance: Inheritance) -> anyhow::Result<(Client, Mounted)> {
        let Inheritance { mount, cluster, log, cache_need, .. } = inheritance;
        log::serving();
        let config = self.client_config();
        let MountSource { address, tenant, .. } = &self.source;
        let timeout = Some(self.settings.outage_timeout);
        let client =
            Client::connect_with_state(address, config, tenant.clone(), mount.state.clone(), cache_need, timeout).await;
        let client = client.map_err(|error| anyhow!(error.detail))?;
        ensure!(client.cluster_id().await? == cluster, "another cluster answers at {address} now");
        self.prepare(&client);
        match (self.join_cache_group(&client).await, cache_need) {
            (Err(error), CacheNeed::Optional) => {
                tracing::warn!(target: LOG_TARGET, %error, "the mount goes on without its cache group")
            }
            (joined, _) => joined?,
        }
        let mounted = pando_client_fuse::take_over(client.clone(), self.point.path(), self.options(), mount).await?;
        if let Some(log) = log {
            daemon::detach(&log)?;
        }
        Ok((client, mounted))
    }

    async fn join_cache_group(&self, client: &Client) -> anyhow::Result<()> {
        let group = self.source.cache_group.clone();
        let is_in_memory = |folder: &Path| statfs(folder).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC);
        let has_copies = group.as_ref().is_some_and(|group| group.copies_staged);
        let has_staged_paths = !self.settings.options.staged.is_empty();
        if has_staged_paths && !has_copies && client.staging_folder().is_some_and(is_in_memory) {
            output::report("warning: --staging is in memory, so a reboot loses closed files; add --staged-copies 2");
        }
        match group {
            Some(group) => client.join_cache_group(group).await.map_err(|error| anyhow!(error.detail))?,
            None => client.drop_group_pieces(),
        }
        Ok(())
    }

    fn prepare(&self, client: &Client) {
        if self.settings.async_names {
            client.enable_async_names();
        }
        if !self.settings.records_lineage {
            client.disable_lineage();
        }
        // Fill the statfs cache, which answers during an outage. Do not wait: a shard may be down.
        let client = client.clone();
        tokio::spawn(async move { client.statfs().await });
    }

    async fn serve_mounted(
        &self,
        client: &Client,
        mounted: &Mounted,
        announce: impl Future<Output = anyhow::Result<()>>,
        stop: &mut StopSignal,
        on_mounted: impl FnOnce(MountProbe),
    ) -> anyhow::Result<()> {
        let path = self.point.path();
        let credentials =
            MountCredentials { folder: self.source.tls_folder.clone(), tenant: self.source.tenant.clone() };
        let squash = self.options().squash;
        let _socket =
            if self.settings.has_socket { socket::listen(client.clone(), squash, credentials, mounted) } else { None };
        on_mounted(mounted.probe());
        let served = async {
            announce.await?;
            log::started(format!("mount at {}", path.display()));
            if self.settings.is_daemon {
                // Repeat the warnings in the log, because nobody reads the terminal during boot.
                mounted.warnings().iter().for_each(|warning| tracing::warn!(target: LOG_TARGET, "{warning}"));
            }
            tokio::select! {
                () = stop.wait() => {
                    client.waits().stop();
                    Ok(())
                }
                () = worker::hand_over_on_order(mounted) => Ok(()),
                () = client.send_summaries() => Ok(()),
                error = shut_out(client), if keeper_link::MOUNT_LOCK.get().is_some() => Err(error),
                ended = mounted.wait() => ended.map_err(|e| anyhow!("the mount failed ({e}); start it again")),
            }
        };
        let served = served.await;
        keeper_link::report(&WorkerReport::Ending, &[]);
        let users = processes::users(path);
        if !users.is_empty() {
            let users = processes::list(&users);
            tracing::warn!(
                target: LOG_TARGET,
                "unmounting {}, which is in use by {users}; trying to store the written data", path.display()
            );
        }
        // Only open files can cause the timeout. The mount point is already free in that case.
        let unmounted = timeout(UNMOUNT_TIME_MAX, mounted.unmount()).await.unwrap_or(Ok(()));
        served?;
        Ok(unmounted?)
    }
}

/// The mount of a Kubernetes node ends then. It would otherwise be given to new pods too.
async fn shut_out(client: &Client) -> anyhow::Error {
    while !client.is_shut_out() {
        tokio::time::sleep(SHUT_OUT_INTERVAL).await;
    }
    anyhow!("the cluster refuses this mount for good, so it ends; delete the pods that use its volumes")
}

fn announce(settings: &MountSettings, ready: &ReadyMessage) -> anyhow::Result<()> {
    log::serving();
    // Nobody should follow the advice to unmount the mount of a Kubernetes node.
    if keeper_link::MOUNT_LOCK.get().is_none() {
        output::print(ready.as_json, &ready.json, &ready.text)?;
    }
    systemd::ready();
    if settings.is_daemon {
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
