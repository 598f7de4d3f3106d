//! `pando up [MOUNTPOINT]`: a metadata server, a local object store and a mount in one process.
//!
//! Startup order: check the arguments, start the server, mount.
//! Shutdown order: unmount, store the remaining data, stop the server.

use std::path::PathBuf;
use std::process::ExitCode;

use pando_client::Tls;
use pando_metaserver::{Config, MetadataServer};
use serde_json::json;

use crate::address::publish;
use crate::data::Data;
use crate::front::{Front, Ready, Way, program};
use crate::monitor::{Monitor, MonitorArgs};
use crate::mountpoint::Mountpoint;
use crate::output::{Text, with_name};
use crate::retry::Retry;
use crate::server::Settings;
use crate::stop::Stop;
use crate::{daemon, escape, wait};

/// Run a metadata server and a mount on this machine, in one process
#[derive(Debug, clap::Args)]
pub struct Up {
    /// Mount point: an empty directory, or a path to create
    #[arg(value_name = "MOUNTPOINT", default_value = "./mnt", env = "PANDO_MOUNTPOINT")]
    mountpoint: PathBuf,
    /// Directory for the metadata and, without --object-store, for file data [default:
    /// ~/.local/share/pando]
    #[arg(long, value_name = "DIR", env = "PANDO_DATA")]
    data: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    front: Front,
    #[command(flatten)]
    monitor: MonitorArgs,
}

pub fn run(args: &Up, as_json: bool) -> anyhow::Result<ExitCode> {
    if args.front.daemon && !daemon::is_child() {
        return daemon::start();
    }
    if args.front.daemon {
        daemon::leave_terminal()?;
    }
    let data = Data::at(args.data.as_deref())?;
    let point = Mountpoint::check(&args.mountpoint)?;
    pando_client_fuse::protect_process();
    point.must_not_hide(data.folder())?;
    let config = args.settings.for_up(&data)?;
    wait(serve(args, &data, &point, config, as_json))?;
    Ok(ExitCode::SUCCESS)
}

async fn serve(args: &Up, data: &Data, point: &Mountpoint, config: Config, as_json: bool) -> anyhow::Result<()> {
    let mut stop = Stop::listen()?;
    let mut monitor = Monitor::start(&args.monitor).await?;
    let first_start = data.prepare(config.object_store == Settings::local_store(data)?)?;
    let tls = config.tls.as_ref().map(Tls::read).transpose()?;
    let server = MetadataServer::start(config).await?;
    drop(first_start);
    monitor.add(server.service());
    let served = async {
        let address = server.address().to_string();
        let _published = publish(data, &address, server.cluster())?;
        let ready = ready(args, data, point, &address, as_json);
        let session_file = Some(data.session());
        let (source, retry) = (address.clone(), Retry::default());
        let way =
            Way { source, retry, address, directory: String::new(), local: Some(server.local()), tls, session_file };
        args.front.serve(way, point, &ready, &mut stop, &mut monitor).await
    };
    let served = served.await;
    let stopped = server.shutdown().await;
    served?;
    Ok(stopped?)
}

fn ready(args: &Up, data: &Data, point: &Mountpoint, address: &str, as_json: bool) -> Ready {
    let (shown, folder, pando) = (escape::shell(point.path()), escape::shell(data.folder()), program());
    let stop = if args.front.daemon { String::new() } else { "Ctrl-C, or ".into() };
    let tls = args.settings.certificates.as_flag();
    let ready = format!(
        "pando is ready at {shown}: data in {folder}, metadata server at {address}; stop it with {stop}`{pando} umount {shown}`"
    );
    let next = format!(
        "try next: copy something in with `cp -r`, then `{pando} status --data {folder}{tls}`; a second mount: `{pando} mount {address} DIR{tls}`"
    );
    let json = json!({ "ready": true, "address": address, "pid": std::process::id() });
    let json = with_name(with_name(json, "mountpoint", point.path()), "data", data.folder());
    Ready { text: Text::from_iter([ready, next]), json, as_json, log: data.log() }
}
