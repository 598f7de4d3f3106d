//! The flags that configure a metadata server, and their translation into its configuration.
//!
//! Not here: the configuration file (`verbs/server/config_file.rs`).

#[cfg(feature = "mount")]
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use pando_client::backup_settings::{BackupChange, BackupKeep};
use pando_metaserver::Config;
use pando_metaserver::data_dir::recorded;
use pando_tasks::MachineLimits;

use crate::backup_flags;
use crate::data_directory::DataDirectory;
use crate::output::size;
use crate::tls::TlsFlag;

/// The first start takes any free port, unless --listen is given.
const UP_LISTEN: &str = "127.0.0.1:0";

/// A server's settings before its flags and its file are applied.
pub fn default_config(data: impl Into<PathBuf>, object_store: impl Into<String>) -> Config {
    let cache_bytes = MachineLimits::database_cache_bytes(pando_client::memory_limit_bytes());
    Config { cache_bytes, ..Config::new(data, object_store) }
}

/// The flags that `pando server` and `pando up` share. An absent flag keeps the configured value.
#[derive(Debug, Default, clap::Args)]
pub struct ServerFlags {
    /// HOST:PORT to listen on; port 0 picks a free port [default: 127.0.0.1:7420; for `pando up`, a
    /// free port on 127.0.0.1, which is reused after a restart]
    #[arg(long, value_name = "ADDRESS", env = "PANDO_LISTEN")]
    listen: Option<String>,
    /// HOST:PORT at which clients and other nodes reach this node [default: the --listen address]
    #[arg(long, value_name = "ADDRESS", env = "PANDO_ADVERTISE")]
    advertise: Option<String>,
    /// Without certificates, permit a --listen address that other machines can reach, and trust
    /// every user who connects
    #[arg(long, env = "PANDO_ALLOW_REMOTE")]
    pub allow_remote: bool,
    #[command(flatten)]
    pub certificates: TlsFlag,
    /// Where file data is stored: s3://BUCKET[/PREFIX], the same with gs:// or az://, or
    /// file:///DIRECTORY
    #[arg(long, value_name = "URL", env = "PANDO_OBJECT_STORE")]
    pub object_store: Option<String>,
    /// Endpoint of the bucket's service, such as an S3-compatible store; credentials come from the
    /// cloud provider's usual environment variables and files
    #[arg(long, value_name = "URL", env = "PANDO_S3_ENDPOINT")]
    pub s3_endpoint: Option<String>,
    /// Memory for the cache of the metadata database, like 2G; at least 4M [default: 1/64 of the
    /// memory, from 256M to 16G]
    #[arg(long, value_name = "SIZE", value_parser = size::parse, env = "PANDO_CACHE_MEMORY")]
    cache_memory: Option<u64>,
    /// Limit on the records per second that each shard frees after snapshots are deleted [default:
    /// 10000]
    #[arg(long, value_name = "RECORDS", value_parser = records, env = "PANDO_TRIM_RATE")]
    trim_rate: Option<u32>,
    /// Limit on the mounts and other clients that this node serves [default: 50000]
    #[arg(long, value_name = "COUNT", value_parser = mounts, env = "PANDO_MOUNTS_MAX")]
    mounts_max: Option<usize>,
    /// Nodes of the cluster to join, as HOST:PORT, separated by commas
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', env = "PANDO_JOIN")]
    join: Vec<String>,
    /// File with the token of the cluster to join, as `pando node token` prints it
    #[arg(long, value_name = "FILE", env = "PANDO_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// Address in --join of the node that creates the cluster if none exists yet, so that all nodes
    /// can share one configuration. A node that has lost its data then rejoins automatically
    #[arg(long, value_name = "ADDRESS", env = "PANDO_FOUNDER")]
    founder: Option<String>,
    /// Zone of this node: replicas are spread over zones, racks and machines
    #[arg(long, value_name = "NAME", env = "PANDO_ZONE")]
    zone: Option<String>,
    /// Rack of this node
    #[arg(long, value_name = "NAME", env = "PANDO_RACK")]
    rack: Option<String>,
    /// Machine of this node, if several nodes share a machine
    #[arg(long, value_name = "NAME", env = "PANDO_MACHINE")]
    machine: Option<String>,
    /// Reserve this node for the tenants that are assigned to this pool
    #[arg(long, value_name = "NAME", env = "PANDO_POOL")]
    pool: Option<String>,
    /// Replicas per shard of a new cluster, once it has enough nodes: 1, 3, 5 or 7 [default: 3]
    #[arg(long, value_name = "COUNT", value_parser = replicas, env = "PANDO_REPLICAS")]
    replicas: Option<u8>,
    /// Confirm every read with a majority of the replicas. Set this if the server runs in a virtual
    /// machine that may be paused or migrated
    #[arg(long, env = "PANDO_CONFIRM_READS")]
    confirm_reads: bool,
    /// How far back the cluster can be restored, like 12h; `off` for no backup; `default` for one
    /// hour, which `pando gc` may shorten [default: the cluster's current setting]
    #[arg(long, value_name = "TIME", value_parser = backup_flags::parse_keep, env = "PANDO_BACKUP_KEEP")]
    backup_keep: Option<BackupKeep>,
    /// Another store for the backup, or `default` for the object store [default: the cluster's
    /// current setting]
    #[arg(long, value_name = "URL", env = "PANDO_BACKUP_STORE")]
    backup_store: Option<String>,
    /// Endpoint of --backup-store, if it is S3-compatible
    #[arg(long, value_name = "URL", env = "PANDO_BACKUP_S3_ENDPOINT")]
    backup_s3_endpoint: Option<String>,
    /// Bytes per second that each node reads from the store to find damaged data, like 10M, or
    /// `off` [default: the cluster's current setting; off in a new cluster]
    #[arg(long, value_name = "RATE", value_parser = backup_flags::parse_scrub_rate, env = "PANDO_SCRUB_RATE")]
    scrub_rate: Option<u64>,
}

fn records(text: &str) -> Result<u32, &'static str> {
    text.trim().parse().map_err(|_| "give a whole number of records, like 10000")
}

fn mounts(text: &str) -> Result<usize, &'static str> {
    text.trim().parse::<u32>().map(|count| count as usize).map_err(|_| "give a whole number of mounts, like 50000")
}

fn replicas(text: &str) -> Result<u8, &'static str> {
    text.trim().parse().map_err(|_| "give 1, 3, 5 or 7")
}

impl ServerFlags {
    /// The configuration for a data directory. The object store defaults to the one recorded at the
    /// first start, else to a local store in the directory.
    pub fn for_data(&self, data: &DataDirectory) -> anyhow::Result<Config> {
        let (url, endpoint) = match recorded(&data.meta())? {
            Some(identity) => (identity.object_store, identity.s3_endpoint),
            // A joining node learns the object store from the cluster.
            None if !self.join.is_empty() => (String::new(), None),
            None => (ServerFlags::local_store(data)?, None),
        };
        let mut config = default_config(data.meta(), url);
        config.s3_endpoint = endpoint;
        config.listen = UP_LISTEN.into();
        self.apply(&mut config)?;
        Ok(config)
    }

    /// Like [`Self::for_data`], but reuses the previous port, so that other mounts can reconnect.
    #[cfg(feature = "mount")]
    pub fn for_up(&self, data: &DataDirectory) -> anyhow::Result<Config> {
        let mut config = self.for_data(data)?;
        // Reuse only a loopback address. Any other address needs --listen.
        let is_local = |address: &SocketAddr| address.ip().is_loopback() && TcpListener::bind(address).is_ok();
        if self.listen.is_none()
            && let Some(last) = data.last_address()?
            && let Some(last) = last.server.parse().ok().filter(is_local)
        {
            config.listen = last.to_string();
        }
        Ok(config)
    }

    /// The URL of the local object store in a data directory.
    pub fn local_store(data: &DataDirectory) -> anyhow::Result<String> {
        let path = data.objects();
        let text = path
            .to_str()
            .with_context(|| format!("{} is not UTF-8; give another directory with --data", path.display()))?;
        Ok(format!("file://{text}"))
    }

    /// Overrides `config` with the flags that were given, and validates the result.
    pub fn apply(&self, config: &mut Config) -> anyhow::Result<()> {
        if let Some(listen) = &self.listen {
            config.listen.clone_from(listen);
        }
        if self.advertise.is_some() {
            config.advertise.clone_from(&self.advertise);
        }
        config.allow_remote |= self.allow_remote;
        config.confirm_reads |= self.confirm_reads;
        config.tls = self.certificates.files()?.or(config.tls.take());
        if let Some(url) = &self.object_store {
            config.object_store.clone_from(url);
            config.s3_endpoint = None;
        }
        if self.s3_endpoint.is_some() {
            ensure!(
                !config.object_store.starts_with("file:"),
                "--s3-endpoint is for files kept in S3; add --object-store s3://BUCKET, or omit the endpoint"
            );
            config.s3_endpoint.clone_from(&self.s3_endpoint);
        }
        if let Some(bytes) = self.cache_memory {
            config.cache_bytes =
                usize::try_from(bytes).context("--cache-memory is more than this machine can address")?;
        }
        if !self.join.is_empty() {
            config.join = self.join.iter().map(|a| a.trim().to_owned()).filter(|a| !a.is_empty()).collect();
        }
        if self.token_file.is_some() {
            config.token_file.clone_from(&self.token_file);
        }
        if let Some(founder) = self.founder.as_deref().map(str::trim) {
            ensure!(
                config.join.iter().any(|address| address == founder),
                "--founder must be one of the addresses in --join; list all first nodes there"
            );
            config.founder = Some(founder.into());
        }
        let labels = &mut config.labels;
        for (given, label) in [
            (&self.zone, &mut labels.zone),
            (&self.rack, &mut labels.rack),
            (&self.machine, &mut labels.node),
            (&self.pool, &mut labels.pool),
        ] {
            if let Some(given) = given {
                label.clone_from(given);
            }
        }
        config.trim_rate = self.trim_rate.unwrap_or(config.trim_rate);
        config.mounts_max = self.mounts_max.unwrap_or(config.mounts_max);
        config.replicas = self.replicas.unwrap_or(config.replicas);
        let store = backup_flags::store(self.backup_store.as_deref(), self.backup_s3_endpoint.clone())?;
        config.backup = BackupChange { keep: self.backup_keep, store, scrub_rate: self.scrub_rate };
        Ok(config.validate()?)
    }
}
