//! A server's settings, their defaults and their checks.
//!
//! Not here: flags and `server.toml` (cli), the settings that a data directory has recorded
//! (`data_dir.rs`). Invariant: a [`Config`] that [`Config::validate`] accepts holds no secret.

use std::path::PathBuf;

use pando_rpc::TlsFiles;
use pando_types::backup_settings::BackupChange;
use pando_types::shard_map::{Labels, REPLICAS_DEFAULT};

/// The default address to listen on.
pub const DEFAULT_LISTEN: &str = "127.0.0.1:7420";
/// The default size of the state database's block cache: enough for about a million active inodes.
pub const DEFAULT_CACHE_BYTES: usize = 256 << 20;
/// The default number of history records that a shard frees per second: a tenth of its capacity.
pub const DEFAULT_TRIM_RATE: u32 = 10_000;
/// With a smaller cache, the state database reads its index from disk for every lookup.
const CACHE_BYTES_MIN: usize = 4 << 20;

/// Settings of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The directory for the log and the state. It is created if it is missing.
    pub data: PathBuf,
    /// `host:port` to listen on. Port 0 selects a free port.
    pub listen: String,
    /// The `host:port` given to clients, if it differs from `listen`.
    pub advertise: Option<String>,
    /// Allows listening on a non-loopback address without TLS. Every connection is then trusted.
    pub allow_remote: bool,
    /// This node's certificates. If set, both ends of a connection need a certificate of the same
    /// CA.
    pub tls: Option<TlsFiles>,
    /// Where file content is stored: `file:///ABSOLUTE/DIRECTORY` or `s3://BUCKET[/PREFIX]`. A
    /// joining node gets it from the cluster.
    pub object_store: String,
    /// Endpoint of an S3-compatible store, if not AWS's own.
    pub s3_endpoint: Option<String>,
    /// Memory for blocks of the state database, in bytes.
    pub cache_bytes: usize,
    /// The `host:port` of nodes of the cluster to join. After joining, they are only used to fetch
    /// the shard map.
    pub join: Vec<String>,
    /// The file with the token of the cluster to join.
    pub token_file: Option<PathBuf>,
    /// Lets all nodes have one configuration: the address of the one in `join` that may found the
    /// cluster. A node with an empty data directory then replaces the member at its address.
    pub founder: Option<String>,
    /// This node's fault domains: machine, rack and zone.
    pub labels: Labels,
    /// The most history records of deleted snapshots that a shard frees per second in the
    /// background.
    pub trim_rate: u32,
    /// The most mounts and other clients that this node serves.
    pub mounts_max: usize,
    /// Replicas per shard in a new cluster, once it has enough nodes: 1, 3, 5 or 7.
    pub replicas: u8,
    /// Ask a majority for every read, for virtual machines that are paused or moved.
    pub confirm_reads: bool,
    /// Start even if the object store cannot be opened, so that the server can be told of a move.
    pub store_is_optional: bool,
    /// The settings of backup and scrub, which this node gives to the whole cluster at its start.
    pub backup: BackupChange,
}

/// Settings that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A value is invalid.
    #[error("{key} {why}")]
    Value {
        /// The configuration key.
        key: &'static str,
        /// The problem and its remedy.
        why: &'static str,
    },
}

impl Config {
    /// Settings with defaults.
    pub fn new(data: impl Into<PathBuf>, object_store: impl Into<String>) -> Config {
        Config {
            data: data.into(),
            listen: DEFAULT_LISTEN.into(),
            advertise: None,
            allow_remote: false,
            tls: None,
            object_store: object_store.into(),
            s3_endpoint: None,
            cache_bytes: DEFAULT_CACHE_BYTES,
            join: Vec::new(),
            token_file: None,
            founder: None,
            labels: Labels::default(),
            trim_rate: DEFAULT_TRIM_RATE,
            mounts_max: pando_types::limits::SESSIONS_MAX,
            replicas: REPLICAS_DEFAULT,
            confirm_reads: false,
            store_is_optional: false,
            backup: BackupChange::default(),
        }
    }

    /// Checks the settings without accessing files or the network.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let refuse = |key, why| Err(ConfigError::Value { key, why });
        if self.data.as_os_str().is_empty() {
            return refuse("data", "is missing; name the directory of the metadata");
        }
        if ![1, 3, 5, 7].contains(&self.replicas) {
            return refuse(
                "replicas",
                "is not 1, 3, 5 or 7; an even number survives no more failures than the odd one below",
            );
        }
        let backup = self.backup.store.as_ref().and_then(Option::as_ref);
        for (key, url) in [
            ("object_store", Some(&self.object_store)),
            ("s3_endpoint", self.s3_endpoint.as_ref()),
            ("backup_store", backup.map(|store| &store.url)),
            ("backup_s3_endpoint", backup.and_then(|store| store.s3_endpoint.as_ref())),
        ] {
            let authority =
                url.and_then(|u| u.split_once("://")).map_or("", |(_, rest)| rest.split('/').next().unwrap_or(""));
            if url.is_some_and(|url| url.starts_with("abfs") || url.starts_with("wasb")) {
                return refuse(
                    key,
                    "is an address for Hadoop; give az://CONTAINER/PREFIX, and set AZURE_STORAGE_ACCOUNT",
                );
            }
            if authority.contains('@') {
                return refuse(
                    key,
                    "holds credentials; give them in the variables or files of the cloud's tools instead",
                );
            }
        }
        if self.listen.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
            return refuse("listen", "is not host:port; give an address such as 127.0.0.1:7420");
        }
        if self.advertise.is_none() && (self.listen.starts_with("0.0.0.0:") || self.listen.starts_with("[::]:")) {
            return refuse(
                "advertise",
                "is missing: listen names no host that clients could connect to; give one, host:port",
            );
        }
        if self.trim_rate == 0 {
            return refuse(
                "trim_rate",
                "is 0, so that nothing would ever be freed; give the number of records to free per second",
            );
        }
        if self.mounts_max == 0 {
            return refuse("mounts_max", "is 0, so that nobody could mount; give the number of mounts to serve");
        }
        if self.cache_bytes < CACHE_BYTES_MIN {
            return refuse("cache_memory", "is below 4 MiB, the least that the state database works with");
        }
        Ok(())
    }

    /// Checks the settings that only a first start needs: an object store to found a cluster, or a
    /// token to join one.
    pub fn validate_first(&self) -> Result<(), ConfigError> {
        let refuse = |key, why| Err(ConfigError::Value { key, why });
        if self.object_store.is_empty() && self.join.is_empty() {
            return refuse("object_store", "is missing; name a directory (file:///DIR) or a bucket (s3://BUCKET)");
        }
        if self.founder.is_some() && self.object_store.is_empty() {
            return refuse("object_store", "is missing; with `founder`, every node names the store");
        }
        if self.founder.is_some() && self.token_file.is_none() {
            return refuse("token_file", "is missing; with `founder`, every node needs the same file of random text");
        }
        if !self.join.is_empty() && self.token_file.is_none() {
            return refuse("token_file", "is missing; a node joins with the token that `pando node token` prints");
        }
        Ok(())
    }
}
