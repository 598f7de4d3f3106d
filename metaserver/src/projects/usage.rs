//! Adds up the usage of projects over all shards.
//!
//! Invariant: a sum is exact while nothing changes. It may miss changes that run at the same time.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use pando_engine::read;
use pando_types::project::{ProjectReport, Recount, Tally};
use pando_types::request::ReadTallies;
use pando_types::{FsError, InodeId, MapEpoch, ProjectId, Projects, ShardId};

use crate::node::LocalNode;

pub(crate) type Tallies = BTreeMap<ProjectId, Tally>;

/// Answers a [`ReadTallies`] at the shard's leader.
pub(crate) async fn of_shard(node: &LocalNode, request: ReadTallies) -> Result<Tallies, FsError> {
    let replica = node.leading_replica(request.shard)?;
    let mut tallies = replica.read(|view| read::tallies(view, request.shard, &replica.summary().projects)).await?;
    tallies.retain(|id, _| request.projects.is_empty() || request.projects.contains(id));
    Ok(tallies)
}

/// The figures of these projects over all shards; of all projects if none is named.
pub(crate) async fn sum(node: &LocalNode, projects: &[ProjectId]) -> Result<Tallies, FsError> {
    let map = node.cluster.map()?;
    let asked = map.shards.iter().map(|shard| async {
        let request = ReadTallies { shard: shard.id, projects: projects.to_vec() };
        match node.leader(shard.id) {
            Ok(_) => of_shard(node, request).await,
            Err(_) => node.ask_shard(shard.id, request).await,
        }
    });
    let mut sums = Tallies::new();
    for (id, tally) in try_join_all(asked).await?.into_iter().flatten() {
        sums.entry(id).or_default().add_shard(&tally);
    }
    Ok(sums)
}

/// The project of an inode and those that contain it, from the inside out.
pub(crate) async fn of_inode(node: &LocalNode, epoch: MapEpoch, inode: InodeId) -> Result<Vec<ProjectReport>, FsError> {
    let replica = node.route(epoch, inode)?.replica.clone();
    let read = replica.read_slot(inode.slot(), &|_| false, &|view, _| read::project(view, inode)).await?;
    let project = read.map_err(|error| replica.read_error(error))?;
    let table = replica.summary().projects.clone();
    // A new project is not named by its root directory at once.
    let own = Some(ProjectId::of(inode)).filter(|own| table.get(*own).is_some_and(|row| !row.state.is_ending()));
    let ids: Vec<ProjectId> = table.chain(own.unwrap_or(project)).map(|(id, _)| id).collect();
    if ids.is_empty() {
        return Ok(Vec::new());
    }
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
