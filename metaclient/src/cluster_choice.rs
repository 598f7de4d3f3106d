//! Chooses the cluster when the configured addresses belong to different ones.
//!
//! This happens when a server starts without its disk: it founds a new, empty cluster at its old
//! address.

use std::time::Duration;

use futures::future::join_all;
use pando_types::request::ReadShardMap;
use pando_types::shard_map::{ClusterTag, ShardMap};
use pando_types::{FsError, Generation};

use super::Inner;

/// Seeds that do not answer within this time are ignored.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(500);

impl Inner {
    /// Asks all seeds for their maps, and chooses between those and `first`, the first map
    /// received.
    pub(super) async fn choose(&self, first: ShardMap) -> Result<ShardMap, FsError> {
        let seeds = self.router.seeds();
        if seeds.len() < 2 {
            return Ok(first);
        }
        let asked = seeds.iter().map(|seed| async move {
            let mut message = self.message(ReadShardMap);
            // Another cluster must not receive this cluster's generation.
            (message.cluster, message.generation) = (ClusterTag::UNKNOWN, Generation::FIRST);
            let answer = self.router.pool().call(seed, &message, ANSWER_TIME_MAX).await.ok()?;
            Some((seed.as_str(), answer.answer_to::<ReadShardMap>().ok()?))
        });
        let told: Vec<(&str, ShardMap)> = join_all(asked).await.into_iter().flatten().collect();
        choose(first, &told)
    }
}

/// Chooses the cluster whose map still lists the other cluster's servers: it is the original one.
pub(crate) fn choose(first: ShardMap, told: &[(&str, ShardMap)]) -> Result<ShardMap, FsError> {
    let names = |map: &ShardMap, address: &str| map.nodes.iter().any(|node| node.address == address);
    let mut chosen = first;
    for (address, map) in told {
        if map.cluster == chosen.cluster {
            continue;
        }
        let mut own = told.iter().filter(|(_, other)| other.cluster == chosen.cluster).map(|(address, _)| *address);
        if names(&chosen, address) {
            tracing::warn!(
                address,
                "this server is of another cluster by now; see that the disk with its data is mounted there"
            );
        } else if own.all(|own| names(map, own)) {
            chosen = map.clone();
        } else {
            let why = format!("{address} is of another cluster than the other addresses; name the servers of one");
            return Err(FsError::unavailable(why));
        }
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::NodeId;
    use pando_types::shard_map::{Labels, Node};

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
    fn a_server_that_has_founded_another_cluster_is_left_out_wherever_it_stands() {
        let (old, new) = (cluster("old", &["a:1", "b:1", "c:1"]), cluster("new", &["a:1"]));
        let told = [("a:1", new.clone()), ("b:1", old.clone()), ("c:1", old.clone())];
        for first in [&old, &new] {
            assert_eq!(choose(first.clone(), &told), Ok(old.clone()));
        }
        let other = cluster("other", &["x:1"]);
        assert!(choose(old.clone(), &[("a:1", old), ("x:1", other)]).is_err(), "two clusters");
    }
}
