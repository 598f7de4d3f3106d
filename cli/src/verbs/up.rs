//! `pando up [MOUNTPOINT]`: a metadata server, a local object store and a mount in one process.
//!
//! Startup order: check the arguments, start the server, mount.
//! Shutdown order: unmount, store the remaining data, stop the server.

use std::path::PathBuf;
use std::process::ExitCode;

use pando_client::{ClientConfig, Tls};
use pando_metaserver::{Config, MetadataServer};
use pando_mount_keeper::keeper_link::main_pid;
use pando_mount_keeper::ready::{ReadyMessage, program};
use pando_mount_keeper::replace::{ReplaceOptions, replace};
use pando_mount_keeper::retry::MountRetry;
use pando_mount_keeper::serve::{MountOrigin, MountRun, MountSource};
use pando_mount_keeper::settings::MountSettings;
use pando_mount_keeper::target::MountTarget;
use pando_mount_keeper::worker::{self, FixedSettings};
use pando_mount_keeper::{daemon, keeper};
use pando_process::signals::StopSignal;
use pando_s3_gateway::{Gateway, GatewayConfig};
use serde_json::json;

use crate::data_directory::DataDirectory;
use crate::monitor::{Monitor, MonitorFlags};
use crate::mount_flags::MountFlags;
use crate::output::{Text, escape, with_name};
use crate::runtime::block_on;
use crate::server_flags::ServerFlags;

/// Run a metadata server and a mount on this machine
#[derive(Debug, clap::Args)]
pub struct UpArgs {
    /// Mount point: an empty directory, or a path to create
    #[arg(value_name = "MOUNTPOINT", default_value = "./mnt", env = "PANDO_MOUNTPOINT")]
    mountpoint: PathBuf,
    /// Directory for the metadata and, without --object-store, for file data [default:
    /// ~/.local/share/pando]
    #[arg(long, value_name = "DIR", env = "PANDO_DATA")]
    data: Option<PathBuf>,
    /// Also serve the top-level directories as S3 buckets at HOST:PORT, like 127.0.0.1:9000
    #[arg(long, value_name = "ADDRESS", env = "PANDO_S3")]
    s3: Option<String>,
    #[command(flatten)]
    settings: ServerFlags,
    #[command(flatten)]
    mount: MountFlags,
    #[command(flatten)]
    monitor: MonitorFlags,
}

pub fn run(args: &UpArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    if worker::is_worker() {
        return work(args, as_json);
    }
    if args.mount.replace {
        let local_paths =
            args.mount.local_paths().chain(args.data.as_deref()).chain(args.settings.certificates.given()).collect();
        return replace(&args.mountpoint, ReplaceOptions::OfThisCommand { local_paths }, as_json);
    }
    if args.mount.daemon && !daemon::is_child() {
        return daemon::start();
    }
    keeper::run(args.mount.daemon)
}

fn work(args: &UpArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let data = DataDirectory::at(args.data.as_deref())?;
    let settings = args.mount.settings()?;
    let fixed = FixedSettings::new(&settings, "", Some(data.path()));
    let (point, succession) = worker::begin(&args.mountpoint, &fixed)?;
    pando_client_fuse::protect_process();
    point.must_not_hide(data.path())?;
    if succession.is_some() {
        data.must_exist()?;
        args.settings.for_data(&data)?;
    }
    let origin = MountOrigin::of(succession, fixed)?;
    let config = args.settings.for_up(&data)?;
    block_on(start_and_serve(args, &settings, &data, &point, origin, config, as_json))?;
    Ok(ExitCode::SUCCESS)
}

async fn start_and_serve(
    args: &UpArgs,
    settings: &MountSettings,
    data: &DataDirectory,
    point: &MountTarget,
    origin: MountOrigin,
    config: Config,
    as_json: bool,
) -> anyhow::Result<()> {
    let mut stop = StopSignal::listen()?;
    let mut monitor = Monitor::start(&args.monitor).await?;
    let first_start = data.prepare(config.object_store == ServerFlags::local_store(data)?)?;
    let tls = config.tls.as_ref().map(Tls::read).transpose()?;
    let config = tokio::select! {
        biased;
        config = MetadataServer::await_cluster(config) => config?,
        () = stop.wait() => return Ok(()),
    };
    let server = MetadataServer::start(config).await?;
    drop(first_start);
    monitor.add(server.service());
    let mut gateway = None;
    let served = async {
        let address = server.address().to_string();
        let _published = data.publish(&address, server.cluster())?;
        let mut ready = ready(args, data, point, &address, as_json);
        if let Some(file) = server.new_token_file() {
            ready.text.push(&crate::output::backup::token_notice(&file));
            ready.json = with_name(ready.json, "token_file", file);
        }
        if let Some(listen) = &args.s3 {
            let client = ClientConfig { local: Some(server.local()), tls: tls.clone(), ..ClientConfig::default() };
            let config = GatewayConfig {
                allow_remote: args.settings.allow_remote,
                ..GatewayConfig::new(address.clone(), client, listen.clone())
            };
            let gateway = gateway.insert(Gateway::start(config).await?);
            monitor.add(std::sync::Arc::new(gateway.probe()));
            let url = gateway.url();
            ready.text.push(&format!("S3 is at {url}; get a key with `{} s3 key create {address}`", program()));
            ready.json["s3_endpoint"] = url.into();
        }
        let session_file = Some(data.session());
        let mount_source = MountSource {
            cache_group: None,
            source: address.clone(),
            retry: MountRetry::default(),
            address,
            tenant: None,
            directory: String::new(),
            local: Some(server.local()),
            tls,
            tls_folder: args.settings.certificates.folder()?,
            session_file,
        };
        let run = MountRun { settings, source: mount_source, point, ready: &ready };
        crate::tls::announce_expiry(run.source.tls.clone());
        run.serve(origin, &mut stop, |probe| monitor.mounted(probe)).await
    };
    let served = served.await;
    if let Some(gateway) = gateway {
        gateway.stop().await;
    }
    let stopped = server.shutdown().await;
    served?;
    Ok(stopped?)
}

fn ready(args: &UpArgs, data: &DataDirectory, point: &MountTarget, address: &str, as_json: bool) -> ReadyMessage {
    let (shown, folder, pando) = (escape::shell(point.path()), escape::shell(data.path()), program());
    let stop = if args.mount.daemon { String::new() } else { "Ctrl-C, or ".into() };
    let tls = args.settings.certificates.as_flag();
    let ready = format!(
        "pando is ready at {shown}: data in {folder}, metadata server at {address}; stop it with {stop}`{pando} umount {shown}`"
    );
    let next = format!(
        "try next: copy something in with `cp -r`, then `{pando} status --data {folder}{tls}`; a second mount: `{pando} mount {address} DIR{tls}`"
    );
    let json = json!({ "ready": true, "address": address, "pid": main_pid() });
    let json = with_name(with_name(json, "mountpoint", point.path()), "data", data.path());
    ReadyMessage { text: Text::from_iter([ready, next]), json, as_json, log: data.log() }
}
