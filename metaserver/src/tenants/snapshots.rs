//! Decides which snapshots are a tenant's.
//!
//! A snapshot is the tenant's if its directory was, at the time. Snapshots of the directories above
//! the tenant's root are not. Not here: the inodes in a snapshot (`inodes.rs`).

use pando_types::request::{ChangesPage, InodeVersion, ListChanges};
use pando_types::{Errno, FsError, Generation, NamedSnapshot, Snapshot};

use super::Tenant;
use super::inodes::{NO_SNAPSHOT, live, projects_of};
use crate::node::LocalNode;
use crate::replica::Replica;

impl Tenant {
    /// The generation itself if it has a snapshot of the tenant, and otherwise [`NO_SNAPSHOT`].
    pub async fn confine_generation(
        self,
        node: &LocalNode,
        replica: &Replica,
        generation: Generation,
    ) -> Result<Generation, FsError> {
        let find = || {
            let all = &replica.summary().snapshots.live;
            all.binary_search_by_key(&generation, |snapshot| snapshot.generation).ok().map(|at| all[at])
        };
        let snapshot = match find() {
            // A new leader may not have applied the newest list yet.
            None => replica.read(|_| Ok(find())).await?,
            found => found,
        };
        let Some(snapshot) = snapshot else { return Ok(NO_SNAPSHOT) };
        self.learn_projects(node, &[snapshot]).await?;
        Ok(if self.has_snapshot(node, snapshot) { generation } else { NO_SNAPSHOT })
    }

    /// Keeps the tenant's snapshots, except those whose directory has left the tenant since.
    pub async fn retain_snapshots(
        self,
        node: &LocalNode,
        mut named: Vec<NamedSnapshot>,
    ) -> Result<Vec<NamedSnapshot>, FsError> {
        let snapshots: Vec<Snapshot> = named.iter().map(|named| named.snapshot).collect();
        self.learn_projects(node, &snapshots).await?;
        named.retain(|named| self.has_snapshot(node, named.snapshot));
        self.retain(node, named, |named| live(named.snapshot.directory)).await
    }

    /// Lists the tenant's changed directories. The cursor of the answer is only a token. One that
    /// this node does not know starts the list again.
    pub async fn list_changes(self, node: &LocalNode, request: ListChanges) -> Result<ChangesPage, FsError> {
        let (leader, known, from) = (node.leader(request.shard)?, &node.cluster.tenants, request.from);
        if self.confine_generation(node, &leader.replica, from).await? == NO_SNAPSHOT {
            return Err(FsError::user(Errno::ESTALE));
        }
        let cursor = request.cursor.and_then(|token| known.take_cursor(self.id, &token));
        let ChangesPage { directories, cursor } = leader.list_changes(ListChanges { cursor, ..request }).await?;
        let directories =
            self.retain(node, directories, |at| InodeVersion { inode: *at, snapshot: Some(from) }).await?;
        Ok(ChangesPage { directories, cursor: cursor.map(|cursor| known.hide_cursor(self.id, cursor)) })
    }

    /// Call [`Tenant::learn_projects`] first.
    fn has_snapshot(self, node: &LocalNode, snapshot: Snapshot) -> bool {
        let project = node.cluster.tenants.project_of_snapshot(snapshot);
        snapshot.generation >= self.born && project.is_some_and(|project| self.has_project(node, project))
    }

    /// Reads the projects of the snapshots' directories, unless this node remembers them.
    async fn learn_projects(self, node: &LocalNode, snapshots: &[Snapshot]) -> Result<(), FsError> {
        let known = &node.cluster.tenants;
        let top = |snapshot: &Snapshot| InodeVersion { inode: snapshot.directory, snapshot: Some(snapshot.generation) };
        let mut unknown = snapshots.to_vec();
        unknown.retain(|snapshot| snapshot.generation >= self.born && known.project_of_snapshot(*snapshot).is_none());
        if unknown.is_empty() {
            return Ok(());
        }
        let tops: Vec<InodeVersion> = unknown.iter().map(top).collect();
        let projects = projects_of(node, &tops).await?;
        for snapshot in unknown {
            if let Some(project) = projects.get(&top(&snapshot)) {
                known.remember_snapshot(snapshot, *project);
            }
        }
        Ok(())
    }
}
