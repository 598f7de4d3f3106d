//! Finds the backup of a verb: by the URL of its store, or by asking its running cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pando_client::backup_settings::StoreAddress;
use pando_client::report::FullReport;
use pando_metaserver::data_dir::{read_token, read_token_file};
use pando_metaserver::restore::{RestoreError, StoredBackup};
use tokio::task::JoinSet;

use crate::cluster::location::MetaFlag;
use crate::cluster::{AdminConnection, ClusterArgs, UsageError};
use crate::data_directory::DataDirectory;
use crate::tls::TlsFlag;

/// A new leader gives up no point for 10 s.
const PIN_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
pub struct SourceArgs {
    /// URL of the store with the backup, or HOST:PORT or a mount point of a running cluster
    /// [default: the server that runs on --data]
    #[arg(value_name = "URL|META", env = "PANDO_META")]
    source: Option<String>,
    #[command(flatten)]
    meta: MetaFlag,
    /// File with the cluster's token [default: the one in --data]
    #[arg(long, value_name = "FILE", env = "PANDO_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// Endpoint of the store with the backup, if it is S3-compatible
    #[arg(long, value_name = "URL", env = "PANDO_RESTORE_S3_ENDPOINT")]
    s3_endpoint: Option<String>,
    #[command(flatten)]
    cluster_id: ClusterIdFlag,
    /// Data directory of a server on this machine [default: ~/.local/share/pando]
    #[arg(long, value_name = "DIR", env = "PANDO_DATA")]
    data: Option<PathBuf>,
    #[command(flatten)]
    certificates: TlsFlag,
}

#[derive(Debug, clap::Args)]
pub struct ClusterIdFlag {
    /// Id of the cluster, if the token opens the backups of several clusters in the store
    #[arg(long = "cluster", value_name = "ID")]
    pub id: Option<String>,
}

impl SourceArgs {
    fn url(&self) -> Option<&str> {
        self.source.as_deref().filter(|source| source.contains("://"))
    }

    /// The cluster that is named, or else that of the mount which has `path`.
    fn cluster(&self, path: Option<&Path>) -> ClusterArgs {
        let named = self.meta.value().or(self.source.as_deref()).filter(|meta| Some(*meta) != self.url());
        ClusterArgs::new(named.map(Into::into), self.data.clone(), self.certificates.clone()).or_cluster_of(path)
    }

    pub async fn open(&self, path: Option<&Path>) -> anyhow::Result<StoredBackup> {
        let named = self.cluster_id.id.as_deref();
        if let Some(url) = self.url() {
            return self.open_at(StoreAddress { url: url.into(), s3_endpoint: None }, named).await;
        }
        let (_, report) = self.cluster(path).report().await?;
        let running = report.mount.cluster.as_str();
        ensure!(named.is_none_or(|id| id == running), "the running cluster is {running}; give the URL of the store");
        let found = self.open_at(address_of(&report), Some(running)).await;
        match found.as_ref().err().and_then(|error| error.downcast_ref()) {
            Some(RestoreError::NoBackup(_)) => {
                bail!("the cluster has no restore point; `pando backup create` makes one, or says why it cannot")
            }
            Some(RestoreError::WrongToken { .. }) => {
                bail!("the token is that of another cluster; give this one's with --token-file")
            }
            _ => found,
        }
    }

    async fn open_at(&self, mut address: StoreAddress, cluster: Option<&str>) -> anyhow::Result<StoredBackup> {
        address.s3_endpoint = self.s3_endpoint.clone().or(address.s3_endpoint);
        if let Some(file) = &self.token_file {
            return open_with_token_file(&address, file, cluster).await;
        }
        let token = read_token(&DataDirectory::at(self.data.as_deref())?.meta())?;
        let token = token.context("the backup is encrypted; give the cluster's token with --token-file")?;
        Ok(StoredBackup::find(&address, &token, cluster).await?)
    }

    /// Has the backup's cluster keep its points until the result is dropped, if it can be reached.
    pub async fn pin(&self, backup: &StoredBackup, path: Option<&Path>) -> anyhow::Result<JoinSet<()>> {
        let cluster = self.cluster(path);
        let mut task = JoinSet::new();
        let is_own = |report: &FullReport| report.mount.cluster == backup.cluster && report.root.is_some();
        if cluster.report().await.is_ok_and(|(_, report)| is_own(&report)) {
            let meta = AdminConnection::open(&cluster).await?.meta;
            meta.pin_restore_points().await.map_err(|error| anyhow::anyhow!(error.detail))?;
            task.spawn(async move {
                loop {
                    tokio::time::sleep(PIN_INTERVAL).await;
                    // If the point expires meanwhile, the files that lose their bytes are named.
                    let _ = meta.pin_restore_points().await;
                }
            });
        }
        Ok(task)
    }
}

pub async fn open_with_token_file(
    address: &StoreAddress,
    file: &Path,
    cluster: Option<&str>,
) -> anyhow::Result<StoredBackup> {
    if !address.url.contains("://") {
        bail!(UsageError("the store is not a URL; give s3://BUCKET[/PREFIX] or file:///DIRECTORY".into()));
    }
    // The path is not shown: it may be the token itself.
    let token = read_token_file(file)?
        .context("the file of --token-file is missing or empty; put the cluster's token into it")?;
    Ok(StoredBackup::find(address, &token, cluster).await?)
}

fn address_of(report: &FullReport) -> StoreAddress {
    let mount = report.mount.clone();
    let object_store =
        StoreAddress { url: mount.object_store, s3_endpoint: mount.s3_endpoint.or(mount.server_endpoint) };
    report.shard_map.backup.store.as_deref().cloned().unwrap_or(object_store)
}
