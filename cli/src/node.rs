//! `pando node list|token|add|drain|undrain|remove`: the metadata servers of a cluster.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use pando_client::report::ClusterReport;
use pando_client::{NodeChange, NodeId};
use serde_json::{Value, json};

use crate::address::{Connection, Which};
use crate::data::Data;
use crate::human::count;
use crate::output;

/// Interval between checks of a draining node.
const DRAIN_POLL: Duration = Duration::from_millis(500);

/// Show and change the nodes of a cluster
#[derive(Debug, clap::Args)]
pub struct Node {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// List the nodes with their state and replica counts
    List(Which),
    /// Print the token that new nodes need to join, from a local data directory
    Token(Folder),
    /// Print the steps to add a node
    Add(Which),
    /// Move a node's replicas elsewhere, so that it can be switched off
    Drain(Drain),
    /// Let a drained node hold replicas again
    Undrain(One),
    /// Remove a node permanently; its replicas are rebuilt on other nodes
    Remove(One),
}

#[derive(Debug, clap::Args)]
struct One {
    /// Node id, as in `pando node list`; META may also come before it
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    which: Which,
}

#[derive(Debug, clap::Args)]
struct Drain {
    #[command(flatten)]
    one: One,
    /// Return only when the node can be switched off
    #[arg(long, env = "PANDO_DRAIN_WAIT")]
    wait: bool,
    /// Time limit for --wait in seconds; the drain continues after it
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, env = "PANDO_DRAIN_TIMEOUT")]
    timeout: u64,
}

#[derive(Debug, clap::Args)]
struct Folder {
    /// Data directory of any node of the cluster [default: ~/.local/share/pando]
    #[arg(long, value_name = "DIR", env = "PANDO_DATA")]
    data: Option<PathBuf>,
}

pub async fn run(args: &Node, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        Verb::List(which) => list(which, as_json).await,
        Verb::Token(folder) => token(folder, as_json),
        Verb::Add(which) => add(which, as_json).await,
        Verb::Drain(args) if args.wait => drain_and_wait(args, as_json).await,
        Verb::Drain(args) => change(&args.one, NodeChange::Drain, as_json).await,
        Verb::Undrain(one) => change(one, NodeChange::Undrain, as_json).await,
        Verb::Remove(one) => change(one, NodeChange::Remove, as_json).await,
    }
}

async fn list(which: &Which, as_json: bool) -> anyhow::Result<ExitCode> {
    let (_, status) = which.report().await?;
    output::print(as_json, &json!(as_values(&status)), as_table(&status))?;
    crate::status::conclude(status)
}

/// Each node as JSON.
pub fn as_values(status: &ClusterReport) -> Vec<Value> {
    let map = &status.shard_map;
    let value = |node: &pando_client::NodeStatus| {
        let known = map.node(node.id);
        let labels = known.map(|n| &n.labels);
        json!({
            "id": node.id.0,
            "address": known.map(|n| &n.address),
            "up": node.replicas.is_some(),
            "draining": known.is_some_and(|n| n.draining),
            "replicas": node.replicas.as_ref().map(Vec::len),
            "leads": leads(status, node.id),
            "zone": labels.map(|l| &l.zone),
            "rack": labels.map(|l| &l.rack),
            "machine": labels.map(|l| &l.node),
            "version": status.versions.get(&node.id),
            "certificate_valid_until": status.certificate_ends.get(&node.id),
            "node": labels.map(|l| &l.node),
        })
    };
    status.nodes.iter().map(value).collect()
}

/// The nodes in columns.
pub fn as_table(status: &ClusterReport) -> output::Text {
    let mut rows = vec![["node", "address", "state", "replicas", "leads", "zone/rack/machine"].map(str::to_owned)];
    for node in &status.nodes {
        let Some(known) = status.shard_map.node(node.id) else { continue };
        let state = match (&node.replicas, known.draining) {
            (None, _) => "down",
            (Some(_), true) => "draining",
            (Some(_), false) => "up",
        };
        let labels =
            [&known.labels.zone, &known.labels.rack, &known.labels.node].map(|l| if l.is_empty() { "-" } else { l });
        rows.push([
            node.id.to_string(),
            known.address.clone(),
            state.to_owned(),
            node.replicas.as_ref().map_or_else(|| "?".to_owned(), |r| r.len().to_string()),
            leads(status, node.id).to_string(),
            labels.join("/"),
        ]);
    }
    output::columns(&rows)
}

fn leads(status: &ClusterReport, node: NodeId) -> usize {
    status.shard_map.shards.iter().filter(|shard| shard.leader == Some(node)).count()
}

fn token(folder: &Folder, as_json: bool) -> anyhow::Result<ExitCode> {
    let data = Data::at(folder.data.as_deref())?;
    data.must_exist()?;
    let Some(token) = data.token()? else {
        bail!("{} has no token yet; start its server once with this version", data.folder().display())
    };
    output::print(as_json, &json!({ "token": token }), &token)?;
    Ok(ExitCode::SUCCESS)
}

async fn add(which: &Which, as_json: bool) -> anyhow::Result<ExitCode> {
    let (_, status) = which.report().await?;
    let join = status.shard_map.nodes.iter().map(|node| node.address.as_str()).collect::<Vec<_>>().join(",");
    let command = format!("  pando server --config FILE --join {join} --token-file TOKENFILE");
    let text = output::Text::from_iter([
        "run `pando node token` on a node, save the token on the new machine in a file with mode 600, then run",
        command.as_str(),
        "where FILE contains at least: data = \"/its/own/directory\", listen = \"ITS-ADDRESS:PORT\";",
        "add --tls DIR with a certificate that `pando cert node` made, or --allow-remote if the cluster has none",
    ]);
    output::print(as_json, &json!({ "join": join }), &text)?;
    crate::status::conclude(status)
}

async fn change(one: &One, change: NodeChange, as_json: bool) -> anyhow::Result<ExitCode> {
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

async fn request(one: &One, change: NodeChange) -> anyhow::Result<(Connection, NodeId)> {
    let (which, [node]) = one.which.with_ids([&one.node])?;
    let (connection, node) = (Connection::open(&which).await?, NodeId(node.into()));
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

async fn until_drained(connection: &Connection, node: NodeId, timeout_s: u64) -> anyhow::Result<()> {
    let (begun, mut told) = (Instant::now(), 0);
    loop {
        // The shard map is known to be current only if the leader of shard 0 answered.
        if let Some(report) = connection.meta.report().await.ok().filter(|report| report.root.is_some()) {
            let (map, left) = (&report.shard_map, report.shards_needing(node));
            ensure!(
                map.node(node).is_none_or(|node| node.draining),
                "node {node} was undrained meanwhile; leave it on"
            );
            ensure!(
                map.nodes.iter().any(|other| !other.draining),
                "no node can take the replicas of node {node}; add one (`pando node add`), or run `pando node undrain {node}`"
            );
            if left == 0 {
                return Ok(());
            }
            if std::mem::replace(&mut told, left) != left {
                output::report(&format!("node {node} is draining, waiting for {}", count(left as u64, "shard")));
            }
        }
        ensure!(
            begun.elapsed().as_secs() < timeout_s,
            "node {node} is still draining after {timeout_s} s; leave it on, and see `pando status`"
        );
        tokio::time::sleep(DRAIN_POLL).await;
    }
}
