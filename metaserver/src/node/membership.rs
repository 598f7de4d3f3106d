//! How a node becomes and stays a member of its cluster: it founds one, joins one, or comes back.
//!
//! Not here: letting others in (`service/placement.rs`). Invariants: a cluster is founded once, by node 1 at its first start,
//! and a crash in the middle is gone on from; a node that comes back is the node it was.

use std::sync::Arc;
use std::time::Duration;

use pando_engine::read;
use pando_rpc::Pool;
use pando_types::request::{Join, MountInfo, ReadMountInfo, ReadShardMap};
use pando_types::shard_map::{ClusterTag, Labels, ShardMap};
use pando_types::{ErrorKind, FsError, NodeId, ShardId};
use tracing::{error, warn};

use super::Place;
use crate::config::Config;
use crate::data_dir::{DataDir, Identity, read_token_file};
use crate::peers::ask_leader;
use crate::placement::mover;
use crate::replicas::Replicas;
use crate::server::ServerError;
use crate::service::placement;
use crate::shard::Shard;

/// A cluster that is asked to let a node in may be electing a leader meanwhile.
const JOIN_PATIENCE: Duration = Duration::from_secs(20);
/// How often a member looks whether the map has its address.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// The node that founds a cluster.
const FOUNDER: NodeId = NodeId(1);

/// Where the cluster that is to be joined has its bytes.
pub(crate) async fn mount_info(pool: &Pool, config: &Config) -> Result<MountInfo, ServerError> {
    let answer = ask_leader(pool, &config.join, ReadMountInfo, JOIN_PATIENCE).await;
    answer.map_err(|e| ServerError::Join(e.detail))
}

/// Asks the cluster to let this node in; its directory gets the identity that the answer gives it.
pub(crate) async fn join(
    pool: &Pool,
    config: &Config,
    directory: &mut DataDir,
    address: &str,
) -> Result<ShardMap, ServerError> {
    let file = config.token_file.as_deref().ok_or_else(|| ServerError::Join("no token file is given".into()))?;
    let token = read_token_file(file)?
        .ok_or_else(|| ServerError::Join(format!("{} holds no token; `pando node token` prints it", file.display())))?;
    let (labels, object_store) = (config.labels.clone(), config.object_store.clone());
    let address = address.to_owned();
    let request = Join { token: token.clone(), node: None, address, labels, object_store };
    let answer = ask_leader(pool, &config.join, request, JOIN_PATIENCE).await;
    let joined = answer.map_err(|e| ServerError::Join(e.detail))?;
    let identity = Identity {
        cluster: joined.mount.cluster,
        node: joined.node,
        object_store: joined.mount.object_store,
        s3_endpoint: joined.mount.s3_endpoint,
    };
    directory.join(identity, token);
    Ok(joined.map)
}

/// Starts the replicas that this node has, or the first one of a new cluster.
pub(super) async fn take_place(replicas: &Replicas, place: &Place) -> Result<(), ServerError> {
    let cluster = &replicas.cluster;
    replicas.finish_removals().await?;
    let held = replicas.host.recorded()?;
    for shard in &held {
        replicas.start(*shard).await?;
    }
    replicas.start_split().await?;
    if held.is_empty() && place.founding {
        replicas.start(ShardId(0)).await?.found(FOUNDER, &place.address).await?;
    }
    if let Some(root) = replicas.shard(ShardId(0)).filter(|root| root.is_alone()) {
        return settle_alone(replicas, &root, place).await;
    }
    // Among others a node is announced in the background.
    match &place.last_map {
        Some(map) => cluster.adopt(map.clone()),
        None if held.is_empty() && cluster.map().is_err() => cluster.adopt(ask_seeds_for_map(replicas, place).await?),
        None => {}
    }
    Ok(())
}

/// For a member that has neither replicas nor a map of its own.
async fn ask_seeds_for_map(replicas: &Replicas, place: &Place) -> Result<ShardMap, ServerError> {
    let patience = if place.seeds.is_empty() { Duration::ZERO } else { JOIN_PATIENCE };
    let answer = replicas.nodes.ask_leader(&place.seeds, ReadShardMap, patience).await;
    answer.map_err(|e| ServerError::Join(format!("{}; name members in `join`", e.detail)))
}

/// A node that is the whole cluster gives it its first map, or its own address of now.
async fn settle_alone(replicas: &Replicas, root: &Shard, place: &Place) -> Result<(), ServerError> {
    root.wait_leader().await?;
    // Also for a directory of before there were maps, and for a founding that was cut off.
    if root.read(|view| read::shard_map(view)).await?.is_some() {
        placement::join(replicas, this(replicas, &place.address, &place.labels)).await?;
        return Ok(());
    }
    let mut map = ShardMap::single(FOUNDER, place.address.clone());
    map.replicas = place.replicas;
    map.cluster = ClusterTag::of(replicas.cluster.id());
    map.nodes[0].labels = place.labels.clone();
    match mover::set_map(root, map).await? {
        true => Ok(()),
        false => Err(ServerError::Bug("a new cluster has a shard map already".into())),
    }
}

fn this(replicas: &Replicas, address: &str, labels: &Labels) -> Join {
    let cluster = &replicas.cluster;
    let (token, node) = (cluster.token.clone(), Some(cluster.node));
    Join { token, node, address: address.to_owned(), labels: labels.clone(), object_store: String::new() }
}

/// Sees to it that the map has this node's address and labels; works until it is dropped.
pub(super) async fn announce(replicas: Arc<Replicas>, place: Place) {
    let Place { address, labels, .. } = place;
    loop {
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        let Ok(map) = replicas.cluster.map() else { continue };
        let known = map.node(replicas.cluster.node);
        if known.is_some_and(|node| node.address == address && node.labels == labels) {
            continue;
        }
        let others: Vec<String> = map.nodes.iter().map(|node| node.address.clone()).collect();
        let request = this(&replicas, &address, &labels);
        match replicas.nodes.ask_leader(&others, request, ANNOUNCE_INTERVAL).await {
            Ok(joined) => replicas.cluster.adopt(joined.map),
            Err(FsError { kind: ErrorKind::User, detail, .. }) => {
                error!(detail, "the cluster does not take this node back");
                tokio::time::sleep(JOIN_PATIENCE).await;
            }
            Err(error) => warn!(%error, "the cluster does not know this node's address yet"),
        }
    }
}
