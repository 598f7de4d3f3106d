//! How this node founds, joins or rejoins a cluster.
//!
//! Not here: admitting other nodes (`placement/membership.rs`). Invariants: a cluster is founded
//! once, by node 1 at its first start; an interrupted founding resumes; a node keeps its id across
//! restarts.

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

/// How long a join is retried. The cluster may be electing a leader.
const JOIN_PATIENCE: Duration = Duration::from_secs(20);
/// How often a node checks that the map has its current address.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// The node that founds a cluster.
const FOUNDER: NodeId = NodeId(1);

/// Asks the cluster to be joined for its id and object store.
pub(crate) async fn mount_info(pool: &Pool, config: &Config) -> Result<MountInfo, ServerError> {
    let answer = ask_leader(pool, &config.join, ReadMountInfo, JOIN_PATIENCE).await;
    answer.map_err(|e| ServerError::Join(e.detail))
}

/// Joins the cluster, and gives `directory` the identity that the cluster assigns.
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
    // With other replicas, `announce` updates the map in the background.
    match &place.last_map {
        Some(map) => cluster.adopt(map.clone()),
        None if held.is_empty() && cluster.map().is_err() => cluster.adopt(ask_seeds_for_map(replicas, place).await?),
        None => {}
    }
    Ok(())
}

/// Fetches the map for a node that has neither replicas nor a saved map.
async fn ask_seeds_for_map(replicas: &Replicas, place: &Place) -> Result<ShardMap, ServerError> {
    let patience = if place.seeds.is_empty() { Duration::ZERO } else { JOIN_PATIENCE };
    let answer = replicas.nodes.ask_leader(&place.seeds, ReadShardMap, patience).await;
    answer.map_err(|e| ServerError::Join(format!("{}; name members in `join`", e.detail)))
}

/// On the only replica of shard 0, writes the first map or updates this node's address in it.
async fn settle_alone(replicas: &Replicas, root: &Shard, place: &Place) -> Result<(), ServerError> {
    root.wait_leader().await?;
    // The map is also missing in an old data directory, and after an interrupted founding.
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

/// Keeps this node's address and labels current in the map. Runs until it is dropped.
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
