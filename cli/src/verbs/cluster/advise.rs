//! `pando cluster advise`: how many nodes a cluster needs.

use std::process::ExitCode;

use pando_client::NodeId;
use pando_client::placement::PoolAdvice;
use serde_json::{Value, json};

use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output::human::count;
use crate::output::{self, Text, size};

pub(super) async fn run(cluster: &ClusterArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let connection = AdminConnection::open(cluster).await?;
    let pools = connection.watch(connection.meta.advice()).await;
    connection.close().await?;
    let pools = pools?;
    let mut text = Text::default();
    for advice in &pools {
        if !text.as_str().is_empty() {
            text.push("");
        }
        text.push(table(advice));
    }
    output::print(as_json, &pools.iter().map(as_value).collect(), text)?;
    Ok(ExitCode::SUCCESS)
}

fn table(advice: &PoolAdvice) -> Text {
    let mut rows = Vec::from_iter((!advice.pool.is_empty()).then(|| ("pool", advice.pool.clone())));
    rows.extend([
        ("nodes", advice.nodes.to_string()),
        ("load", format!("{} operations/s, for {}", advice.ops_per_second, count(advice.needed_for_load, "node"))),
        ("metadata", format!("{}, for {}", size::show(advice.state_bytes), count(advice.needed_for_data, "node"))),
        ("needed", advice.needed.to_string()),
        ("advice", action(advice)),
    ]);
    if !advice.remove.is_empty() {
        rows.push(("unused", format!("{}; see `pando node remove`", list(&advice.remove))));
    }
    output::table(&rows)
}

fn action(advice: &PoolAdvice) -> String {
    if advice.needed > advice.nodes {
        format!("add {}", count(advice.needed - advice.nodes, "node"))
    } else if !advice.drain.is_empty() {
        format!("drain {}", list(&advice.drain))
    } else if advice.is_complete {
        "keep these nodes".into()
    } else {
        "ask again; some shards have not reported their load".into()
    }
}

/// `node 4`, `nodes 4, 5`.
fn list(nodes: &[NodeId]) -> String {
    let ids = Vec::from_iter(nodes.iter().map(NodeId::to_string));
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}

fn as_value(advice: &PoolAdvice) -> Value {
    let ids = |nodes: &[NodeId]| Vec::from_iter(nodes.iter().map(|node| node.0));
    json!({
        "pool": advice.pool,
        "nodes": advice.nodes,
        "needed": advice.needed,
        "ops_per_second": advice.ops_per_second,
        "needed_for_load": advice.needed_for_load,
        "state_bytes": advice.state_bytes,
        "needed_for_data": advice.needed_for_data,
        "complete": advice.is_complete,
        "drain": ids(&advice.drain),
        "remove": ids(&advice.remove),
    })
}
