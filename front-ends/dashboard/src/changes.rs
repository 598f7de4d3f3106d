//! Tells what has changed between two readings of a topic. It is a pure function.
//!
//! Invariant: one comparison gives a bounded number of sentences, however large the cluster is.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::source::Topic;

/// The numbers that one sentence names.
const NAMED_MAX: usize = 5;

pub(crate) fn between(topic: Topic, before: &Value, after: &Value) -> Vec<String> {
    match topic {
        Topic::Status if before["cluster"] != after["cluster"] => vec!["Another cluster answers now.".into()],
        Topic::Status => [nodes(before, after), shards(before, after), cluster(before, after)].concat(),
        Topic::Load => {
            let old = texts(&before["evicted"]);
            let new = texts(&after["evicted"]);
            Vec::from_iter(sentence("Evicted", "session", new.difference(&old)))
        }
        Topic::Mounts => mounts(&before["sum"], &after["sum"]),
        Topic::Quotas => Vec::new(),
    }
}

fn mounts(before: &Value, after: &Value) -> Vec<String> {
    let events = [
        ("io_errors", "Calls have begun to fail with EIO.", "No call has failed with EIO for a minute."),
        ("without_store", "The object store has begun to fail.", "No mount reports a failing store any more."),
    ];
    let changed = events.into_iter().filter(|(key, _, _)| (before[key] == 0) != (after[key] == 0));
    changed.map(|(key, began, ended)| if after[key] == 0 { ended } else { began }.to_owned()).collect()
}

fn nodes(before: &Value, after: &Value) -> Vec<String> {
    let old = by_id(&before["nodes"]);
    let new = by_id(&after["nodes"]);
    let turned = |key: &'static str, value: bool| {
        let has_turned =
            |(id, node): &(&u64, &&Value)| node[key] == value && old.get(id).is_some_and(|old| old[key] != value);
        Vec::from_iter(new.iter().filter(has_turned).map(|(id, _)| *id))
    };
    let mut sentences = vec![
        sentence("Joined", "node", new.keys().filter(|id| !old.contains_key(id))),
        sentence("Removed", "node", old.keys().filter(|id| !new.contains_key(id))),
        sentence("Stopped answering", "node", turned("up", false)),
        sentence("Answers again", "node", turned("up", true)),
        sentence("Draining", "node", turned("draining", true)),
    ];
    // A node that was down had no version, so the versions of all nodes are compared.
    let versions = |nodes: &BTreeMap<u64, &Value>| {
        BTreeSet::from_iter(nodes.values().filter_map(|node| node["version"].as_str().map(String::from)))
    };
    let known = versions(&old);
    for version in versions(&new).difference(&known).filter(|_| !known.is_empty()) {
        let running = new.iter().filter(|(_, node)| node["version"] == version.as_str());
        sentences.push(sentence(&format!("Now at version {version}"), "node", running.map(|(id, _)| id)));
    }
    sentences.into_iter().flatten().collect()
}

fn shards(before: &Value, after: &Value) -> Vec<String> {
    let old = by_id(&before["shard_leaders"]);
    let new = by_id(&after["shard_leaders"]);
    let with_other_leader = |has_leader: bool| {
        let differs = |(id, shard): &(&u64, &&Value)| {
            shard["leader"].is_null() != has_leader && old.get(id).is_some_and(|old| old["leader"] != shard["leader"])
        };
        Vec::from_iter(new.iter().filter(differs).map(|(id, _)| *id))
    };
    let sentences = [
        sentence("Made by a split or a merge", "shard", new.keys().filter(|id| !old.contains_key(id))),
        sentence("No leader", "shard", with_other_leader(false)),
        sentence("New leader", "shard", with_other_leader(true)),
    ];
    sentences.into_iter().flatten().collect()
}

fn cluster(before: &Value, after: &Value) -> Vec<String> {
    let mut sentences = Vec::new();
    if after["level"].as_u64() > before["level"].as_u64() {
        sentences.push(format!("The feature level is now {}.", after["level"]));
    }
    let old = texts(&before["problem_codes"]);
    let new = texts(&after["problem_codes"]);
    sentences.extend(new.difference(&old).map(|code| format!("The problem `{code}` has begun.")));
    sentences.extend(old.difference(&new).map(|code| format!("The problem `{code}` is no longer reported.")));
    sentences
}

fn by_id(list: &Value) -> BTreeMap<u64, &Value> {
    list.as_array().into_iter().flatten().filter_map(|item| Some((item["id"].as_u64()?, item))).collect()
}

fn texts(list: &Value) -> BTreeSet<&str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Like `Joined: nodes 4, 5.` `None` if there is nothing to name.
fn sentence(event: &str, noun: &str, ids: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    let ids: Vec<String> = ids.into_iter().map(|id| id.to_string()).collect();
    match ids.len() {
        0 => None,
        1 => Some(format!("{event}: {noun} {}.", ids[0])),
        2..=NAMED_MAX => Some(format!("{event}: {noun}s {}.", ids.join(", "))),
        count => Some(format!("{event}: {noun}s {} and {} more.", ids[..NAMED_MAX].join(", "), count - NAMED_MAX)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(id: u64, version: Option<&str>) -> Value {
        json!({ "id": id, "up": version.is_some(), "draining": false, "version": version })
    }

    fn leaders(leader: Option<u64>) -> Value {
        (0..300).map(|id| json!({ "id": id, "leader": leader })).collect()
    }

    #[test]
    fn each_kind_of_change_is_one_sentence() {
        let before = json!({
            "nodes": [node(1, Some("0.3.0")), node(2, None), node(3, Some("0.3.0"))],
            "shard_leaders": leaders(Some(1)),
            "level": 3,
            "problem_codes": ["node-down"],
        });
        let after = json!({
            "nodes": [node(1, None), node(2, Some("0.4.0")), node(4, Some("0.3.0"))],
            "shard_leaders": leaders(Some(2)),
            "level": 4,
            "problem_codes": ["node-down", "replicas-down", "replicas-down"],
        });
        let expected = [
            "Joined: node 4.",
            "Removed: node 3.",
            "Stopped answering: node 1.",
            "Answers again: node 2.",
            "Now at version 0.4.0: node 2.",
            "New leader: shards 0, 1, 2, 3, 4 and 295 more.",
            "The feature level is now 4.",
            "The problem `replicas-down` has begun.",
        ];
        assert_eq!(between(Topic::Status, &before, &after), expected);
        assert_eq!(between(Topic::Status, &after, &after), [""; 0]);
        let evicted = between(Topic::Load, &json!({ "evicted": ["7"] }), &json!({ "evicted": ["7", "9"] }));
        assert_eq!(evicted, ["Evicted: session 9."]);
    }
}
