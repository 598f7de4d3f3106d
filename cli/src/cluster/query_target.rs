//! The flags that the verbs of Data Insight share: which cluster, which directory, and for whom.
//!
//! Invariant: only root may ask as somebody else.

use std::ffi::CString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::unistd::{self, Gid};
use pando_client::pando_attributes::{PandoAttribute, RootUid};
use pando_client::path::User;
use pando_insight::job::{QueryScope, TopDirectory, WorkerLimits};
use pando_insight::place::QueryPlace;
use pando_insight::runner::QueryRunner;
use pando_process::process;

use super::mount_relay::{ClusterRoute, MountRelay};
use super::{ClusterArgs, servers};
use crate::mount_attribute;
use crate::output::{size, time};
use crate::tls::TlsFlag;

/// A worker needs this much before its first row.
const MEMORY_BYTES_MIN: u64 = 64 << 20;
/// The time of a query that a person waits for.
pub const TIME_DEFAULT: Duration = Duration::from_secs(600);

// A doc comment here would become the help text of the verbs.
#[derive(Debug, clap::Args)]
pub struct QueryTarget {
    /// A directory in a mount, or HOST:PORT[/DIRECTORY]; with --meta or --data, a directory of the
    /// file system [default: the whole file system]
    #[arg(value_name = "DIR")]
    directory: Option<String>,
    /// HOST:PORT[/DIRECTORY] of metadata servers, or a mount point [default: the server that runs
    /// on --data]
    #[arg(long, value_name = "META", env = "PANDO_META")]
    meta: Option<String>,
    /// Data directory of a server on this machine; used if no META is given [default:
    /// ~/.local/share/pando]
    #[arg(long, value_name = "DIR", env = "PANDO_DATA")]
    data: Option<PathBuf>,
    #[command(flatten)]
    certificates: TlsFlag,
    /// Show only what this user can list: a name, or UID:GID[,GID..]. Only root may use this
    #[arg(long = "as", value_name = "USER", env = "PANDO_AS")]
    user: Option<String>,
}

// A doc comment here would become the help text of the verbs.
#[derive(Debug, Default, clap::Args)]
pub struct QueryLimitFlags {
    /// Stop a query after this time [default: 10m, but 1m for `pando mcp`]
    #[arg(long, alias = "timeout", value_name = "TIME", value_parser = duration, env = "PANDO_QUERY_TIME_MAX")]
    time_max: Option<Duration>,
    /// Stop a query that needs more memory than this; at least 64M [default: 1G]
    #[arg(long, value_name = "SIZE", value_parser = memory, env = "PANDO_QUERY_MEMORY_MAX")]
    memory_max: Option<u64>,
}

/// Parses a time between a second and a year.
pub fn duration(text: &str) -> Result<Duration, &'static str> {
    let is_usable = |time: &Duration| (1..=365 * 86400).contains(&time.as_secs());
    time::parse(text).ok().filter(is_usable).ok_or("write a time from 1s to 365days, like 90s or 10m")
}

fn memory(text: &str) -> Result<u64, String> {
    Some(size::parse(text)?).filter(|bytes| *bytes >= MEMORY_BYTES_MIN).ok_or("give at least 64M".into())
}

impl QueryLimitFlags {
    /// The limits, with this time if no flag gives one.
    pub fn or(&self, time: Duration) -> WorkerLimits {
        WorkerLimits { time: self.time_max.unwrap_or(time), memory_bytes: self.memory_max.unwrap_or(1 << 30) }
    }
}

impl QueryTarget {
    pub fn has_directory(&self) -> bool {
        self.directory.is_some()
    }

    /// Finds the cluster, or a mount that asks it. Fails with the cause if it does not answer.
    pub async fn runner(&self, limits: WorkerLimits) -> anyhow::Result<QueryRunner> {
        let user = self.user()?;
        let (cluster, below) = self.cluster();
        let relay = match cluster.route()? {
            ClusterRoute::Direct(cluster) => return direct_runner(&cluster, below, user, limits).await,
            ClusterRoute::Mount(relay) => relay,
        };
        if self.user.is_some() {
            bail!("the mount at {} asks only as the caller; leave out --as, or give --tls", relay.point.display());
        }
        let (addresses, report) = relay.report()?;
        super::must_be_available(report)?;
        let (point, mut path) = split_at_mount(cluster.meta.as_deref().unwrap_or_default())?;
        path.push(below);
        let top = TopDirectory { start: None, path };
        let scope = QueryScope { addresses, tls: None, tenant: None, top, user, hides_text: false };
        let relay = Arc::new(MountRelay { point });
        Ok(QueryRunner { worker: process::insight_worker(), scope, limits, relay: Some(relay) })
    }

    /// For work that needs a connection of its own.
    pub async fn connected_runner(&self, limits: WorkerLimits) -> anyhow::Result<QueryRunner> {
        let user = self.user()?;
        let (cluster, below) = self.cluster();
        match cluster.route()? {
            ClusterRoute::Direct(with_certificates) => direct_runner(&with_certificates, below, user, limits).await,
            ClusterRoute::Mount(_) => {
                let runner = direct_runner(&cluster, below, user, limits).await;
                runner.context("a mount does not run this command for its users, so ask an administrator")
            }
        }
    }

    /// What a model or a chart is told about the questions of this target's runner.
    pub async fn place(&self, runner: &QueryRunner) -> anyhow::Result<QueryPlace> {
        let (cluster, below) = self.cluster();
        let local = cluster.meta.filter(|meta| servers(meta).is_none());
        let local = local.and_then(|meta| Path::new(&meta).join(below).canonicalize().ok());
        Ok(QueryPlace::find(runner, local.as_deref()).await?)
    }

    /// The cluster, and the relative path that follows the directory in its META.
    fn cluster(&self) -> (ClusterArgs, &str) {
        let is_cluster = |word: &&str| {
            let has_cluster = self.meta.is_some() || self.data.is_some();
            !has_cluster || servers(word).is_some() || mount_attribute::enclosing(Path::new(word)).is_some()
        };
        let (meta, below) = match self.directory.as_deref() {
            Some(word) if is_cluster(&word) => (Some(word), ""),
            other => (self.meta.as_deref(), other.unwrap_or_default()),
        };
        let cluster = ClusterArgs::new(meta.map(str::to_owned), self.data.clone(), self.certificates.clone());
        (cluster, below.trim_start_matches('/'))
    }

    fn user(&self) -> anyhow::Result<User> {
        let numbers = |groups: Vec<Gid>| groups.into_iter().map(Gid::as_raw).collect();
        let Some(wanted) = self.user.as_deref() else {
            let caller = User::new(unistd::geteuid().as_raw(), unistd::getegid().as_raw());
            return Ok(caller.with_groups(numbers(unistd::getgroups()?)));
        };
        if !unistd::geteuid().is_root() {
            bail!("only root may ask as another user; leave out --as");
        }
        let unknown = || format!("this machine has no user '{wanted}'; give a name, or numbers like 1000:100");
        if let Some((uid, gids)) = wanted.split_once(':') {
            let gids: Vec<u32> =
                gids.split(',').map(str::parse).collect::<Result<_, _>>().ok().with_context(unknown)?;
            return Ok(User::new(uid.parse().ok().with_context(unknown)?, gids[0]).with_groups(gids));
        }
        let found = wanted
            .parse()
            .map_or_else(|_| unistd::User::from_name(wanted), |uid: u32| unistd::User::from_uid(uid.into()));
        let found = found.ok().flatten().with_context(unknown)?;
        let groups = unistd::getgrouplist(&CString::new(found.name)?, found.gid)?;
        Ok(User::new(found.uid.as_raw(), found.gid.as_raw()).with_groups(numbers(groups)))
    }
}

async fn direct_runner(
    cluster: &ClusterArgs,
    below: &str,
    user: User,
    limits: WorkerLimits,
) -> anyhow::Result<QueryRunner> {
    let reached = cluster.must_reach().await?;
    reached.report.map_or(Ok(()), super::must_be_available)?;
    let mut top = cluster.meta.as_deref().map(top_of).transpose()?.unwrap_or_default();
    top.path.push(below);
    let tls = cluster.certificates.folder()?;
    let scope = QueryScope { addresses: reached.address, tls, tenant: None, top, user, hides_text: false };
    Ok(QueryRunner { worker: process::insight_worker(), scope, limits, relay: None })
}

/// The mount point that a path leads to, and the path from there.
fn split_at_mount(word: &str) -> anyhow::Result<(PathBuf, PathBuf)> {
    let path = Path::new(word).canonicalize().with_context(|| format!("cannot find {word}"))?;
    let (point, _) = mount_attribute::enclosing(&path).with_context(|| format!("{word} is not in a mount of Pando"))?;
    let below = path.strip_prefix(&point)?.to_owned();
    Ok((point, below))
}

/// The directory that an address or a path in a mount stands for.
fn top_of(meta: &str) -> anyhow::Result<TopDirectory> {
    if servers(meta).is_some() {
        return Ok(TopDirectory { start: None, path: meta.split_once('/').map_or("", |(_, path)| path).into() });
    }
    let (point, path) = split_at_mount(meta)?;
    let RootUid(root) = RootUid::parse(&pando_workflows::attributes::read(&point, PandoAttribute::RootUid.name())?)?;
    if root != 0 && unistd::geteuid().is_root() {
        bail!("the mount at {} squashes root; ask through another mount, or give HOST:PORT", point.display());
    }
    Ok(TopDirectory { start: Some(mount_attribute::origin(&point)?.inode), path })
}
