//! Who uses the metadata servers, and who waits for them: the figures of `pando top --cluster`.
//!
//! Invariant: a sample has at most a row per project, and [`BUSIEST_MAX`] clients and directories.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use super::{ProjectId, Projects};
use crate::ids::{InodeId, NodeId, SessionId};
use crate::limits::BUSIEST_MAX;

/// The work of one project, client or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Activity {
    /// The metadata operations that were started.
    pub operations: u64,
    /// The time that requests waited for their turn or for a limit on operations, summed.
    pub waited_us: u64,
    /// The requests that waited for a limit on operations.
    pub held_back: u64,
}

impl AddAssign for Activity {
    fn add_assign(&mut self, other: Activity) {
        self.operations = self.operations.saturating_add(other.operations);
        self.waited_us = self.waited_us.saturating_add(other.waited_us);
        self.held_back = self.held_back.saturating_add(other.held_back);
    }
}

/// The work of some shards during some time.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ActivitySample {
    /// By the innermost project with a tenant or a QoS policy. The rest is [`ProjectId::NONE`].
    pub projects: BTreeMap<ProjectId, Activity>,
    /// By session, and by the tenant's root of the files that it used.
    pub clients: BTreeMap<(SessionId, ProjectId), Activity>,
    pub directories: BTreeMap<InodeId, Activity>,
}

impl ActivitySample {
    /// Adds the work of other shards or of another time, and keeps only the busiest rows.
    pub fn merge(&mut self, other: ActivitySample) {
        add_rows(&mut self.projects, other.projects);
        add_rows(&mut self.clients, other.clients);
        add_rows(&mut self.directories, other.directories);
        self.keep_busiest(BUSIEST_MAX);
    }

    /// Drops all but the `count` busiest clients and directories.
    pub fn keep_busiest(&mut self, count: usize) {
        self.clients = busiest(&self.clients, count).into_iter().collect();
        self.directories = busiest(&self.directories, count).into_iter().collect();
    }

    /// The work of each project together with that of the projects inside it.
    pub fn nested_sums(&self, table: &Projects) -> BTreeMap<ProjectId, Activity> {
        let mut sums = BTreeMap::new();
        for (id, activity) in &self.projects {
            let outside = table.get(*id).is_none().then_some(ProjectId::NONE);
            add_rows(&mut sums, table.chain(*id).map(|(id, _)| id).chain(outside).map(|id| (id, *activity)));
        }
        sums
    }
}

/// The `count` rows with the most operations, the busiest first.
pub fn busiest<K: Copy>(rows: &BTreeMap<K, Activity>, count: usize) -> Vec<(K, Activity)> {
    let mut rows: Vec<(K, Activity)> = rows.iter().map(|(key, activity)| (*key, *activity)).collect();
    rows.sort_by_key(|(_, activity)| std::cmp::Reverse((activity.operations, activity.waited_us)));
    rows.truncate(count);
    rows
}

fn add_rows<K: Ord>(rows: &mut BTreeMap<K, Activity>, more: impl IntoIterator<Item = (K, Activity)>) {
    for (key, activity) in more {
        *rows.entry(key).or_default() += activity;
    }
}

/// The traffic of a project's clients with the object store, as they report it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Traffic {
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// The time that transfers waited for a limit on bytes, summed.
    pub waited_us: u64,
    /// The transfers that waited for a limit on bytes.
    pub held_back: u64,
}

/// The work of the whole cluster during [`crate::limits::ACTIVITY_SAMPLE_MS`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterActivity {
    pub sample: ActivitySample,
    /// Running totals since the leader of shard 0 began to lead, before and after the sample.
    pub traffic: BTreeMap<ProjectId, (Traffic, Traffic)>,
    pub table: Projects,
    /// The nodes whose work is missing, because they did not answer.
    pub silent_nodes: Vec<NodeId>,
}
