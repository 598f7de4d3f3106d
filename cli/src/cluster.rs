//! Finds and connects to the cluster of a verb: by address, by mount or by data directory.
//!
//! Invariants: a temporary server is started only on a data directory that no server uses, and is
//! stopped before the verb ends. The address that a killed server left behind is ignored if a
//! server of another cluster has taken its port.

pub mod advice;
pub mod drain;
pub mod location;
pub mod lost_staging;
pub mod model_flags;
pub mod mount_relay;
pub mod owner;
pub mod project_target;
pub mod query_target;
pub mod root_path;
pub mod store_move;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail};
use pando_client::report::{self, FullReport, ReportError};
use pando_client::{FsError, Meta, Pool, RetryPolicy, Tls};
use pando_workflows::outage;
use tokio::net::TcpStream;
use tokio::time::timeout;

use self::location::MetaFlag;
use crate::data_directory::DataDirectory;
use crate::mount_attribute;
use crate::tls::TlsFlag;

/// A server on this machine that does not accept a connection within this time counts as stopped.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// A command line error that clap cannot detect. It ends the program with exit code 2.
#[derive(Debug)]
pub struct UsageError(pub String);

impl fmt::Display for UsageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The arguments that select a cluster.
#[derive(Debug, Clone, clap::Args)]
pub struct ClusterArgs {
    /// HOST:PORT of metadata servers, or a mount point [default: the server that runs on --data]
    #[arg(value_name = "META", env = "PANDO_META")]
    meta: Option<String>,
    #[command(flatten)]
    meta_flag: MetaFlag,
    /// Data directory of a server on this machine; used if no META is given [default:
    /// ~/.local/share/pando]
    #[arg(long, value_name = "DIR", env = "PANDO_DATA")]
    data: Option<PathBuf>,
    #[command(flatten)]
    certificates: TlsFlag,
}

/// A cluster in which at least one node answers.
struct ReachedCluster {
    address: String,
    pool: Pool,
    report: Result<FullReport, ReportError>,
}

impl ClusterArgs {
    /// META, if it is written as a path.
    pub fn named_path(&self) -> Option<&std::path::Path> {
        self.meta.as_deref().filter(|meta| !meta.contains(':')).map(std::path::Path::new)
    }

    /// For a verb that declares these arguments itself.
    pub fn new(meta: Option<String>, data: Option<PathBuf>, certificates: TlsFlag) -> ClusterArgs {
        ClusterArgs { meta, meta_flag: MetaFlag::default(), data, certificates }
    }

    /// Takes the cluster from a path in a mount or `HOST:PORT/PATH`, unless one is named already.
    pub fn or_cluster_of(&self, path: Option<&Path>) -> ClusterArgs {
        let mut cluster = self.clone();
        if self.meta.is_none() && self.meta_flag.value().is_none() && self.data.is_none() {
            cluster.meta = path.and_then(root_path::meta_of);
        }
        cluster
    }

    /// META, if it is a path on this machine.
    pub fn local_path(&self) -> anyhow::Result<Option<&Path>> {
        Ok(self.meta()?.filter(|meta| servers(meta).is_none()).map(Path::new))
    }

    /// META, from the flag, the argument or the variable.
    fn meta(&self) -> anyhow::Result<Option<&str>> {
        let Some(flag) = self.meta_flag.value() else { return Ok(self.meta.as_deref()) };
        let variable = std::env::var("PANDO_META").ok();
        if self.meta != variable && self.meta.as_deref().is_some_and(|meta| meta != flag) {
            bail!(UsageError("META is given twice, as an argument and with --meta; leave one out".into()));
        }
        Ok(Some(flag))
    }

    /// The addresses of a cluster in which a node answers.
    pub async fn address(&self) -> anyhow::Result<String> {
        Ok(self.must_reach().await?.address)
    }

    /// Asks no node, so the cluster need not run.
    pub fn addresses_and_certificates(&self) -> anyhow::Result<(String, Option<Tls>)> {
        let addresses = match self.meta()? {
            Some(meta) => resolve(meta)?,
            None => self.data()?.address()?.ok_or(anyhow!(advice::no_cluster_named(&self.data()?)))?.server,
        };
        Ok((addresses, self.read_certificates()?))
    }

    /// Those of the flag, or else of the mount that META names.
    fn read_certificates(&self) -> anyhow::Result<Option<Tls>> {
        match self.meta()?.filter(|meta| servers(meta).is_none()) {
            Some(path) => mount_relay::certificates_for(Path::new(path), &self.certificates).read(),
            None => self.certificates.read(),
        }
    }

    pub fn certificates(&self) -> &TlsFlag {
        &self.certificates
    }

    /// Returns the address that was asked and the state of the cluster. Needs no majority.
    pub async fn report(&self) -> anyhow::Result<(String, FullReport)> {
        let reached = self.must_reach().await?;
        Ok((reached.address, reached.report?))
    }

    /// Separates the numeric ids of a verb from META, which may come before or after them.
    pub fn with_ids<const N: usize>(&self, words: [&str; N]) -> anyhow::Result<(ClusterArgs, [u32; N])> {
        let is_id = |word: &str| word.parse::<u32>().is_ok();
        let (cluster, words) = self.reordered(words, |first, last| !is_id(first) && is_id(last));
        let mut ids = [0; N];
        for (id, word) in ids.iter_mut().zip(words) {
            let hint = "give the number that `pando node list` or `pando shard list` shows";
            *id = word.parse().map_err(|_| anyhow::Error::msg(UsageError(format!("'{word}' is not an id; {hint}"))))?;
        }
        Ok((cluster, ids))
    }

    /// Separates a directory or another word from META, which may come before or after it.
    pub fn with_directory<'a>(&'a self, word: &'a str) -> (ClusterArgs, &'a str) {
        let (cluster, [word]) =
            self.reordered([word], |first, last| servers(first).is_some() && servers(last).is_none());
        (cluster, word)
    }

    /// Separates the URL of a store from META, which may come before or after it.
    pub fn with_store<'a>(&'a self, word: &'a str) -> (ClusterArgs, &'a str) {
        let (cluster, [word]) = self.reordered([word], |first, last| !first.contains("://") && last.contains("://"));
        (cluster, word)
    }

    fn reordered<'a, const N: usize>(
        &'a self,
        mut words: [&'a str; N],
        is_meta_first: impl Fn(&str, &str) -> bool,
    ) -> (ClusterArgs, [&'a str; N]) {
        let mut cluster = self.clone();
        if let Some(last) = self.meta.as_deref().filter(|last| is_meta_first(words[0], last)) {
            cluster.meta = Some(std::mem::replace(&mut words[0], last).to_owned());
            words.rotate_left(1);
        }
        (cluster, words)
    }

    async fn must_reach(&self) -> anyhow::Result<ReachedCluster> {
        match self.reach().await? {
            Some(reached) => Ok(reached),
            None if self.data.is_none() => bail!(advice::no_cluster_named(&self.data()?)),
            None => bail!(
                "nothing runs on {0}; start it with `pando up --data {0}`",
                crate::output::escape::shell(self.data()?.path())
            ),
        }
    }

    /// Returns `None` if META is not given and no server runs on the data directory.
    async fn reach(&self) -> anyhow::Result<Option<ReachedCluster>> {
        let (address, cluster) = match self.meta()? {
            Some(meta) => (resolve(meta)?, None),
            None => {
                let Some(address) = self.data()?.address()? else { return Ok(None) };
                if !matches!(timeout(CONNECT_TIME_MAX, TcpStream::connect(&address.server)).await, Ok(Ok(_))) {
                    return Ok(None);
                }
                (address.server, Some(address.cluster))
            }
        };
        let pool = Pool::new().with_tls(self.read_certificates()?);
        match (report::ask_full(&pool, &address).await, cluster) {
            (Err(ReportError::Unreachable(reasons)), _) => {
                Err(ReportError::Unreachable(advice::merge_repeats(&reasons)).into())
            }
            (Err(error), Some(_)) => Err(error.into()),
            (Ok(report), Some(cluster)) if report.mount.cluster != cluster => Ok(None),
            (report, _) => Ok(Some(ReachedCluster { address, pool, report })),
        }
    }

    fn data(&self) -> anyhow::Result<DataDirectory> {
        DataDirectory::at(self.data.as_deref())
    }
}

/// The addresses in `HOST:PORT[,HOST:PORT][/DIRECTORY]`, if `meta` has that form.
fn servers(meta: &str) -> Option<&str> {
    let has_port = |address: &str| {
        address.trim().rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    };
    meta.split('/').next().map(|list| list.trim_matches(',')).filter(|list| list.split(',').all(has_port))
}

/// The addresses that META stands for.
fn resolve(meta: &str) -> anyhow::Result<String> {
    if let Some(addresses) = servers(meta) {
        return Ok(addresses.to_owned());
    }
    let path = Path::new(meta);
    let mount = mount_attribute::enclosing(path);
    // A host name without a port is not a relative path, even if the working directory is in a
    // mount.
    let is_path = meta.contains('/') || meta == "." || mount.as_ref().is_none_or(|(point, _)| point.ends_with(path));
    match (mount_attribute::origin(path), mount) {
        (Ok(origin), _) if is_path => Ok(origin.addresses),
        (Err(error), Some((point, source))) if is_path => bail!(
            "cannot ask the mount at {}: {error}; give {} instead to ask its servers",
            point.display(),
            servers(&source).unwrap_or("HOST:PORT")
        ),
        _ => bail!(
            "'{meta}' is neither HOST:PORT nor a mount of Pando; give an address like meta-1:7420, a mount point, \
             a path in a mount like ./NAME, or a data directory with --data"
        ),
    }
}

/// A connection to a cluster, with the temporary server if one was started.
pub struct AdminConnection {
    pub meta: Meta,
    #[cfg(feature = "server")]
    server: Option<pando_metaserver::MetadataServer>,
}

impl AdminConnection {
    /// Connects to a running cluster.
    pub async fn open(cluster: &ClusterArgs) -> anyhow::Result<AdminConnection> {
        let reached = cluster.must_reach().await?;
        AdminConnection::to(reached.address, reached.pool).await
    }

    /// Connects to a running cluster, or starts a temporary server on the data directory.
    pub async fn open_or_start(cluster: &ClusterArgs) -> anyhow::Result<AdminConnection> {
        AdminConnection::reach_or_start(cluster, false).await
    }

    /// Like [`AdminConnection::open_or_start`], but the temporary server needs no object store.
    pub async fn open_or_start_without_store(cluster: &ClusterArgs) -> anyhow::Result<AdminConnection> {
        AdminConnection::reach_or_start(cluster, true).await
    }

    async fn reach_or_start(cluster: &ClusterArgs, store_is_optional: bool) -> anyhow::Result<AdminConnection> {
        match cluster.reach().await? {
            Some(reached) => AdminConnection::to(reached.address, reached.pool).await,
            None => AdminConnection::start(&cluster.data()?, store_is_optional).await,
        }
    }

    /// Waits for `call`. Fails early, with the cause, if it needs a shard without a majority.
    pub async fn watch<T>(&self, call: impl Future<Output = Result<T, FsError>>) -> anyhow::Result<T> {
        Ok(outage::watch(&self.meta, call).await?)
    }

    async fn to(address: String, pool: Pool) -> anyhow::Result<AdminConnection> {
        let meta = Meta::connect_by(pool, &address, RetryPolicy::default()).await;
        let meta = meta.map_err(|e| anyhow!(e.detail))?;
        #[cfg(feature = "server")]
        return Ok(AdminConnection { meta, server: None });
        #[cfg(not(feature = "server"))]
        Ok(AdminConnection { meta })
    }

    #[cfg(feature = "server")]
    async fn start(data: &DataDirectory, store_is_optional: bool) -> anyhow::Result<AdminConnection> {
        data.must_exist()?;
        let config = crate::server_flags::ServerFlags::default().for_data(data)?;
        let server =
            pando_metaserver::MetadataServer::start(pando_metaserver::Config { store_is_optional, ..config }).await?;
        match AdminConnection::to(server.address().to_string(), Pool::with_local(server.local())).await {
            Ok(connection) => Ok(AdminConnection { server: Some(server), ..connection }),
            Err(error) => {
                server.shutdown().await?;
                Err(error)
            }
        }
    }

    #[cfg(not(feature = "server"))]
    async fn start(data: &DataDirectory, _store_is_optional: bool) -> anyhow::Result<AdminConnection> {
        anyhow::bail!(
            "nothing runs on {}, and this pando is built without a server; give the address of one",
            data.path().display()
        )
    }

    /// Ends the session and stops the temporary server, if any.
    pub async fn close(self) -> anyhow::Result<()> {
        self.meta.close().await;
        #[cfg(feature = "server")]
        if let Some(server) = self.server {
            server.shutdown().await?;
        }
        Ok(())
    }
}

/// Fails with the cause of the outage, if a shard has no majority.
pub fn must_be_available(report: FullReport) -> anyhow::Result<()> {
    report.cluster.outage.map_or(Ok(()), |cause| Err(anyhow!(cause)))
}
