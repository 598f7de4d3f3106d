//! The pools of nodes on which tenants have shards of their own.

use pando_client::TenantName;
use pando_client::placement::Placement;
use pando_client::project::ProjectId;

use super::{AdminConnection, tenants};
use crate::output;

pub async fn placement(connection: &AdminConnection) -> anyhow::Result<Placement> {
    Ok(*connection.watch(connection.meta.shard_map()).await?.placement)
}

/// The pool of a tenant.
pub fn of(placement: &Placement, tenant: ProjectId) -> Option<&str> {
    let reservation = placement.reserved.values().find(|reservation| reservation.root == tenant.directory().slot());
    reservation.map(|reservation| reservation.pool.as_str())
}

/// Moves a tenant to a pool, or back to the common nodes.
pub async fn set(connection: &AdminConnection, name: &TenantName, pool: Option<&str>) -> anyhow::Result<()> {
    let tenant = tenants::find(connection, name).await?;
    let moved = connection.meta.reserve_shards(tenant.id.directory(), pool.map(str::to_owned));
    let inodes = connection.watch(moved).await?.unwrap_or(0);
    let tenant = tenants::find(connection, name).await?;
    if inodes > tenant.used.inodes + 1 && !tenant.project.state.is_counting() {
        output::report("files of others may share these shards; only a new root that is created with --pool is apart");
    }
    Ok(())
}
