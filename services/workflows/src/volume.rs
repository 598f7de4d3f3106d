//! The volumes of a container orchestrator: directories with a quota, their snapshots and clones.
//!
//! ```text
//! volumes/NAME/            has the quota, the snapshots, and the record in an attribute
//! volumes/NAME/data        what a container sees; the volume is complete once this exists
//! volumes/NAME/incomplete  a clone that is being made
//! volumes/NAME/readers/SNAPSHOT/VOLUME   a read-only volume that shows this snapshot
//! ```
//! `volumes` is in the root of the file system, or of a tenant. A container sees neither the
//! quota's directory nor its snapshots' names, so it can remove neither.
//!
//! Invariants: every function can be repeated, also after it was cut off at any point. Only a
//! directory with a record is changed. The caller runs one function at a time for each volume.

mod directory;
mod id;
mod snapshots;

use std::collections::BTreeSet;
use std::collections::HashMap;
use std::path::{Path, PathBuf};

use pando_client::{CloneProgress, Meta, Others, Pool, RetryPolicy, Tls};
use pando_types::command::{Rename, RenameMode};
use pando_types::damage::UNPUBLISHED_PREFIX;
use pando_types::project::{ProjectChange, Quota, TenantName};
use pando_types::{Errno, FsError, InodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;

use self::directory::{Directory, name_of, unless_absent};
pub use self::id::{SnapshotId, VolumeId, VolumeName};
pub use self::snapshots::VolumeSnapshot;
use crate::mount_path::SNAPSHOTS;

const VOLUMES: &str = "volumes";
const DATA: &str = "data";
const INCOMPLETE: &str = "incomplete";
const READERS: &str = "readers";
/// Users of other mounts cannot enter. A bind mount does not pass through this directory.
const VOLUMES_ACCESS: VolumeAccess = VolumeAccess { uid: 0, gid: 0, mode: 0o700 };
const OUTER_ACCESS: VolumeAccess = VolumeAccess { uid: 0, gid: 0, mode: 0o755 };

type Result<T> = std::result::Result<T, VolumeError>;

/// Each text is a sentence for the user.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NotFound(String),
    /// The name is taken by something else than was asked for.
    #[error("{0}")]
    Conflict(String),
    /// Something else must be removed or made first.
    #[error("{0}")]
    Blocked(String),
    #[error("{}", .0.detail)]
    Cluster(#[from] FsError),
}

/// The owner and the mode of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeAccess {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// What a volume begins with. This is the stored record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "origin", content = "source")]
pub enum VolumeOrigin {
    Empty,
    CloneOfVolume(VolumeId),
    CloneOfSnapshot(SnapshotId),
    /// A read-only view, which copies nothing.
    Snapshot(SnapshotId),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewVolume {
    pub id: VolumeId,
    /// `None` for no quota.
    pub bytes: Option<u64>,
    /// An existing volume with a larger quota is not this one.
    pub bytes_max: Option<u64>,
    /// For an empty volume. A clone has those of its source.
    pub access: VolumeAccess,
    pub origin: VolumeOrigin,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// From the root of its tenant.
    pub path: PathBuf,
    pub bytes: Option<u64>,
}

/// An administrator's connection, which is made at its first use.
pub struct VolumeStore {
    addresses: String,
    tls: Option<Tls>,
    meta: OnceCell<Meta>,
    tenant_roots: Mutex<HashMap<TenantName, InodeId>>,
    /// Held while a snapshot gains a reader or is deleted, and while a deleted volume is checked
    /// for snapshots. These steps involve two volumes.
    snapshot_changes: tokio::sync::Mutex<()>,
}

/// A directory in `volumes` that has a record.
struct FoundVolume<'a> {
    volumes: Directory<'a>,
    outer: Directory<'a>,
    origin: VolumeOrigin,
}

impl VolumeStore {
    pub fn new(addresses: String, tls: Option<Tls>) -> VolumeStore {
        VolumeStore {
            addresses,
            tls,
            meta: OnceCell::new(),
            tenant_roots: Mutex::default(),
            snapshot_changes: tokio::sync::Mutex::default(),
        }
    }

    /// A store with a new connection, if the cluster refuses this one for good.
    pub fn renewed(&self) -> Option<VolumeStore> {
        let is_shut_out = self.meta.get().is_some_and(Meta::is_shut_out);
        is_shut_out.then(|| VolumeStore::new(self.addresses.clone(), self.tls.clone()))
    }

    /// Ends the session.
    pub async fn close(&self) {
        if let Some(meta) = self.meta.get() {
            meta.close().await;
        }
    }

    /// Returns when the volume is complete. A clone takes time in proportion to its files.
    pub async fn create(&self, new: &NewVolume) -> Result<Volume> {
        let id = &new.id;
        if new.origin.source().is_some_and(|source| source.tenant != id.tenant) {
            let why = "the source belongs to another tenant; use the storage class of the source";
            return Err(VolumeError::Invalid(why.into()));
        }
        let top = self.top(id.tenant.as_ref()).await?.ok_or_else(|| no_tenant(id))?;
        let volumes = top.make(VOLUMES, VOLUMES_ACCESS).await?;
        let outer = volumes.make(id.name.as_str(), OUTER_ACCESS).await?;
        match outer.record().await? {
            Some(origin) if origin == new.origin => {}
            None if outer.is_empty().await? => outer.set_record(&new.origin).await?,
            Some(_) => return Err(VolumeError::Conflict(format!("volume {id} exists with another source"))),
            None => return Err(VolumeError::Conflict(format!("/{VOLUMES}/{} exists, and is no volume", id.name))),
        }
        let quota = quota_of(outer).await?;
        let existing = quota.bytes.hard;
        if let Some(bytes) = existing
            && (Some(bytes) < new.bytes || new.bytes_max.is_some_and(|max| bytes > max))
        {
            return Err(VolumeError::Conflict(format!("volume {id} exists with a size of {bytes} bytes")));
        }

        let was_complete = self.is_complete(id, outer, &new.origin).await?;
        let filled = async {
            if existing.is_none() && new.bytes.is_some() {
                set_bytes(outer, quota, new.bytes).await?;
            }
            self.fill(new, outer, was_complete).await
        };
        match filled.await {
            Ok(path) => Ok(Volume { path, bytes: existing.or(new.bytes) }),
            // After a refusal the orchestrator forgets the volume, and would never delete it.
            Err(error) if !was_complete && error.is_final() => self.delete(id).await.and(Err(error)),
            Err(error) => Err(error),
        }
    }

    async fn is_complete(&self, id: &VolumeId, outer: Directory<'_>, origin: &VolumeOrigin) -> Result<bool> {
        match origin {
            VolumeOrigin::Snapshot(snapshot) => self.has_reader(snapshot, &id.name).await,
            _ => Ok(outer.child(DATA).await?.is_some()),
        }
    }

    /// Returns the volume's path.
    async fn fill(&self, new: &NewVolume, outer: Directory<'_>, is_complete: bool) -> Result<PathBuf> {
        match &new.origin {
            VolumeOrigin::Empty => drop(outer.make(DATA, new.access).await?),
            VolumeOrigin::Snapshot(snapshot) => {
                self.add_reader(snapshot, &new.id.name).await?;
                return Ok(path_of(&snapshot.volume).join(SNAPSHOTS).join(snapshot.name.as_str()).join(DATA));
            }
            VolumeOrigin::CloneOfSnapshot(_) | VolumeOrigin::CloneOfVolume(_) if is_complete => {}
            VolumeOrigin::CloneOfSnapshot(snapshot) => {
                let source = self.must_find(&snapshot.volume).await?;
                let data = source.data_in_snapshot(snapshot.name.as_str()).await?;
                clone_into(outer, data.ok_or_else(|| snapshots::no_snapshot(snapshot))?).await?;
            }
            VolumeOrigin::CloneOfVolume(source) => {
                let data = self.freeze(source, &new.id.name).await?;
                clone_into(outer, data).await?;
            }
        }
        outer.remove_tree(INCOMPLETE).await?;
        if let VolumeOrigin::CloneOfVolume(source) = &new.origin {
            self.thaw(source, &new.id.name).await?;
        }
        Ok(path_of(&new.id).join(DATA))
    }

    /// Succeeds if there is no such volume. Its snapshots stay until they are deleted.
    pub async fn delete(&self, id: &VolumeId) -> Result<()> {
        let Some(found) = self.find(id).await? else {
            return self.remove_unrecorded(id).await;
        };
        match &found.origin {
            VolumeOrigin::Snapshot(snapshot) => self.remove_reader(snapshot, &id.name).await?,
            VolumeOrigin::CloneOfVolume(source) => self.thaw(source, &id.name).await?,
            VolumeOrigin::Empty | VolumeOrigin::CloneOfSnapshot(_) => {}
        }
        found.outer.remove_tree(INCOMPLETE).await?;
        match found.outer.remove_tree(DATA).await {
            Err(error) if error.errno == Errno::ENOTEMPTY => {
                let path = path_of(id).join(DATA);
                let why = format!("a program has made snapshots in {}; delete them first", path.display());
                return Err(VolumeError::Blocked(why));
            }
            removed => removed?,
        }
        let _changing = self.snapshot_changes.lock().await;
        found.remove_if_unused(id).await
    }

    /// A creation that was cut off before it wrote the record has left an empty directory.
    async fn remove_unrecorded(&self, id: &VolumeId) -> Result<()> {
        match self.volumes(id).await? {
            Some(volumes) => Ok(volumes.remove_if_empty(id.name.as_str()).await?),
            None => Ok(()),
        }
    }

    /// Raises the quota to at least `bytes`, and returns it.
    pub async fn expand(&self, id: &VolumeId, bytes: u64) -> Result<u64> {
        let found = self.must_find_live(id).await?;
        let quota = quota_of(found.outer).await?;
        match quota.bytes.hard {
            Some(present) if present >= bytes => Ok(present),
            _ => set_bytes(found.outer, quota, Some(bytes)).await.map(|()| bytes),
        }
    }

    /// Fails with [`VolumeError::NotFound`] unless the volume exists. Returns whether it is
    /// writable.
    pub async fn is_writable(&self, id: &VolumeId) -> Result<bool> {
        Ok(!matches!(self.must_find_live(id).await?.origin, VolumeOrigin::Snapshot(_)))
    }

    async fn meta(&self) -> Result<&Meta> {
        let connect =
            || Meta::connect_by(Pool::new().with_tls(self.tls.clone()), &self.addresses, RetryPolicy::default());
        Ok(self.meta.get_or_try_init(connect).await?)
    }

    /// The root of the file system, or of a tenant that exists.
    async fn top(&self, tenant: Option<&TenantName>) -> Result<Option<Directory<'_>>> {
        let meta = self.meta().await?;
        let Some(tenant) = tenant else { return Ok(Some(Directory { meta, inode: meta.root() })) };
        // The list of all projects asks every shard, so a known root is only checked.
        let known = self.tenant_roots.lock().get(tenant).copied();
        let reports = match known {
            Some(root) => unless_absent(meta.projects_of(root).await)?.unwrap_or_default(),
            None => Vec::new(),
        };
        let find = |reports: Vec<pando_types::project::ProjectReport>| {
            let own = reports.into_iter().find(|report| report.project.tenant.as_ref() == Some(tenant));
            own.map(|report| report.id.directory())
        };
        let root = match find(reports) {
            Some(root) => Some(root),
            None => find(meta.list_projects().await?),
        };
        self.tenant_roots.lock().extend(root.map(|root| (tenant.clone(), root)));
        Ok(root.map(|inode| Directory { meta, inode }))
    }

    async fn volumes(&self, id: &VolumeId) -> Result<Option<Directory<'_>>> {
        let Some(top) = self.top(id.tenant.as_ref()).await? else { return Ok(None) };
        Ok(top.child(VOLUMES).await?)
    }

    async fn find(&self, id: &VolumeId) -> Result<Option<FoundVolume<'_>>> {
        let Some(volumes) = self.volumes(id).await? else { return Ok(None) };
        let Some(outer) = volumes.child(id.name.as_str()).await? else { return Ok(None) };
        let origin = outer.record().await?;
        // The root user of a tenant can write a record, and must not reach into another tenant by
        // it.
        let origin = origin.filter(|origin| origin.source().is_none_or(|source| source.tenant == id.tenant));
        Ok(origin.map(|origin| FoundVolume { volumes, outer, origin }))
    }

    /// Also finds a deleted volume that still has snapshots.
    async fn must_find(&self, id: &VolumeId) -> Result<FoundVolume<'_>> {
        self.find(id).await?.ok_or_else(|| no_volume(id))
    }

    async fn must_find_live(&self, id: &VolumeId) -> Result<FoundVolume<'_>> {
        let found = self.must_find(id).await?;
        if self.is_complete(id, found.outer, &found.origin).await? { Ok(found) } else { Err(no_volume(id)) }
    }
}

impl FoundVolume<'_> {
    /// Removes what is left of a deleted volume, unless it has snapshots.
    async fn remove_if_unused(&self, id: &VolumeId) -> Result<()> {
        let Directory { meta, inode } = self.outer;
        let has_snapshots = !meta.snapshots_of_directories(vec![inode]).await?.is_empty();
        if !has_snapshots && self.outer.child(DATA).await?.is_none() {
            self.outer.remove_tree(READERS).await?;
            self.volumes.remove_if_empty(id.name.as_str()).await?;
        }
        Ok(())
    }

    async fn data_in_snapshot(&self, snapshot: &str) -> Result<Option<InodeId>> {
        let path = [SNAPSHOTS, snapshot, DATA].map(str::as_bytes);
        Ok(unless_absent(self.outer.meta.resolve(self.outer.inode, &path).await)?)
    }
}

impl VolumeOrigin {
    fn source(&self) -> Option<&VolumeId> {
        match self {
            VolumeOrigin::Empty => None,
            VolumeOrigin::CloneOfVolume(volume) => Some(volume),
            VolumeOrigin::CloneOfSnapshot(snapshot) | VolumeOrigin::Snapshot(snapshot) => Some(&snapshot.volume),
        }
    }
}

impl VolumeError {
    /// Whether a quota or a limit of the cluster is reached.
    pub fn is_out_of_room(&self) -> bool {
        matches!(self, VolumeError::Cluster(error) if [Errno::EDQUOT, Errno::ENOSPC].contains(&error.errno))
    }

    /// Whether the same call would fail again.
    fn is_final(&self) -> bool {
        !matches!(self, VolumeError::Cluster(_)) || self.is_out_of_room()
    }
}

/// Clones a directory of a snapshot, and names the copy `data` once it is complete.
async fn clone_into(outer: Directory<'_>, source: InodeId) -> Result<()> {
    // An earlier try may have left a part. It is removed name by name, which frees its quota now.
    outer.meta.remove_tree(outer.inode, &name_of(INCOMPLETE)).await?;
    let scratch = outer.make(INCOMPLETE, VOLUMES_ACCESS).await?;
    let sources = vec![(source, name_of(UNPUBLISHED_PREFIX))];
    let progress = CloneProgress::default();
    let copied =
        outer.meta.clone_trees_and_find(sources, scratch.inode, Others::Apart, &progress, &BTreeSet::new()).await?;
    outer.meta.mark_damaged_copies(&copied.damaged).await?;
    let rename = Rename {
        parent: scratch.inode,
        name: name_of(UNPUBLISHED_PREFIX),
        new_parent: outer.inode,
        new_name: name_of(DATA),
        mode: RenameMode::NoReplace,
        unheld: None,
    };
    outer.meta.rename(rename).await?;
    Ok(())
}

async fn quota_of(directory: Directory<'_>) -> Result<Quota> {
    let reports = directory.meta.projects_of(directory.inode).await?;
    let own = reports.into_iter().find(|report| report.id.directory() == directory.inode);
    Ok(own.map(|report| report.project.quota).unwrap_or_default())
}

/// Keeps the other limits, which an administrator may have set.
async fn set_bytes(directory: Directory<'_>, mut quota: Quota, bytes: Option<u64>) -> Result<()> {
    quota.bytes.hard = bytes;
    Ok(directory.meta.change_project(directory.inode, ProjectChange::Quota(quota)).await?)
}

fn path_of(id: &VolumeId) -> PathBuf {
    Path::new("/").join(VOLUMES).join(id.name.as_str())
}

fn no_volume(id: &VolumeId) -> VolumeError {
    VolumeError::NotFound(format!("there is no volume {id}"))
}

fn no_tenant(id: &VolumeId) -> VolumeError {
    let name = id.tenant.as_ref().map_or("", TenantName::as_str);
    VolumeError::Blocked(format!("there is no tenant {name}; make it with `pando tenant create {name}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_keep_their_stored_text() {
        let snapshot: SnapshotId = "red/a@s".parse().unwrap();
        for (origin, text) in [
            (VolumeOrigin::Empty, r#"{"origin":"empty"}"#),
            (VolumeOrigin::CloneOfVolume("a".parse().unwrap()), r#"{"origin":"clone_of_volume","source":"a"}"#),
            (VolumeOrigin::CloneOfSnapshot(snapshot.clone()), r#"{"origin":"clone_of_snapshot","source":"red/a@s"}"#),
            (VolumeOrigin::Snapshot(snapshot), r#"{"origin":"snapshot","source":"red/a@s"}"#),
        ] {
            assert_eq!(serde_json::to_string(&origin).unwrap(), text);
            assert_eq!(serde_json::from_str::<VolumeOrigin>(text).unwrap(), origin);
        }
    }
}
