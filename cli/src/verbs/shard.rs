//! `pando shard list|split|merge|fragment|move|transfer`: the Raft groups of a cluster.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, anyhow};
use pando_client::report::{ClusterReport, FullReport};
use pando_client::{NodeId, Replica, ShardId};
use serde_json::{Value, json};

use crate::cluster::{AdminConnection, ClusterArgs, must_be_available, root_path};
use crate::output;

/// List, split and merge shards, move their replicas, and change their leaders
#[derive(Debug, clap::Args)]
pub struct ShardArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// List the shards and their replicas
    List(ClusterArgs),
    /// Move about half of a shard to a new shard on the same nodes
    Split(Split),
    /// Replace two shards by a new one, on the nodes of the first
    Merge(Merge),
    /// Spread a directory's entries over the shards, before many clients write into it
    Fragment(Fragment),
    /// Move a replica of a shard from one node to another
    Move(Move),
    /// Make another node the leader of a shard
    Transfer(Transfer),
}

#[derive(Debug, clap::Args)]
struct Split {
    /// The shard's id
    #[arg(value_name = "SHARD")]
    shard: String,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, clap::Args)]
struct Merge {
    /// The shard that stays on its nodes
    #[arg(value_name = "SHARD")]
    shard: String,
    /// The shard that moves there
    #[arg(value_name = "OTHER")]
    other: String,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, clap::Args)]
struct Fragment {
    /// A path in a mount, HOST:PORT/DIRECTORY, or a path from the root of the file system
    #[arg(value_name = "DIRECTORY")]
    directory: String,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, clap::Args)]
struct Move {
    /// The shard's id
    #[arg(value_name = "SHARD")]
    shard: String,
    /// The node that has the replica
    #[arg(value_name = "FROM")]
    from: String,
    /// The node to move the replica to
    #[arg(value_name = "TO")]
    to: String,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, clap::Args)]
struct Transfer {
    /// The shard's id
    #[arg(value_name = "SHARD")]
    shard: String,
    /// The new leader
    #[arg(value_name = "NODE")]
    to: String,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub async fn run(args: &ShardArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        Verb::List(cluster) => list(cluster, as_json).await,
        Verb::Split(args) => split(args, as_json).await,
        Verb::Merge(args) => merge(args, as_json).await,
        Verb::Fragment(args) => fragment(args, as_json).await,
        Verb::Move(args) => move_replica(args, as_json).await,
        Verb::Transfer(transfer) => transfer_leader(transfer, as_json).await,
    }
}

async fn list(cluster: &ClusterArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let (_, status) = cluster.report().await?;
    output::print(as_json, &json!(values(&status)), table(&status))?;
    must_be_available(status)?;
    Ok(ExitCode::SUCCESS)
}

/// The replicas of a shard that answer, each with its node.
fn replicas(status: &ClusterReport, shard: ShardId) -> Vec<(NodeId, &Replica)> {
    let replicas = status
        .nodes
        .iter()
        .filter_map(|node| Some((node.id, node.replicas.as_ref()?.iter().find(|replica| replica.shard == shard)?)));
    replicas.collect()
}

fn values(status: &FullReport) -> Vec<Value> {
    let value = |shard: &pando_client::Shard| {
        let replicas: Vec<_> = replicas(status, shard.id)
            .into_iter()
            .map(|(node, r)| json!({ "node": node.0, "term": r.term, "applied": r.applied }))
            .collect();
        let members: Vec<u64> = shard.replicas.iter().map(|id| id.0).collect();
        json!({
            "id": shard.id.0,
            "leader": shard.leader.map(|id| id.0),
            "ops_per_second": load(status, shard),
            "members": members,
            "replicas": replicas,
            "state_bytes": status.shard_sizes.get(&shard.id),
            "pool": status.shard_map.placement.pool_of(shard.id),
            "merging": status.shard_map.placement.is_merging(shard.id),
        })
    };
    status.shard_map.shards.iter().map(value).collect()
}

/// The operations per second of a shard, once its leader has measured them.
fn load(status: &ClusterReport, shard: &pando_client::Shard) -> Option<u32> {
    replicas(status, shard.id).into_iter().find(|(node, _)| shard.leader == Some(*node))?.1.load
}

/// Where a shard belongs, or what becomes of it.
fn note(status: &ClusterReport, shard: ShardId) -> String {
    let placement = &status.shard_map.placement;
    match placement.pool_of(shard) {
        _ if placement.is_merging(shard) => "merging".into(),
        "" => "-".into(),
        pool => format!("pool {pool}"),
    }
}

fn table(status: &FullReport) -> output::Text {
    let mut rows =
        vec![["shard", "leader", "ops/s", "replica on node", "term", "applied", "size", "note"].map(str::to_owned)];
    for shard in &status.shard_map.shards {
        let leader = shard.leader.map_or_else(|| "-".to_owned(), |id| id.to_string());
        let load = load(status, shard).map_or_else(|| "-".to_owned(), |load| load.to_string());
        let size = status.shard_sizes.get(&shard.id).copied().map_or_else(|| "-".to_owned(), output::size::show);
        let present = replicas(status, shard.id);
        for node in &shard.replicas {
            let replica = present.iter().find(|(id, _)| id == node).map(|(_, replica)| replica);
            let [term, applied] = match replica {
                Some(replica) => [replica.term, replica.applied].map(|n| n.to_string()),
                None => ["down", "-"].map(str::to_owned),
            };
            rows.push([
                shard.id.to_string(),
                leader.clone(),
                load.clone(),
                node.to_string(),
                term,
                applied,
                size.clone(),
                note(status, shard.id),
            ]);
        }
    }
    output::columns(&rows)
}

async fn split(args: &Split, as_json: bool) -> anyhow::Result<ExitCode> {
    let (cluster, [shard]) = args.cluster.with_ids([&args.shard])?;
    let connection = AdminConnection::open(&cluster).await?;
    let split = connection.watch(connection.meta.split_shard(ShardId(shard))).await;
    connection.close().await?;
    let new = split?.shards.last().map_or(0, |shard| shard.id.0);
    let json = json!({ "shard": shard, "new": new });
    output::print(as_json, &json, &format!("shard {shard} is being split; the new shard is {new}"))?;
    Ok(ExitCode::SUCCESS)
}

async fn merge(args: &Merge, as_json: bool) -> anyhow::Result<ExitCode> {
    let (cluster, [shard, other]) = args.cluster.with_ids([&args.shard, &args.other])?;
    let connection = AdminConnection::open(&cluster).await?;
    let merged = connection.watch(connection.meta.merge_shards([ShardId(shard), ShardId(other)])).await;
    connection.close().await?;
    merged?;
    let text = format!("shards {shard} and {other} are being merged into a new shard");
    output::print(as_json, &json!({ "shards": [shard, other] }), &text)?;
    Ok(ExitCode::SUCCESS)
}

async fn fragment(args: &Fragment, as_json: bool) -> anyhow::Result<ExitCode> {
    let (cluster, directory) = args.cluster.with_directory(&args.directory);
    let cluster = cluster.or_cluster_of(Some(Path::new(directory)));
    let connection = AdminConnection::open(&cluster).await?;
    let result = async {
        let path = root_path::translate(&connection, &cluster, Path::new("/"), Path::new(directory)).await?;
        let path = path.to_str().context("the path of the directory is not UTF-8; rename it")?;
        let result = connection.watch(async { Ok(connection.meta.fragment(path).await) }).await?;
        result.map_err(|e| anyhow!("{directory}: {e}"))
    };
    let result = result.await;
    connection.close().await?;
    result?;
    let text = format!("{directory} is being spread over the shards");
    output::print(as_json, &json!({ "directory": directory }), &text)?;
    Ok(ExitCode::SUCCESS)
}

async fn move_replica(args: &Move, as_json: bool) -> anyhow::Result<ExitCode> {
    let (cluster, [shard, from, to]) = args.cluster.with_ids([&args.shard, &args.from, &args.to])?;
    let connection = AdminConnection::open(&cluster).await?;
    let result = connection.meta.move_replica(ShardId(shard), NodeId(from.into()), NodeId(to.into()));
    let result = connection.watch(result).await;
    connection.close().await?;
    result?;
    let text = format!("a replica of shard {shard} is being moved from node {from} to node {to}");
    output::print(as_json, &json!({ "shard": shard, "from": from, "to": to }), &text)?;
    Ok(ExitCode::SUCCESS)
}

async fn transfer_leader(transfer: &Transfer, as_json: bool) -> anyhow::Result<ExitCode> {
    let (cluster, [shard, to]) = transfer.cluster.with_ids([&transfer.shard, &transfer.to])?;
    let connection = AdminConnection::open(&cluster).await?;
    let (shard, to) = (ShardId(shard), NodeId(to.into()));
    let result = async {
        let leader = connection.meta.status().await?.shard_map.shard(shard).and_then(|shard| shard.leader);
        connection.meta.transfer_shard(shard, to).await.map(|()| leader)
    };
    let result = connection.watch(result).await;
    connection.close().await?;
    let text = match result? == Some(to) {
        true => format!("node {to} leads shard {shard} already"),
        false => format!("leadership of shard {shard} is being transferred to node {to}"),
    };
    output::print(as_json, &json!({ "shard": shard.0, "to": to.0 }), &text)?;
    Ok(ExitCode::SUCCESS)
}
