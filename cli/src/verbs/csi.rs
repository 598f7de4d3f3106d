//! `pando csi controller|node|mounts`: the three processes of the volume driver for Kubernetes.

use std::ffi::OsString;
use std::path::{Path, PathBuf, absolute};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use pando_csi::node_mounts::driver::DriverMounts;
use pando_csi::node_mounts::supervisor::{self, NodeMountSettings};
use pando_csi::node_mounts::{NodeDisks, NodeFolder};
use pando_csi::{ControllerService, DriverName, NodeService, RegistrationService, SocketFile};
use pando_process::signals::StopSignal;
use pando_process::{log, systemd};
use pando_workflows::volume::VolumeStore;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::mount::{MountArgs, with_ports};
use crate::output::{self, time};
use crate::runtime::block_on;
use crate::tls::TlsFlag;

/// Provide volumes to Kubernetes pods; the Helm chart starts these processes
#[derive(Debug, clap::Args)]
pub struct CsiArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create, expand and delete volumes and their snapshots; run one per cluster
    Controller(ControllerArgs),
    /// Serve a node's kubelet, and bind-mount volumes into its pods
    Node(NodeArgs),
    /// Run the mounts of a node; they inherit the environment variables of `pando mount`
    Mounts(MountsArgs),
}

#[derive(Debug, clap::Args)]
struct DriverFlags {
    /// Name of the driver in storage classes and volumes
    #[arg(long, value_name = "NAME", default_value = "csi.pando", env = "PANDO_CSI_DRIVER")]
    driver: DriverName,
    /// Create this file once the process is ready, for a startup probe
    #[arg(long, value_name = "FILE", env = "PANDO_CSI_READY_FILE")]
    ready_file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
struct NodeFlags {
    /// The kubelet's root directory; a container needs it under the same path
    #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet", env = "PANDO_CSI_KUBELET_DIR")]
    kubelet_dir: PathBuf,
    /// After SIGTERM, keep running for up to this long while pods use volumes and no new process
    /// has taken over
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = time::parse, env = "PANDO_CSI_STOP_TIMEOUT")]
    stop_timeout: Duration,
}

#[derive(Debug, clap::Args)]
struct ControllerArgs {
    /// Metadata servers as HOST:PORT, separated by commas
    #[arg(value_name = "META", env = "PANDO_META", value_parser = addresses)]
    meta: String,
    /// Unix socket for the provisioner, the resizer and the snapshotter
    #[arg(long, value_name = "FILE", env = "PANDO_CSI_SOCKET")]
    socket: PathBuf,
    #[command(flatten)]
    driver: DriverFlags,
    #[command(flatten)]
    certificates: TlsFlag,
}

#[derive(Debug, clap::Args)]
struct NodeArgs {
    /// Name of this node in Kubernetes
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new(), env = "PANDO_CSI_NODE_NAME")]
    node_name: String,
    #[command(flatten)]
    node: NodeFlags,
    #[command(flatten)]
    driver: DriverFlags,
}

#[derive(Debug, clap::Args)]
struct MountsArgs {
    /// Metadata servers as HOST:PORT, separated by commas
    #[arg(value_name = "META", env = "PANDO_META", value_parser = addresses)]
    meta: String,
    /// Directory on a local disk for the mounts with the option `local_cache`
    #[arg(long, value_name = "DIR", env = "PANDO_CSI_CACHE_DIR")]
    cache_dir: Option<PathBuf>,
    /// Directory on a local disk for the mounts with the options `staging` or `staged`
    #[arg(long, value_name = "DIR", env = "PANDO_CSI_STAGING_DIR")]
    staging_dir: Option<PathBuf>,
    /// Stop a mount that has had no volume for this long
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = idle_time, env = "PANDO_CSI_IDLE_TIMEOUT")]
    idle_timeout: Duration,
    #[command(flatten)]
    node: NodeFlags,
    #[command(flatten)]
    driver: DriverFlags,
    #[command(flatten)]
    certificates: TlsFlag,
}

fn addresses(text: &str) -> Result<String, String> {
    if text.contains('/') { Err("give only HOST:PORT; each volume has its own path".into()) } else { with_ports(text) }
}

fn idle_time(text: &str) -> Result<Duration, String> {
    Some(time::parse(text)?).filter(|time| time.as_secs() >= 1).ok_or_else(|| "give at least 1s".into())
}

pub fn run(args: &CsiArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        Verb::Controller(args) => block_on(run_controller(args, as_json))?,
        Verb::Node(args) => run_node(args, as_json)?,
        Verb::Mounts(args) => run_mounts(args, as_json)?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn run_controller(args: &ControllerArgs, as_json: bool) -> anyhow::Result<()> {
    args.driver.begin();
    let mut stop = StopSignal::listen()?;
    let tls = args.certificates.read()?;
    crate::tls::announce_expiry(tls.clone());
    let store = VolumeStore::new(args.meta.clone(), tls);
    let (listener, _socket) = listen(&args.socket)?;
    let service = Arc::new(ControllerService::new(args.driver.driver.clone(), store));
    args.driver.announce("controller", as_json)?;
    tokio::select! {
        Err(error) = pando_csi::serve(listener, service.clone()) => return Err(error.into()),
        () = stop.wait() => {}
    }
    service.store().close().await;
    Ok(())
}

fn run_node(args: &NodeArgs, as_json: bool) -> anyhow::Result<()> {
    args.driver.begin();
    let name = &args.driver.driver;
    let folder = NodeFolder::create(&args.node.kubelet_dir, &name.to_string())?;
    let (mounts, _peer_socket) = DriverMounts::start(&folder)?;
    let mounts = Arc::new(mounts);
    let registry = args.node.kubelet_dir.join("plugins_registry");
    let serve = async {
        let mut stop = StopSignal::listen()?;
        let (listener, _socket) = listen(&folder.csi_socket())?;
        let (registration_listener, _registration_socket) = listen(&registry.join(format!("{name}-reg.sock")))?;
        let node = Arc::new(NodeService::new(name.clone(), args.node_name.clone(), mounts.clone()));
        let registration = RegistrationService { name: name.clone(), endpoint: folder.csi_socket() };
        args.driver.announce("node", as_json)?;
        let stop_timeout = args.node.stop_timeout;
        let leave = async {
            stop.wait().await;
            spawn_blocking(move || mounts.leave(stop_timeout)).await
        };
        tokio::select! {
            Err(error) = pando_csi::serve(listener, node) => Err(error.into()),
            Err(error) = registration.serve(registration_listener) => Err(error.into()),
            left = leave => Ok(left?),
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(serve);
    // A thread may wait for a mount that has no worker.
    runtime.shutdown_background();
    result
}

fn run_mounts(args: &MountsArgs, as_json: bool) -> anyhow::Result<()> {
    args.driver.begin();
    args.certificates.read()?;
    let folder = NodeFolder::create(&args.node.kubelet_dir, &args.driver.driver.to_string())?;
    let disks = NodeDisks { cache: disk(args.cache_dir.as_deref())?, staging: disk(args.staging_dir.as_deref())? };
    let tls = args.certificates.folder()?;
    // This checks the variables that the mounts inherit.
    check_arguments(&["mount".into(), (&args.meta).into(), "/mnt".into()]).map_err(anyhow::Error::msg)?;
    let settings =
        NodeMountSettings { meta: args.meta.clone(), tls, disks, idle_time: args.idle_timeout, check_arguments };
    log::serving();
    supervisor::run(folder, settings, args.node.stop_timeout, || args.driver.announce("mounts", as_json))
}

fn disk(path: Option<&Path>) -> anyhow::Result<Option<PathBuf>> {
    let Some(path) = path else { return Ok(None) };
    std::fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
    Ok(Some(absolute(path)?))
}

/// `arguments` begins with the verb.
fn check_arguments(arguments: &[OsString]) -> Result<(), String> {
    let parsed = MountArgs::augment_args(clap::Command::new("mount")).try_get_matches_from(arguments);
    parsed.map(drop).map_err(|error| {
        let text = error.to_string();
        let reason = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
        format!("the mount options are wrong: {}", Vec::from_iter(reason.split_whitespace()).join(" "))
    })
}

fn listen(path: &Path) -> anyhow::Result<(std::os::unix::net::UnixListener, SocketFile)> {
    SocketFile::listen(path).with_context(|| format!("cannot listen at {}", path.display()))
}

impl DriverFlags {
    /// The file may be left from before a restart of the container.
    fn begin(&self) {
        if let Some(file) = &self.ready_file {
            std::fs::remove_file(file).ok();
        }
    }

    fn announce(&self, role: &str, as_json: bool) -> anyhow::Result<()> {
        log::serving();
        if let Some(file) = &self.ready_file {
            std::fs::write(file, "").with_context(|| format!("cannot create {}", file.display()))?;
        }
        let json = json!({ "ready": true, "pid": std::process::id() });
        output::print(as_json, &json, &format!("pando csi {role} is ready for the driver {}", self.driver))?;
        log::started(format!("csi {role} of {}", self.driver));
        systemd::ready();
        Ok(())
    }
}
