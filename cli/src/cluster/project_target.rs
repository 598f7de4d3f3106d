//! Finds the directory or the tenant that `pando quota` and `pando qos` are about.
//!
//! A directory in a mount is read through that mount. A tenant, `HOST:PORT/DIRECTORY` and every
//! change need the servers.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use pando_client::Meta;
use pando_client::project::{Project, ProjectChange, ProjectId, TenantName};
use pando_workflows::WorkflowError;
use pando_workflows::project::{self, DirectoryProjects, ListedProject};

use super::location::{ClusterPath, FileLocation, MetaFlag};
use super::{AdminConnection, ClusterArgs, UsageError, root_path};
use crate::output::escape;
use crate::tls::TlsFlag;

/// How long a change waits for the count of its tree, so that a small tree is shown with its usage.
const COUNT_TIME_MAX: Duration = Duration::from_secs(1);
const COUNT_POLL_INTERVAL: Duration = Duration::from_millis(20);

// The flags that reach the servers. A doc comment here would become the help text of the verbs.
#[derive(Debug, clap::Args)]
struct AccessFlags {
    #[command(flatten)]
    meta: MetaFlag,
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
        let data = self.data.clone();
        let cluster = ClusterArgs { meta, meta_flag: self.meta.clone(), data, certificates: self.certificates.clone() };
        Ok(AdminConnection::open(&cluster).await?.meta)
    }

    async fn open_at(&self, directory: &FileLocation) -> anyhow::Result<(Meta, ProjectId)> {
        let ClusterPath { addresses, path } = match directory {
            FileLocation::Local(path) => return Ok(project::connect(path, self.certificates.read()?.as_ref()).await?),
            FileLocation::Cluster(named) => named,
        };
        ensure!(path.iter().all(|name| name != ".snap"), WorkflowError::QuotaInSnapshot(path.clone()));
        let cluster = ClusterArgs::new(Some(addresses.clone()), None, self.certificates.clone());
        let meta = AdminConnection::open(&cluster).await?.meta;
        let found = root_path::find_directory(&meta, path).await?;
        let inode = found.with_context(|| format!("{addresses} has no directory {}", escape::name(path)))?;
        Ok((meta, ProjectId::of(inode)))
    }
}

// One directory or one tenant.
#[derive(Debug, clap::Args)]
pub struct ProjectTarget {
    /// A directory in a mount, or HOST:PORT/DIRECTORY; with --tenant, HOST:PORT of metadata servers
    /// or a mount point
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
        if self.tenant.is_none()
            && let FileLocation::Local(directory) = self.directory()?
        {
            return Ok(project::above(&directory)?);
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

    fn directory(&self) -> anyhow::Result<FileLocation> {
        let missing = || anyhow::Error::msg(UsageError("give a directory in a mount, or --tenant NAME".into()));
        self.access.meta.locate(self.directory.as_deref().ok_or_else(missing)?)
    }

    async fn open(&self) -> anyhow::Result<(Meta, ProjectId)> {
        let Some(tenant) = &self.tenant else { return self.access.open_at(&self.directory()?).await };
        let meta = self.access.open(self.directory.as_deref()).await?;
        let reports = meta.list_projects().await.map_err(|error| anyhow!(error.detail))?;
        let root = reports.iter().find(|report| report.project.tenant.as_ref() == Some(tenant));
        Ok((meta, root.with_context(|| format!("there is no tenant {tenant}; `pando tenant list` lists them"))?.id))
    }
}

// A tree in a mount, or a whole cluster.
#[derive(Debug, clap::Args)]
pub struct ProjectScope {
    /// A directory in a mount, or HOST:PORT[/DIRECTORY] of metadata servers [default: the server
    /// that runs on --data]
    #[arg(value_name = "DIR|META", env = "PANDO_META")]
    scope: Option<PathBuf>,
    #[command(flatten)]
    access: AccessFlags,
}

impl ProjectScope {
    /// `None` stands for the server that runs on the data directory.
    fn location(&self) -> anyhow::Result<Option<FileLocation>> {
        let Some(flag) = self.access.meta.value() else { return Ok(self.scope.as_deref().map(FileLocation::of_meta)) };
        // The flag overrides the variable.
        let variable = std::env::var_os("PANDO_META");
        match self.scope.as_deref().filter(|scope| Some(scope.as_os_str()) != variable.as_deref()) {
            Some(directory) => self.access.meta.locate(directory).map(Some),
            None => Ok(Some(FileLocation::of_meta(flag))),
        }
    }

    /// The projects in the scope, by path.
    pub async fn list(&self) -> anyhow::Result<Vec<ListedProject>> {
        let top = match self.location()? {
            Some(FileLocation::Local(directory)) => return Ok(project::below(&directory)?),
            Some(FileLocation::Cluster(named)) => named.path,
            None => "/".into(),
        };
        let mut projects = project::all(&self.open().await?).await.map_err(|error| anyhow!(error.detail))?;
        if top != Path::new("/") {
            projects.retain(|project| project.path.as_ref().is_some_and(|path| path.starts_with(&top)));
        }
        Ok(projects)
    }

    /// Like [`ProjectScope::list`], after the projects that contain a directory.
    pub async fn list_with_above(&self) -> anyhow::Result<Vec<ListedProject>> {
        let above = match self.location()? {
            Some(FileLocation::Local(directory)) => project::above(&directory)?.above,
            Some(FileLocation::Cluster(named)) if named.path == Path::new("/") => Vec::new(),
            Some(named) => {
                let (meta, id) = self.access.open_at(&named).await?;
                project::above_in_cluster(&meta, id).await.map_err(|error| anyhow!(error.detail))?.above
            }
            None => Vec::new(),
        };
        Ok(above.into_iter().rev().chain(self.list().await?).collect())
    }

    pub async fn open(&self) -> anyhow::Result<Meta> {
        match self.location()? {
            Some(directory) => Ok(self.access.open_at(&directory).await?.0),
            None => self.access.open(None).await,
        }
    }
}
