//! Chooses the cluster when the configured addresses belong to different ones.
//!
//! This happens when a server starts without its disk: it founds a new, empty cluster at its old
//! address.

use std::time::Duration;

use futures::future::join_all;
use pando_types::FsError;
use pando_types::request::{ReadShardMap, RequestMessage};
use pando_types::shard_map::ShardMap;

use crate::router::Router;

/// Seeds that do not answer within this time are ignored.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(500);

/// Asks all seeds for their maps, and chooses between those and `first`, the first map
/// received.
pub(crate) async fn ask_seeds(router: &Router, first: ShardMap) -> Result<ShardMap, FsError> {
    let seeds = router.seeds();
    if seeds.len() < 2 {
        return Ok(first);
    }
    let requests = seeds.iter().map(|seed| async move {
        // Unrouted, because another cluster must not receive this cluster's generation.
        let message = RequestMessage::unrouted(ReadShardMap);
        let answer = router.pool().call(seed, &message, ANSWER_TIME_MAX).await.ok()?;
        Some((seed.as_str(), answer.answer_to::<ReadShardMap>().ok()?))
    });
    let maps: Vec<(&str, ShardMap)> = join_all(requests).await.into_iter().flatten().collect();
    choose(first, &maps)
}

/// Chooses the cluster whose map still lists the other cluster's servers: it is the original one.
pub(crate) fn choose(first: ShardMap, maps: &[(&str, ShardMap)]) -> Result<ShardMap, FsError> {
    let lists = |map: &ShardMap, address: &str| map.nodes.iter().any(|node| node.address == address);
    let mut chosen = first;
    for (address, map) in maps {
        if map.cluster == chosen.cluster {
            continue;
        }
        let mut chosen_seeds =
            maps.iter().filter(|(_, other)| other.cluster == chosen.cluster).map(|(address, _)| *address);
        if lists(&chosen, address) {
            tracing::warn!(address, "this server belongs to another cluster; check that its data disk is mounted");
        } else if chosen_seeds.all(|seed| lists(map, seed)) {
            chosen = map.clone();
        } else {
            let why =
                format!("{address} and the other addresses belong to different clusters; name servers of one cluster");
            return Err(FsError::unavailable(why));
        }
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::NodeId;
    use pando_types::shard_map::{ClusterTag, Labels, Node};

    fn cluster(tag: &str, addresses: &[&str]) -> ShardMap {
        let mut map = ShardMap::single(NodeId(1), addresses[0].into());
        map.cluster = ClusterTag::of(tag);
        for (at, address) in addresses.iter().enumerate().skip(1) {
            let id = NodeId(at as u64 + 1);
            map.nodes.push(Node { id, address: (*address).into(), labels: Labels::default(), draining: false });
        }
        map
    }

    #[test]
    fn server_that_founded_another_cluster_is_ignored_in_any_order() {
        let (old, new) = (cluster("old", &["a:1", "b:1", "c:1"]), cluster("new", &["a:1"]));
        let maps = [("a:1", new.clone()), ("b:1", old.clone()), ("c:1", old.clone())];
        for first in [&old, &new] {
            assert_eq!(choose(first.clone(), &maps), Ok(old.clone()));
        }
        let other = cluster("other", &["x:1"]);
        assert!(choose(old.clone(), &[("a:1", old), ("x:1", other)]).is_err(), "two clusters");
    }
}
