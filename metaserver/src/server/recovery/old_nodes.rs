//! Makes sure that the nodes which a recovery leaves behind have stopped, and never serve again.
//!
//! Invariant: they are retired in the store before the recovered node can serve.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use pando_rpc::{Pool, RpcError};
use pando_segments::Store;
use pando_types::NodeId;
use pando_types::request::{ReadShardMap, RequestMessage};
use pando_types::shard_map::ShardMap;
use tokio::time::Instant;

use super::RecoveryError;
use crate::cluster::owner_mark::OwnerMark;
use crate::node::peers::ASK_TIMEOUT;
use crate::server::store::RENEW_INTERVAL;

/// A node whose state changes renews its mark within this time.
const WATCH_TIME: Duration = RENEW_INTERVAL.saturating_add(Duration::from_secs(5));
/// The search for nodes that have joined after the survivor's map ends after so many unused ids.
const UNUSED_IDS_MAX: u64 = 8;

pub(in crate::server) struct OldNodes {
    nodes: BTreeMap<NodeId, OldNode>,
    /// No node has had this id, or a later one.
    pub next_id: NodeId,
}

struct OldNode {
    mark: Option<OwnerMark>,
    address: Option<String>,
}

impl OldNodes {
    /// All nodes but `survivor`, by the map and by their marks.
    pub async fn find(store: &Store, map: &ShardMap, survivor: Option<NodeId>) -> Result<OldNodes, RecoveryError> {
        let mut found = OldNodes { nodes: BTreeMap::new(), next_id: map.next_node };
        for id in map.nodes.iter().map(|node| node.id).chain((map.next_node.0..).map(NodeId)) {
            if id.0 >= found.next_id.0 + UNUSED_IDS_MAX {
                break;
            }
            let mark = OwnerMark::stored(store, id).await?;
            if mark.is_none() && map.node(id).is_none() {
                continue;
            }
            let running_at = mark.as_ref().and_then(|mark| mark.running_at.clone());
            let address = running_at.or_else(|| map.address_of(id).map(str::to_owned));
            found.nodes.insert(id, OldNode { mark, address });
            found.next_id = found.next_id.max(NodeId(id.0 + 1));
        }
        found.nodes.retain(|id, _| Some(*id) != survivor);
        Ok(found)
    }

    pub fn have_marks(&self) -> bool {
        self.nodes.values().any(|node| node.mark.is_some())
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Fails if one of them answers. Returns the time until which their marks must be watched.
    pub async fn require_silent(&self, on_watch: impl Fn(Duration)) -> Result<Instant, RecoveryError> {
        let pool = Pool::new();
        let stopped = try_join_all(self.nodes.iter().map(|(id, node)| node.is_surely_stopped(*id, &pool))).await?;
        if !stopped.contains(&false) {
            return Ok(Instant::now());
        }
        on_watch(WATCH_TIME);
        Ok(Instant::now() + WATCH_TIME)
    }

    /// Fails if one of them works behind a broken network.
    pub async fn require_idle(&self, store: &Store, until: Instant) -> Result<(), RecoveryError> {
        tokio::time::sleep_until(until).await;
        self.require_unchanged(store).await
    }

    async fn require_unchanged(&self, store: &Store) -> Result<(), RecoveryError> {
        for (id, node) in &self.nodes {
            if OwnerMark::stored(store, *id).await? != node.mark {
                return Err(RecoveryError::NodeWorks(*id));
            }
        }
        Ok(())
    }

    pub async fn retire(&self, store: &Store) -> Result<(), RecoveryError> {
        // Somebody may have started one while the shards were copied.
        self.require_unchanged(store).await?;
        for (id, node) in &self.nodes {
            store.put_owner_mark(*id, OwnerMark::retired(node.mark.as_ref()).to_text().into()).await?;
        }
        Ok(())
    }
}

impl OldNode {
    /// Needs no certificate: a refused handshake also shows that the server runs.
    async fn is_surely_stopped(&self, node: NodeId, pool: &Pool) -> Result<bool, RecoveryError> {
        if self.mark.as_ref().is_some_and(OwnerMark::is_retired) {
            return Ok(true);
        }
        let Some(address) = &self.address else { return Ok(true) };
        match pool.call(address, &RequestMessage::unrouted(ReadShardMap), ASK_TIMEOUT).await {
            Ok(_) | Err(RpcError::Untrusted { .. } | RpcError::Version { .. }) => {
                Err(RecoveryError::NodeAnswers { node, address: address.clone() })
            }
            // A refused connection proves nothing: a firewall can refuse it too.
            Err(_) => Ok(self.mark.as_ref().is_some_and(|mark| mark.running_at.is_none())),
        }
    }
}

#[cfg(test)]
mod tests {
    use pando_segments::StoreConfig;

    use super::*;

    async fn store_in(folder: &std::path::Path) -> Store {
        let url = format!("file://{}", folder.display());
        Store::open(&StoreConfig { url, s3_endpoint: None, cluster: "c".into() }).await.unwrap()
    }

    #[tokio::test]
    async fn node_that_refuses_connections_is_watched_unless_it_has_stopped_cleanly() {
        let top = tempfile::tempdir().unwrap();
        let store = store_in(top.path()).await;
        let closed_port = tokio::net::TcpSocket::new_v4().unwrap();
        closed_port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = closed_port.local_addr().unwrap().to_string();
        let map = ShardMap::single(NodeId(1), address.clone());
        for (running_at, is_watched) in [(Some(address), true), (None, false)] {
            store.put_owner_mark(NodeId(1), OwnerMark::new(1, "a".into(), running_at).to_text().into()).await.unwrap();
            let until = OldNodes::find(&store, &map, None).await.unwrap().require_silent(drop).await.unwrap();
            assert_eq!(until > Instant::now(), is_watched);
        }
    }

    #[tokio::test]
    async fn node_that_the_map_lacks_is_found_and_its_renewal_stops_the_recovery() {
        let top = tempfile::tempdir().unwrap();
        let store = store_in(top.path()).await;
        let renew = |number| store.put_owner_mark(NodeId(4), OwnerMark::new(number, "a".into(), None).to_text().into());
        renew(1).await.unwrap();
        let old = OldNodes::find(&store, &ShardMap::single(NodeId(1), "a:1".into()), Some(NodeId(1))).await.unwrap();
        assert_eq!((old.ids(), old.next_id), (vec![NodeId(4)], NodeId(5)));
        renew(2).await.unwrap();
        assert!(matches!(old.retire(&store).await, Err(RecoveryError::NodeWorks(NodeId(4)))));
        assert!(!OwnerMark::stored(&store, NodeId(4)).await.unwrap().unwrap().is_retired());
    }
}
