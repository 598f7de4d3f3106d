//! Adds up the usage of projects over all shards.
//!
//! Invariant: a sum is exact while nothing changes. It may miss changes that run at the same time.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use pando_engine::read;
use pando_types::project::{ProjectReport, Recount, Tally};
use pando_types::request::ReadTallies;
use pando_types::{FsError, InodeId, MapEpoch, ProjectId, Projects, ShardId, SlotId};

use crate::node::LocalNode;
use crate::node::reach::ShardChoice;

pub(crate) type Tallies = BTreeMap<ProjectId, Tally>;

/// Answers a [`ReadTallies`] at the shard's leader.
pub(crate) async fn of_shard(node: &LocalNode, request: ReadTallies) -> Result<Tallies, FsError> {
    let replica = node.leading_replica(request.shard)?;
    replica.require_slot_count(request.slot_count)?;
    let mut tallies = replica.read(|view| read::tallies(view, request.shard, &replica.summary().projects)).await?;
    replica.require_slot_count(request.slot_count)?;
    tallies.retain(|id, _| request.projects.is_empty() || request.projects.contains(id));
    Ok(tallies)
}

/// The figures of these projects over all shards; of all projects if none is named.
pub(crate) async fn sum(node: &LocalNode, projects: &[ProjectId]) -> Result<Tallies, FsError> {
    let mut sums = Tallies::new();
    for (id, tally) in by_shard(node, projects).await?.into_values().flatten() {
        sums.entry(id).or_default().add_shard(&tally);
    }
    Ok(sums)
}

/// Leaves out the shards that are down, if the named projects do not need them.
pub(super) async fn by_shard(node: &LocalNode, projects: &[ProjectId]) -> Result<BTreeMap<ShardId, Tallies>, FsError> {
    let map = node.cluster.map()?;
    let ShardChoice { asked, skipped } = node.choose_shards(&map);
    match skipped.first() {
        Some(shard) if projects.is_empty() => return Err(FsError::shard_down(*shard)),
        Some(_) => node.require_outside(&map, &skipped, &roots(&node.cluster.tenants.table(), projects)).await?,
        None => {}
    }
    let answers = asked.iter().map(|(shard, slot_count)| async {
        let request = ReadTallies { shard: *shard, projects: projects.to_vec(), slot_count: Some(*slot_count) };
        match node.leader(*shard) {
            Ok(_) => of_shard(node, request).await,
            Err(_) => node.ask_shard(*shard, request).await,
        }
    });
    let answers = try_join_all(answers).await?;
    Ok(asked.into_keys().zip(answers).collect())
}

/// The slots of the roots of these projects, and of all projects that they pay for.
pub(super) fn roots(table: &Projects, projects: &[ProjectId]) -> Vec<SlotId> {
    let paid = table.rows.keys().filter(|id| table.payers(**id).iter().any(|payer| projects.contains(payer)));
    paid.chain(projects).map(|id| id.directory().slot()).collect()
}

/// The project of an inode and those that contain it, from the inside out.
/// It ends with `outermost`, if that is among them.
pub(crate) async fn of_inode(
    node: &LocalNode,
    epoch: MapEpoch,
    inode: InodeId,
    outermost: ProjectId,
) -> Result<Vec<ProjectReport>, FsError> {
    let replica = node.route(epoch, inode)?.replica.clone();
    let read = replica.read_slot(inode.slot(), &|_| false, &|view, _| read::project(view, inode)).await?;
    let project = read.map_err(|error| replica.read_error(error))?;
    let table = replica.summary().projects.clone();
    // A new project is not named by its root directory at once.
    let own = Some(ProjectId::of(inode)).filter(|own| table.get(*own).is_some_and(|row| !row.state.is_ending()));
    let mut ids: Vec<ProjectId> = table.chain(own.unwrap_or(project)).map(|(id, _)| id).collect();
    if let Some(last) = ids.iter().position(|id| *id == outermost) {
        ids.truncate(last + 1);
    }
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    Ok(reports(&table, &ids, &sum(node, &ids).await?))
}

/// The projects of a tenant, by this node's table. This needs no shard but the tenant's own.
pub(crate) async fn of_tenant(node: &LocalNode, root: ProjectId) -> Result<Vec<ProjectReport>, FsError> {
    let table = node.cluster.tenants.table();
    let ids = Vec::from_iter(table.rows.keys().copied().filter(|id| table.chain(*id).any(|(above, _)| above == root)));
    Ok(reports(&table, &ids, &sum(node, &ids).await?))
}

/// All projects. Runs on the leader of shard 0.
pub(crate) async fn list(node: &LocalNode) -> Result<Vec<ProjectReport>, FsError> {
    let (table, _) = super::table::current(node).await?;
    let ids: Vec<ProjectId> = table.rows.keys().copied().collect();
    Ok(reports(&table, &ids, &sum(node, &[]).await?))
}

fn reports(table: &Projects, ids: &[ProjectId], sums: &Tallies) -> Vec<ProjectReport> {
    let report = |id: &ProjectId| {
        let project = table.get(*id).filter(|row| !row.state.is_ending())?.clone();
        Some(ProjectReport { id: *id, project, used: sums.get(id).copied().unwrap_or_default().used.amount() })
    };
    ids.iter().filter_map(report).collect()
}

/// Counts every inode of a shard that this node leads.
pub(crate) async fn recount(node: &LocalNode, shard: ShardId) -> Result<BTreeMap<ProjectId, Recount>, FsError> {
    node.leading_replica(shard)?.read_long(move |view| read::recount(view, shard)).await
}
