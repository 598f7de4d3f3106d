//! `pando node list|token|add|drain|undrain|remove`: the metadata servers of a cluster.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use pando_client::{NodeChange, NodeId};
use serde_json::json;

use crate::cluster::drain::until_drained;
use crate::cluster::{AdminConnection, ClusterArgs, must_be_available};
use crate::data_directory::DataDirectory;
use crate::output::{self, nodes, time};

/// Show and change the nodes of a cluster
#[derive(Debug, clap::Args)]
pub struct NodeArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// List the nodes with their state and replica counts
    List(ClusterArgs),
    /// Print the token that new nodes need to join, from a local data directory
    Token(Token),
    /// Print the steps to add a node
    Add(ClusterArgs),
    /// Move a node's replicas elsewhere, so that it can be switched off
    Drain(Drain),
    /// Let a drained node hold replicas again
    Undrain(OneNode),
    /// Remove a node permanently; its replicas are rebuilt on other nodes
    #[command(alias = "delete")]
    Remove(OneNode),
}

#[derive(Debug, clap::Args)]
struct OneNode {
    /// Node id, as in `pando node list`; META may also come before it
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, clap::Args)]
struct Drain {
    #[command(flatten)]
    one: OneNode,
    /// Return only when the node can be switched off
    #[arg(long, env = "PANDO_DRAIN_WAIT")]
    wait: bool,
    /// Time limit for --wait; the drain continues after it
    #[arg(long, alias = "time-max", value_name = "TIME", value_parser = time::parse_limit)]
    #[arg(default_value = "1h", env = "PANDO_DRAIN_TIMEOUT")]
    timeout: Duration,
}

#[derive(Debug, clap::Args)]
struct Token {
    /// Data directory of any node of the cluster [default: ~/.local/share/pando]
    #[arg(long, value_name = "DIR", env = "PANDO_DATA")]
    data: Option<PathBuf>,
}

pub async fn run(args: &NodeArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        Verb::List(cluster) => list(cluster, as_json).await,
        Verb::Token(args) => token(args, as_json),
        Verb::Add(cluster) => add(cluster, as_json).await,
        Verb::Drain(args) if args.wait => drain_and_wait(args, as_json).await,
        Verb::Drain(args) => change(&args.one, NodeChange::Drain, as_json).await,
        Verb::Undrain(one) => change(one, NodeChange::Undrain, as_json).await,
        Verb::Remove(one) => change(one, NodeChange::Remove, as_json).await,
    }
}

async fn list(cluster: &ClusterArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let (_, status) = cluster.report().await?;
    output::print(as_json, &json!(nodes::as_values(&status)), nodes::as_table(&status))?;
    must_be_available(status)?;
    Ok(ExitCode::SUCCESS)
}

fn token(args: &Token, as_json: bool) -> anyhow::Result<ExitCode> {
    let data = DataDirectory::at(args.data.as_deref())?;
    data.must_exist()?;
    let Some(token) = data.token()? else {
        bail!("{} has no token yet; start its server once with this version", data.path().display())
    };
    output::print(as_json, &json!({ "token": token }), &token)?;
    Ok(ExitCode::SUCCESS)
}

async fn add(cluster: &ClusterArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let (_, status) = cluster.report().await?;
    let join = status.shard_map.nodes.iter().map(|node| node.address.as_str()).collect::<Vec<_>>().join(",");
    let command = format!("  pando server --config FILE --join {join} --token-file TOKENFILE");
    let text = output::Text::from_iter([
        "run `pando node token` on a node, save the token on the new machine in a file with mode 600, then run",
        command.as_str(),
        "where FILE contains at least: data = \"/its/own/directory\", listen = \"ITS-ADDRESS:PORT\";",
        "add --tls DIR with a certificate that `pando cert node` made, or --allow-remote if the cluster has none",
    ]);
    output::print(as_json, &json!({ "join": join }), &text)?;
    must_be_available(status)?;
    Ok(ExitCode::SUCCESS)
}

async fn change(one: &OneNode, change: NodeChange, as_json: bool) -> anyhow::Result<ExitCode> {
    let (connection, node) = request(one, change).await?;
    connection.close().await?;
    let (word, next) = match change {
        NodeChange::Drain => ("draining", "; `pando status` says when it can be switched off"),
        NodeChange::Undrain => ("taken back", ""),
        NodeChange::Remove => ("removed", "; its replicas are rebuilt on other nodes"),
    };
    output::print(as_json, &json!({ "node": node.0, "state": word }), &format!("node {node} is {word}{next}"))?;
    Ok(ExitCode::SUCCESS)
}

async fn request(one: &OneNode, change: NodeChange) -> anyhow::Result<(AdminConnection, NodeId)> {
    let (cluster, [node]) = one.cluster.with_ids([&one.node])?;
    let (connection, node) = (AdminConnection::open(&cluster).await?, NodeId(node.into()));
    connection.watch(connection.meta.change_node(node, change)).await?;
    Ok((connection, node))
}

async fn drain_and_wait(args: &Drain, as_json: bool) -> anyhow::Result<ExitCode> {
    let (connection, node) = request(&args.one, NodeChange::Drain).await?;
    connection.watch(async { Ok(until_drained(&connection, node, args.timeout).await) }).await??;
    connection.close().await?;
    let text = format!("node {node} is drained and can be switched off");
    output::print(as_json, &json!({ "node": node.0, "state": "drained" }), &text)?;
    Ok(ExitCode::SUCCESS)
}
