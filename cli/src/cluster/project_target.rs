//! Finds the directory or the tenant that `pando quota` and `pando qos` are about.
//!
//! A directory is read through its mount. A tenant, a list of the whole cluster and every change
//! need the servers.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use pando_client::Meta;
use pando_client::project::{Project, ProjectChange, ProjectId, TenantName};
use pando_workflows::project::{self, DirectoryProjects, ListedProject};

use super::{AdminConnection, ClusterArgs, UsageError, servers};
use crate::tls::TlsFlag;

/// How long a change waits for the count of its tree, so that a small tree is shown with its usage.
const COUNT_TIME_MAX: Duration = Duration::from_secs(1);
const COUNT_POLL_INTERVAL: Duration = Duration::from_millis(20);

// The flags that reach the servers. A doc comment here would become the help text of the verbs.
#[derive(Debug, clap::Args)]
struct AccessFlags {
    /// Data directory of a server on this machine; used if neither DIR nor META is given [default:
    /// ~/.local/share/pando]
    #[arg(long, value_name = "DIR", env = "PANDO_DATA")]
    data: Option<PathBuf>,
    #[command(flatten)]
    certificates: TlsFlag,
}

impl AccessFlags {
    async fn open(&self, meta: Option<&Path>) -> anyhow::Result<Meta> {
        let meta = meta.map(|meta| meta.to_string_lossy().into_owned()).or_else(|| std::env::var("PANDO_META").ok());
        let cluster = ClusterArgs { meta, data: self.data.clone(), certificates: self.certificates.clone() };
        Ok(AdminConnection::open(&cluster).await?.meta)
    }

    async fn open_at(&self, directory: &Path) -> anyhow::Result<(Meta, ProjectId)> {
        Ok(project::connect(directory, self.certificates.read()?.as_ref()).await?)
    }
}

// One directory or one tenant.
#[derive(Debug, clap::Args)]
pub struct ProjectTarget {
    /// A directory in a mount; with --tenant, HOST:PORT of metadata servers or a mount point
    #[arg(value_name = "DIR")]
    directory: Option<PathBuf>,
    /// Use the root directory of this tenant; DIR then only selects the cluster
    #[arg(long, value_name = "NAME", env = "PANDO_TARGET_TENANT")]
    tenant: Option<TenantName>,
    #[command(flatten)]
    access: AccessFlags,
}

impl ProjectTarget {
    /// The projects that contain the target.
    pub async fn read(&self) -> anyhow::Result<DirectoryProjects> {
        if self.tenant.is_none() {
            return Ok(project::above(self.directory()?)?);
        }
        let (meta, id) = self.open().await?;
        project::above_in_cluster(&meta, id).await.map_err(|error| anyhow!(error.detail))
    }

    /// Applies the change that `make` derives from the target's settings, and reads the result.
    pub async fn change(
        &self,
        make: impl FnOnce(&Project) -> anyhow::Result<ProjectChange>,
    ) -> anyhow::Result<DirectoryProjects> {
        let (meta, id) = self.open().await?;
        let own = async || {
            let reports = meta.projects_of(id.directory()).await.map_err(|error| anyhow!(error.detail))?;
            anyhow::Ok(reports.into_iter().find(|report| report.id == id).map(|report| report.project))
        };
        let change = make(&own().await?.unwrap_or_default())?;
        meta.change_project(id.directory(), change).await.map_err(|error| anyhow!(error.detail))?;
        let begun = Instant::now();
        while begun.elapsed() < COUNT_TIME_MAX && own().await?.is_some_and(|own| own.state.is_counting()) {
            tokio::time::sleep(COUNT_POLL_INTERVAL).await;
        }
        self.read().await.context("the change is made, but its result cannot be shown")
    }

    fn directory(&self) -> anyhow::Result<&Path> {
        let missing = || anyhow::Error::msg(UsageError("give a directory in a mount, or --tenant NAME".into()));
        self.directory.as_deref().ok_or_else(missing)
    }

    async fn open(&self) -> anyhow::Result<(Meta, ProjectId)> {
        let Some(tenant) = &self.tenant else { return self.access.open_at(self.directory()?).await };
        let meta = self.access.open(self.directory.as_deref()).await?;
        let reports = meta.list_projects().await.map_err(|error| anyhow!(error.detail))?;
        let root = reports.iter().find(|report| report.project.tenant.as_ref() == Some(tenant));
        Ok((meta, root.with_context(|| format!("there is no tenant {tenant}; `pando tenant list` lists them"))?.id))
    }
}

// A tree in a mount, or a whole cluster.
#[derive(Debug, clap::Args)]
pub struct ProjectScope {
    /// A directory in a mount, or HOST:PORT of metadata servers for the whole cluster [default: the
    /// server that runs on --data]
    #[arg(value_name = "DIR|META", env = "PANDO_META")]
    scope: Option<PathBuf>,
    #[command(flatten)]
    access: AccessFlags,
}

impl ProjectScope {
    fn directory(&self) -> Option<&Path> {
        self.scope.as_deref().filter(|scope| scope.to_str().and_then(servers).is_none())
    }

    /// The projects in the scope, by path.
    pub async fn list(&self) -> anyhow::Result<Vec<ListedProject>> {
        match self.directory() {
            Some(directory) => Ok(project::below(directory)?),
            None => project::all(&self.open().await?).await.map_err(|error| anyhow!(error.detail)),
        }
    }

    /// Like [`ProjectScope::list`], after the projects that contain a directory.
    pub async fn list_with_above(&self) -> anyhow::Result<Vec<ListedProject>> {
        let above = self.directory().map(project::above).transpose()?.map(|found| found.above).unwrap_or_default();
        Ok(above.into_iter().rev().chain(self.list().await?).collect())
    }

    pub async fn open(&self) -> anyhow::Result<Meta> {
        match self.directory() {
            Some(directory) => Ok(self.access.open_at(directory).await?.0),
            None => self.access.open(self.scope.as_deref()).await,
        }
    }
}
