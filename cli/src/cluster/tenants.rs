//! Creates, changes and deletes tenants, for `pando tenant`.
//!
//! Invariants: no file is ever deleted. A refused creation leaves no directory behind.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use pando_client::project::{ProjectChange, ProjectReport, QosPolicy, Quota};
use pando_client::{AttrChange, Create, Errno, FileKind, FileName, InodeId, Meta, NewNode, SlotId, TenantName};

use super::owner::DirectoryOwner;
use super::{AdminConnection, tenant_pools};
use crate::output::human::count;
use crate::output::{self, escape, reported_files};

/// The mode of the directories that are made for a tenant.
const ROOT_MODE: u32 = 0o755;
/// How long the creation of a tenant waits for its count and for the search for hard links.
const LINK_SEARCH_TIME_MAX: Duration = Duration::from_secs(5);
const COUNT_POLL: Duration = Duration::from_millis(20);
/// `pando fsck` names the rest.
const LINKS_SHOWN_MAX: usize = 10;

/// The tenants that the caller may see, by name.
pub async fn list(connection: &AdminConnection) -> anyhow::Result<Vec<ProjectReport>> {
    let mut tenants = connection.watch(connection.meta.list_projects()).await?;
    tenants.retain(|report| report.project.tenant.is_some());
    tenants.sort_by(|one, other| one.project.tenant.cmp(&other.project.tenant));
    Ok(tenants)
}

pub async fn find(connection: &AdminConnection, name: &TenantName) -> anyhow::Result<ProjectReport> {
    let found = list(connection).await?.into_iter().find(|report| report.project.tenant.as_ref() == Some(name));
    found.ok_or_else(|| anyhow!("there is no tenant {name}; `pando tenant list` shows the names"))
}

/// Makes a directory the root of a new tenant, and creates it if it is missing. `settings` gets the
/// directory's present quota and policy, and returns the tenant's.
pub async fn create(
    connection: &AdminConnection,
    name: &TenantName,
    root: &Path,
    pool: Option<&str>,
    settings: impl Fn(Quota, QosPolicy) -> anyhow::Result<(Quota, QosPolicy)>,
) -> anyhow::Result<()> {
    let (meta, names) = (&connection.meta, names_of(root)?);
    // Only administrators get an answer, so others are refused before a directory is made.
    connection.watch(meta.revoked()).await?;
    let projects = connection.watch(meta.list_projects()).await?;
    let is_taken = projects.iter().any(|report| report.project.tenant.as_ref() == Some(name));
    ensure!(!is_taken, "the tenant {name} exists already; change it with `pando tenant set {name}`");

    let private_slot = match pool {
        Some(pool) => Some(connection.watch(meta.take_private_slot(pool.into())).await?),
        None => None,
    };
    let mut made = Vec::new();
    let adopt = async {
        let directory = make_directories(meta, &names, private_slot, &mut made).await?;
        let old = projects.into_iter().find(|report| report.id.directory() == directory);
        let old = old.map(|report| report.project).unwrap_or_default();
        if let Some(other) = &old.tenant {
            bail!("{} is the root of tenant {other}; give another directory with --root", escape::shell(root));
        }
        let new = settings(old.quota, old.qos)?;
        connection.watch(meta.change_project(directory, ProjectChange::Tenant(Some(name.clone())))).await?;
        Ok((directory, (old.quota, old.qos), new))
    };
    match adopt.await {
        Ok((directory, old, new)) => change(connection, directory, old, new).await,
        Err(error) => {
            for (parent, name) in made.iter().rev() {
                // This fails, as intended, if somebody has put a file there.
                meta.rmdir(*parent, name).await.ok();
            }
            Err(error)
        }
    }
}

/// Changes the owner of a new tenant's root directory, and of no file in it.
pub async fn set_owner(connection: &AdminConnection, name: &TenantName, owner: DirectoryOwner) -> anyhow::Result<()> {
    let root = find(connection, name).await?.id.directory();
    let change = AttrChange { uid: Some(owner.uid), gid: Some(owner.gid), ..AttrChange::default() };
    let changed = connection.watch(connection.meta.setattr(root, change, None)).await;
    changed.with_context(|| format!("the tenant {name} is created, but its root needs a `chown`"))?;
    Ok(())
}

/// Names the files of a new tenant that also have names outside of it.
pub async fn warn_of_crossing_links(
    connection: &AdminConnection,
    name: &TenantName,
    root: &Path,
) -> anyhow::Result<()> {
    let meta = &connection.meta;
    let directory = find(connection, name).await?.id.directory();
    if connection.watch(meta.getattr(directory)).await?.size == 0 {
        return Ok(());
    }
    let deadline = Instant::now() + LINK_SEARCH_TIME_MAX;
    let search = async {
        while find(connection, name).await.ok()?.project.state.is_counting() {
            tokio::time::sleep(COUNT_POLL).await;
        }
        meta.links_between_tenants(LINK_SEARCH_TIME_MAX).await.ok()
    };
    let Ok(Some(mut files)) = tokio::time::timeout_at(deadline.into(), search).await else {
        output::report("hard links out of the tenant are not checked yet; run `pando fsck` once its state is ready");
        return Ok(());
    };
    files.retain(|file| file.paths.iter().any(|path| path.starts_with(root)));
    for file in files.iter().take(LINKS_SHOWN_MAX) {
        output::report(&reported_files::crossing_link(file));
    }
    if files.len() > LINKS_SHOWN_MAX {
        output::report(&format!("`pando fsck` names all {} such files", files.len()));
    }
    Ok(())
}

/// Stores those settings of a directory that differ.
pub async fn change(
    connection: &AdminConnection,
    directory: InodeId,
    old: (Quota, QosPolicy),
    new: (Quota, QosPolicy),
) -> anyhow::Result<()> {
    let quota = (new.0 != old.0).then_some(ProjectChange::Quota(new.0));
    for change in quota.into_iter().chain((new.1 != old.1).then_some(ProjectChange::Qos(new.1))) {
        connection.watch(connection.meta.change_project(directory, change)).await?;
    }
    Ok(())
}

/// Deletes a tenant that is not mounted, with its settings. Unless `keeps_root` is set, its root
/// must be empty and is removed.
pub async fn delete(connection: &AdminConnection, name: &TenantName, keeps_root: bool) -> anyhow::Result<()> {
    let ProjectReport { id, project, .. } = find(connection, name).await?;
    let (meta, root) = (&connection.meta, id.directory());
    let sessions = connection.watch(meta.sessions()).await?;
    let mounted = sessions.iter().filter(|session| session.tenant.as_ref() == Some(name)).count();
    ensure!(
        mounted == 0,
        "the tenant {name} is mounted, with {}; unmount, or evict those in `pando session list --tenant {name}`",
        count(mounted, "session")
    );
    if !keeps_root {
        let is_empty = connection.watch(meta.readdir(root, None, false, 1)).await?.entries.is_empty();
        ensure!(is_empty, "the tenant {name} is not empty; delete its files first, or keep them with --keep-root");
        let snapshots = connection.watch(meta.snapshots_of_directories(vec![root])).await?;
        ensure!(
            snapshots.is_empty(),
            "the tenant {name} has snapshots; delete them first, or keep them with --keep-root"
        );
    }
    if tenant_pools::of(&tenant_pools::placement(connection).await?, id).is_some() {
        tenant_pools::set(connection, name, None).await?;
    }
    change(connection, root, (project.quota, project.qos), Default::default()).await?;
    connection.watch(meta.change_project(root, ProjectChange::Tenant(None))).await?;
    if keeps_root {
        return Ok(());
    }
    let remove = async {
        let parent = meta.parent(root).await?.inode;
        meta.rmdir(parent, &meta.name_in(parent, root).await?).await
    };
    remove
        .await
        .map_err(|error| anyhow!("the tenant {name} is deleted, but its root stays ({error}); remove it by hand"))
}

/// The names on the way to a root.
fn names_of(root: &Path) -> anyhow::Result<Vec<FileName>> {
    let wrong = || anyhow!("--root must be a path below the cluster's / without `..` or `.snap`, like /teams/vision");
    let name = |component| match component {
        Component::Normal(name) if name != ".snap" => FileName::new(name.as_bytes()).map_err(|_| wrong()),
        _ => Err(wrong()),
    };
    let names = root.strip_prefix("/").map_err(|_| wrong())?.components().map(name);
    Some(names.collect::<anyhow::Result<Vec<_>>>()?).filter(|names| !names.is_empty()).ok_or_else(wrong)
}

/// Like `mkdir -p`. Adds the parent and the name of each new directory to `made`.
async fn make_directories(
    meta: &Meta,
    names: &[FileName],
    last_slot: Option<SlotId>,
    made: &mut Vec<(InodeId, FileName)>,
) -> anyhow::Result<InodeId> {
    let (uid, gid) = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
    let mut parent = meta.root();
    for (index, name) in names.iter().enumerate() {
        let mut found = meta.lookup(parent, name).await;
        if found.as_ref().is_err_and(|error| error.errno == Errno::ENOENT) {
            let slot = last_slot.filter(|_| index + 1 == names.len());
            let node = NewNode::Directory { slot: slot.unwrap_or(parent.slot()) };
            let create = Create { parent, name: name.clone(), node, mode: ROOT_MODE, umask: 0, uid, gid };
            found = if slot.is_some() { meta.create_near(create).await } else { meta.create(create).await };
            made.extend(found.is_ok().then(|| (parent, name.clone())));
        }
        let attr = found.map_err(|error| anyhow!("cannot make the directory `{name}`: {error}"))?;
        ensure!(attr.kind == FileKind::Directory, "`{name}` is not a directory; give another path with --root");
        parent = attr.inode;
    }
    Ok(parent)
}
