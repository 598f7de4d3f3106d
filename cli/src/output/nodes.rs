//! The nodes of a cluster as a table and as JSON, for `status` and `node list`.

use pando_client::NodeId;
use pando_client::report::FullReport;
use serde_json::{Value, json};

use crate::output;

/// Each node as JSON.
pub fn as_values(status: &FullReport) -> Vec<Value> {
    let map = &status.shard_map;
    let value = |node: &pando_client::NodeStatus| {
        let mapped = map.node(node.id);
        let labels = mapped.map(|n| &n.labels);
        json!({
            "id": node.id.0,
            "address": mapped.map(|n| &n.address),
            "up": node.replicas.is_some() || status.incompatible.contains(&node.id),
            "incompatible": status.incompatible.contains(&node.id),
            "draining": mapped.is_some_and(|n| n.draining),
            "replicas": node.replicas.as_ref().map(Vec::len),
            "leads": leads(status, node.id),
            "zone": labels.map(|l| &l.zone),
            "rack": labels.map(|l| &l.rack),
            "machine": labels.map(|l| &l.node),
            "pool": labels.map(|l| &l.pool),
            "version": status.versions.get(&node.id),
            "level_max": status.levels.get(&node.id).map(|levels| levels.max.0),
            "certificate_valid_until": status.certificate_ends.get(&node.id),
            "node": labels.map(|l| &l.node),
        })
    };
    status.nodes.iter().map(value).collect()
}

/// The nodes in columns.
pub fn as_table(status: &FullReport) -> output::Text {
    let mut rows =
        vec![["node", "address", "state", "replicas", "leads", "zone/rack/machine", "version"].map(str::to_owned)];
    for node in &status.nodes {
        let Some(mapped) = status.shard_map.node(node.id) else { continue };
        let state = match (&node.replicas, mapped.draining) {
            (None, _) if status.incompatible.contains(&node.id) => "incompatible",
            (None, _) => "down",
            (Some(_), true) => "draining",
            (Some(_), false) => "up",
        };
        let labels =
            [&mapped.labels.zone, &mapped.labels.rack, &mapped.labels.node].map(|l| if l.is_empty() { "-" } else { l });
        let place = match mapped.labels.pool.as_str() {
            "" => labels.join("/"),
            pool => format!("{} (pool {pool})", labels.join("/")),
        };
        rows.push([
            node.id.to_string(),
            mapped.address.clone(),
            state.to_owned(),
            node.replicas.as_ref().map_or_else(|| "?".to_owned(), |r| r.len().to_string()),
            leads(status, node.id).to_string(),
            place,
            status.versions.get(&node.id).map_or_else(|| "?".to_owned(), String::clone),
        ]);
    }
    output::columns(&rows)
}

fn leads(status: &FullReport, node: NodeId) -> usize {
    status.shard_map.shards.iter().filter(|shard| shard.leader == Some(node)).count()
}

/// What a recovery or a restore says while it watches the old nodes.
#[cfg(feature = "server")]
pub fn watch_notice(time: std::time::Duration) -> String {
    format!("some nodes cannot be reached; unless they change a file within {} s, they count as lost", time.as_secs())
}
