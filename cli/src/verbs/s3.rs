//! `pando s3`: serves directories as S3 buckets. Its subcommand `key` is in `s3/key.rs`.

mod key;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use pando_client::{BUFFER_BYTES_MIN, ClientConfig};
use pando_process::signals::StopSignal;
use pando_process::{log, systemd};
use pando_s3_gateway::{Gateway, GatewayConfig};
use serde_json::json;

use crate::cluster::{AdminConnection, ClusterArgs, root_path};
use crate::group_flags::GroupReaderFlags;
use crate::monitor::{Monitor, MonitorFlags};
use crate::output::{self, escape, size, time};

/// Serve directories as S3 buckets, and manage the access keys
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct S3Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Directory whose subdirectories are the buckets: a path in a mount, or from the root of the
    /// file system
    #[arg(long, value_name = "DIR", default_value = "/", value_parser = root, env = "PANDO_S3_ROOT")]
    root: String,
    /// HOST:PORT to listen on; port 0 picks a free port
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:9000", env = "PANDO_S3_LISTEN")]
    listen: String,
    /// Serve HTTPS with the certificate of --tls, which `pando cert gateway` has created
    #[arg(long, conflicts_with = "https_cert", env = "PANDO_S3_HTTPS")]
    https: bool,
    /// Serve HTTPS with this certificate chain (PEM)
    #[arg(long, value_name = "FILE", requires = "https_key", env = "PANDO_S3_HTTPS_CERT")]
    https_cert: Option<PathBuf>,
    /// The private key of --https-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "https_cert", env = "PANDO_S3_HTTPS_KEY")]
    https_key: Option<PathBuf>,
    /// Without HTTPS, permit a --listen address that other machines can reach
    #[arg(long, env = "PANDO_S3_ALLOW_REMOTE")]
    allow_remote: bool,
    /// Permit the ACLs public-read and public-read-write, and serve unsigned requests under them
    #[arg(long, env = "PANDO_S3_ALLOW_PUBLIC")]
    allow_public: bool,
    /// Accept only requests that are signed for this region [default: any region]
    #[arg(long, value_name = "NAME", env = "PANDO_S3_REGION")]
    region: Option<String>,
    /// Abort a multipart upload after this time without a new part, like 12h [default: 7d]
    #[arg(long, value_name = "TIME", value_parser = expiry, env = "PANDO_S3_UPLOAD_EXPIRY")]
    upload_expiry: Option<Duration>,
    /// Memory for the file data of all tenants, like 1G [default: 256M]
    #[arg(long, value_name = "SIZE", value_parser = memory, env = "PANDO_MEMORY_MAX")]
    memory_max: Option<u64>,
    /// Let browsers call the gateway from these origins, like https://app.example.org, or `*`
    #[arg(long, value_name = "ORIGINS", value_delimiter = ',', value_parser = origin, env = "PANDO_S3_CORS_ORIGINS")]
    cors_origins: Vec<String>,
    #[command(flatten)]
    group: GroupReaderFlags,
    /// Append a line of JSON for each request to this file
    #[arg(long, value_name = "FILE", env = "PANDO_S3_ACCESS_LOG", help_heading = "Monitoring")]
    access_log: Option<PathBuf>,
    // A mount on the same machine may have PANDO_HTTP, and two processes cannot share a port.
    /// Serve /metrics, /healthz and /readyz at HOST:PORT, like 127.0.0.1:7481
    #[arg(long, value_name = "ADDRESS", env = "PANDO_S3_HTTP", help_heading = "Monitoring")]
    http: Option<String>,
    /// Permit an --http address that other machines can reach; it has no TLS and no password
    #[arg(long, env = "PANDO_S3_HTTP_ALLOW_REMOTE", help_heading = "Monitoring")]
    http_allow_remote: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create, list and revoke access keys
    #[command(subcommand)]
    Key(key::Verb),
}

fn root(text: &str) -> Result<String, &'static str> {
    if root_path::meta_of(Path::new(text)).is_some() { Ok(text.to_owned()) } else { plain_root(text) }
}

fn translated_root(path: &Path) -> anyhow::Result<String> {
    let text = path.to_str().context("the path of --root is not UTF-8; rename the directory")?;
    plain_root(text).map_err(anyhow::Error::msg)
}

fn plain_root(text: &str) -> Result<String, &'static str> {
    let is_plain = text.starts_with('/') && text.split('/').all(|name| !matches!(name, "." | ".."));
    is_plain.then(|| text.to_owned()).ok_or("give a path from the top of the cluster or tenant, like /buckets")
}

fn origin(text: &str) -> Result<String, &'static str> {
    let origin = text.trim().trim_end_matches('/');
    let host = origin.split_once("://").map(|(_, host)| host);
    if origin == "*" || host.is_some_and(|host| !host.contains(['/', '*', ' '])) {
        return Ok(origin.to_owned());
    }
    Err("give a scheme and a host, like https://app.example.org, or `*` for all")
}

fn expiry(text: &str) -> Result<Duration, &'static str> {
    let time = time::parse(text).ok().filter(|time| time.as_secs() > 0);
    time.ok_or("give a time of at least 1s, like 12h or 7d")
}

fn memory(text: &str) -> Result<u64, String> {
    let bytes = Some(size::parse(text)?).filter(|bytes| *bytes >= BUFFER_BYTES_MIN);
    bytes.ok_or_else(|| format!("give at least {}", size::show(BUFFER_BYTES_MIN)))
}

impl S3Args {
    /// The path of `--root` from the top of the file system.
    async fn find_root(&self, cluster: &ClusterArgs) -> anyhow::Result<String> {
        let word = Path::new(&self.root);
        // A gateway's certificate may not look at the file system before that has a key.
        if root_path::meta_of(word).is_none() && cluster.below_meta_flag(word).is_none() {
            if self.root == "/" {
                cluster.warn_of_unused_directory("give --root to serve only a part of the file system");
            }
            return Ok(self.root.clone());
        }
        let connection = AdminConnection::open(cluster).await?;
        let root = root_path::translate(&connection, cluster, Path::new("/"), word).await;
        connection.close().await?;
        translated_root(&root?)
    }

    async fn config(&self) -> anyhow::Result<GatewayConfig> {
        let cluster = self.cluster.or_cluster_of(Some(Path::new(&self.root)));
        let certificates = cluster.certificates();
        let client = ClientConfig { tls: certificates.read()?, memory_max: self.memory_max, ..ClientConfig::default() };
        let mut https = self.https_cert.clone().zip(self.https_key.clone());
        if self.https {
            let files = certificates.files()?.context("--https needs --tls; or give --https-cert and --https-key")?;
            let is_gateway = client.tls.as_ref().and_then(|tls| tls.holder()).is_some_and(|holder| holder.is_gateway);
            ensure!(is_gateway, "--https needs a gateway's certificate; create one with `pando cert gateway`");
            https = Some((files.cert, files.key));
        }
        let defaults = GatewayConfig::new(cluster.address().await?, client, self.listen.clone());
        Ok(GatewayConfig {
            root: self.find_root(&cluster).await?,
            https,
            allow_remote: self.allow_remote,
            allow_public: self.allow_public,
            region: self.region.clone(),
            upload_expiry: self.upload_expiry.unwrap_or(defaults.upload_expiry),
            cors_origins: self.cors_origins.clone(),
            access_log: self.access_log.clone(),
            cache_group: self.group.config(),
            ..defaults
        })
    }
}

pub async fn run(args: &S3Args, as_json: bool) -> anyhow::Result<ExitCode> {
    if let Some(Verb::Key(verb)) = &args.verb {
        key::run(verb, as_json).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let config = args.config().await?;
    crate::tls::announce_expiry(config.client.tls.clone());
    let flags =
        MonitorFlags { http: args.http.clone(), http_allow_remote: args.http_allow_remote, slow_operation: None };
    let mut monitor = Monitor::start(&flags).await?;
    let root = config.root.clone();
    let gateway = Gateway::start(config).await?;
    monitor.add(Arc::new(gateway.probe()));
    monitor.started();
    let (mut stop, url) = (StopSignal::listen()?, gateway.url());
    let text = format!("the S3 gateway is ready at {url}: buckets in {}; stop it with Ctrl-C", escape::name(&root));
    let json = json!({ "ready": true, "endpoint": url, "root": root, "pid": std::process::id() });
    let printed = output::print(as_json, &json, &text);
    if printed.is_ok() {
        systemd::ready();
        log::serving();
        log::started(format!("S3 gateway at {url}"));
        stop.wait().await;
    }
    gateway.stop().await;
    printed.map(|()| ExitCode::SUCCESS)
}
