//! SetShardMap: stores the next version of the shard map.
//!
//! Not here: computing the map (the metaserver's planner).
//! Invariant: the epoch grows by one, so the second of two changes based on the same map is
//! refused.

use pando_types::shard_map::ShardMap;
use pando_types::{Errno, Reply, ShardId};

use super::OpError;
use crate::effect::Effect;
use crate::error::EngineError;
use crate::keys::shard_map;
use crate::kv::View;
use crate::txn::Txn;

/// EAGAIN unless the map has the next epoch. EINVAL for an invalid map, or outside shard 0.
pub(super) fn set<V: View>(txn: &mut Txn<'_, V>, map: &ShardMap) -> Result<Reply, OpError> {
    if txn.shard() != ShardId(0) || map.validate().is_err() {
        return Err(Errno::EINVAL.into());
    }
    let present = match txn.get(&shard_map::key())? {
        Some(value) => shard_map::decode(&value).map_err(EngineError::from)?.epoch.0,
        None => 0,
    };
    if Some(map.epoch.0) != present.checked_add(1) {
        return Err(Errno::EAGAIN.into());
    }
    txn.put(shard_map::key(), shard_map::encode(map, txn.level()));
    txn.effect(Effect::ShardMapChanged);
    Ok(Reply::Done)
}
