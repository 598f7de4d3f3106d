//! Changes the table of projects in shard 0, and sends it to the other shards.
//!
//! Invariant: every shard has one version before the next is made. So each shard takes part in
//! every step of a project's life, in order.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use pando_engine::read;
use pando_types::limits::PROJECT_DEPTH_MAX;
use pando_types::project::Project;
use pando_types::shard_map::ShardMap;
use pando_types::{Command, Errno, FeatureLevel, FsError, ProjectId, Projects, Reply, ShardId};

use crate::node::LocalNode;
use crate::placement::map::refused;

/// The newest table and shard map. Fails unless this node leads shard 0.
pub(super) async fn current(node: &LocalNode) -> Result<(Arc<Projects>, ShardMap), FsError> {
    let root = node.leading_replica(ShardId(0))?;
    let map = root.read(|view| read::shard_map(view)).await?;
    Ok((root.summary().projects.clone(), map.ok_or_else(|| FsError::unavailable("the cluster is being created"))?))
}

/// Changes the table on the leader of shard 0, and returns it once every shard has it. `change`
/// must raise the version, as [`Projects::edit`] does, unless it changes nothing.
pub(crate) async fn edit(
    node: &LocalNode,
    change: impl FnOnce(&mut Projects) -> Result<(), FsError>,
) -> Result<Arc<Projects>, FsError> {
    let mut sent = node.projects.sent.lock().await;
    let (old, map) = current(node).await?;
    send(node, &old, &map, &mut sent).await?;
    let mut new = Projects::clone(&old);
    change(&mut new)?;
    if new.version == old.version {
        return Ok(old);
    }
    let level = node.cluster.level.present();
    if level < FeatureLevel::PROJECTS {
        return Err(refused(Errno::EOPNOTSUPP, &FeatureLevel::PROJECTS.needed_for("this setting", level)));
    }
    check_depth(&new)?;
    // A version that only some shards have would stop the rounds of the quotas that it changes.
    if let Some(down) = node.choose_shards(&map).skipped.first() {
        return Err(FsError::shard_down(*down));
    }
    // Several edits make one version.
    new.version = old.version + 1;
    new.rows.values_mut().for_each(|row| row.epoch = row.epoch.min(new.version));
    let command = Command::SetProjects(Box::new(new.clone()));
    if node.leading_replica(ShardId(0))?.proposer.propose_own(command).await? != Reply::Done {
        return Err(FsError::unavailable("the table of projects is being changed concurrently"));
    }
    node.projects.table_changed.notify_one();
    // Read the map again: a shard that was split off meanwhile has copied the old table.
    send(node, &new, &current(node).await?.1, &mut sent).await?;
    Ok(Arc::new(new))
}

/// Changes a project, unless another task has changed its state or its move since it was `seen`.
pub(super) async fn edit_row(
    node: &LocalNode,
    (id, seen): (ProjectId, &Project),
    change: impl FnOnce(&mut Project),
) -> Result<Arc<Projects>, FsError> {
    edit(node, |table| match table.get(id) {
        Some(row) if (row.state, row.moving, row.has_settings()) == (seen.state, seen.moving, seen.has_settings()) => {
            table.edit(id, change);
            Ok(())
        }
        _ => Err(FsError::unavailable("the project is being changed concurrently")),
    })
    .await
}

/// The newest table, after every shard has received it.
pub(super) async fn spread(node: &LocalNode) -> Result<Arc<Projects>, FsError> {
    let mut sent = node.projects.sent.lock().await;
    let (table, map) = current(node).await?;
    send(node, &table, &map, &mut sent).await.map(|()| table)
}

async fn send(
    node: &LocalNode,
    table: &Projects,
    map: &ShardMap,
    sent: &mut BTreeMap<ShardId, u64>,
) -> Result<(), FsError> {
    if table.version == 0 {
        return Ok(());
    }
    let others = map.shards.iter().filter(|shard| shard.id != ShardId(0));
    let missing = Vec::from_iter(others.map(|shard| shard.id).filter(|id| sent.get(id) != Some(&table.version)));
    let sends = missing.iter().map(|shard| node.propose_part(*shard, Command::SetProjects(Box::new(table.clone()))));
    let results = join_all(sends).await;
    sent.retain(|shard, _| map.shard(*shard).is_some());
    sent.extend(missing.iter().zip(&results).filter(|(_, result)| result.is_ok()).map(|(id, _)| (*id, table.version)));
    results.into_iter().try_for_each(|result| result.map(drop))
}

/// ELOOP if projects are nested too deeply, or in a circle.
pub(super) fn check_depth(table: &Projects) -> Result<(), FsError> {
    let is_whole = |id: &ProjectId| table.chain(*id).last().is_none_or(|(_, top)| table.get(top.parent).is_none());
    match table.rows.keys().all(is_whole) {
        true => Ok(()),
        false => Err(refused(
            Errno::ELOOP,
            &format!("at most {PROJECT_DEPTH_MAX} directories with a quota or policy may be inside each other"),
        )),
    }
}
