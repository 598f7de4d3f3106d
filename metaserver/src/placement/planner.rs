//! Decides on which nodes the replicas should be, a few small steps at a time. Pure.
//!
//! Not here: leaders (`leaders.rs`), splits and merges (`resize.rs`). Invariants: a balanced
//! cluster gets no step; two replicas share a fault domain only if there are too few domains; no
//! shard waits for a fault of another.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pando_types::shard_map::{Labels, Node, Shard, ShardMap};
use pando_types::{NodeId, ShardId};

use crate::node::health::ClusterHealth;

/// The most replicas that are on their way to one node, and from one leader.
const TRANSFERS_PER_NODE_MAX: usize = 2;
/// Each step for balance looks at all replicas.
const BALANCE_STEPS_MAX: usize = 16;
/// A node that falls silent before it votes has nothing worth waiting for.
const NEWCOMER_SILENCE_MAX: Duration = Duration::from_secs(30);

/// The new replicas of the shards that should change.
pub(super) fn next(map: &ShardMap, health: &ClusterHealth, dead: &BTreeSet<NodeId>) -> BTreeMap<ShardId, Vec<NodeId>> {
    let mut plan = Plan::new(map, health, dead);
    // Those that have lost a replica come first.
    let (stable, others): (Vec<_>, Vec<_>) = map.shards.iter().partition(|shard| health.is_stable(shard));
    for shard in others.iter().chain(&stable) {
        if let Some(replicas) = plan.step(shard) {
            plan.take(shard, replicas);
        }
    }
    for pair in &map.placement.merging {
        if let [Some(first), Some(second)] = pair.map(|id| map.shard(id))
            && plan.is_at_rest(first)
            && plan.is_at_rest(second)
            && first.replicas != second.replicas
            && plan.step(first).is_none()
        {
            plan.take(second, first.replicas.clone());
        }
    }
    for _ in 0..BALANCE_STEPS_MAX {
        let Some((shard, replicas)) = plan.balance(&stable) else { break };
        plan.take(shard, replicas);
    }
    plan.changes
}

struct Plan<'a> {
    map: &'a ShardMap,
    health: &'a ClusterHealth,
    dead: &'a BTreeSet<NodeId>,
    /// The nodes that can take a replica.
    usable: Vec<&'a Node>,
    held: Counts,
    receiving: Counts,
    sending: Counts,
    changes: BTreeMap<ShardId, Vec<NodeId>>,
}

#[derive(Default)]
struct Counts(BTreeMap<NodeId, usize>);

impl Counts {
    fn of(&self, node: NodeId) -> usize {
        self.0.get(&node).copied().unwrap_or(0)
    }

    fn add(&mut self, node: NodeId) {
        *self.0.entry(node).or_default() += 1;
    }
}

/// How badly a node suits a replica. The fields are compared in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Misfit {
    is_outside_pool: bool,
    is_in_other_pool: bool,
    shared_domains: (usize, usize, usize),
}

impl<'a> Plan<'a> {
    fn new(map: &'a ShardMap, health: &'a ClusterHealth, dead: &'a BTreeSet<NodeId>) -> Plan<'a> {
        let is_usable =
            |node: &&Node| !node.draining && health.live.contains_key(&node.id) && !health.is_low_on_space(node.id);
        let mut plan = Plan {
            map,
            health,
            dead,
            usable: map.nodes.iter().filter(is_usable).collect(),
            held: Counts::default(),
            receiving: Counts::default(),
            sending: Counts::default(),
            changes: BTreeMap::new(),
        };
        for shard in &map.shards {
            for node in &shard.replicas {
                plan.held.add(*node);
                if plan.is_newcomer(shard, *node) && health.live.contains_key(node) {
                    plan.count_transfer(shard, *node);
                }
            }
        }
        plan
    }

    fn is_newcomer(&self, shard: &Shard, node: NodeId) -> bool {
        self.health.leader(shard.id).is_some_and(|leader| !leader.voters.contains(&node))
    }

    fn sender(&self, shard: &Shard) -> Option<NodeId> {
        self.health.leader(shard.id)?.leader
    }

    fn count_transfer(&mut self, shard: &Shard, to: NodeId) {
        self.receiving.add(to);
        if let Some(leader) = self.sender(shard) {
            self.sending.add(leader);
        }
    }

    /// A group changes all its voters at once, so its own transfers must not hold it up.
    fn may_transfer(&self, shard: &Shard, to: NodeId) -> bool {
        let is_moving = shard.replicas.iter().any(|node| self.is_newcomer(shard, *node));
        let may_send = |leader| is_moving || self.sending.of(leader) < TRANSFERS_PER_NODE_MAX;
        self.receiving.of(to) < TRANSFERS_PER_NODE_MAX && self.sender(shard).is_some_and(may_send)
    }

    fn is_at_rest(&self, shard: &Shard) -> bool {
        !self.changes.contains_key(&shard.id) && self.health.is_stable(shard)
    }

    /// Adds a step, unless it must wait for other transfers.
    fn take(&mut self, shard: &Shard, replicas: Vec<NodeId>) {
        let added = Vec::from_iter(replicas.iter().copied().filter(|node| !shard.replicas.contains(node)));
        if !added.iter().all(|node| self.may_transfer(shard, *node)) {
            return;
        }
        for node in added {
            self.held.add(node);
            self.count_transfer(shard, node);
        }
        for node in shard.replicas.iter().filter(|node| !replicas.contains(node)) {
            self.held.0.entry(*node).and_modify(|count| *count -= 1);
        }
        self.changes.insert(shard.id, replicas);
    }

    fn labels(&self, nodes: &[NodeId]) -> Vec<&'a Labels> {
        nodes.iter().filter_map(|id| self.map.node(*id)).map(|node| &node.labels).collect()
    }

    fn misfit(&self, shard: &Shard, labels: &Labels, others: &[&Labels]) -> Misfit {
        let is_outside_pool = labels.pool != self.map.placement.pool_of(shard.id);
        let is_in_other_pool = is_outside_pool && !labels.pool.is_empty();
        Misfit { is_outside_pool, is_in_other_pool, shared_domains: shared_domains(labels, others) }
    }

    fn misfit_among(&self, shard: &Shard, node: NodeId, replicas: &[NodeId]) -> Misfit {
        let others = self.labels(&without(replicas, node));
        self.map.node(node).map_or(Misfit::default(), |node| self.misfit(shard, &node.labels, &others))
    }

    /// The best node for a further replica beside those that `stay`.
    fn newcomer(&self, shard: &Shard, stay: &[NodeId]) -> Option<NodeId> {
        let others = self.labels(stay);
        let free = self.usable.iter().filter(|node| !shard.replicas.contains(&node.id));
        let best = free.min_by_key(|node| {
            let is_busy = self.receiving.of(node.id) >= TRANSFERS_PER_NODE_MAX;
            (self.misfit(shard, &node.labels, &others), is_busy, self.held.of(node.id), node.id)
        });
        best.map(|node| node.id)
    }

    fn is_lost(&self, shard: &Shard, node: NodeId) -> bool {
        self.dead.contains(&node)
            || (self.health.is_silent_for(node, NEWCOMER_SILENCE_MAX) && self.is_newcomer(shard, node))
    }

    /// The shard's next set of replicas, if it must change.
    fn step(&self, shard: &Shard) -> Option<Vec<NodeId>> {
        let (stay, leave): (Vec<NodeId>, Vec<NodeId>) =
            shard.replicas.iter().partition(|id| self.map.node(**id).is_some_and(|node| !node.draining));
        // Without a replacement a dead node keeps its vote, because it may return.
        if let Some(lost) = stay.iter().copied().find(|node| self.is_lost(shard, *node))
            && let Some(newcomer) = self.newcomer(shard, &without(&stay, lost))
        {
            return Some(with(&without(&shard.replicas, lost), newcomer));
        }
        let free = self.usable.iter().filter(|node| !stay.contains(&node.id)).count();
        let wanted = wanted(usize::from(self.map.replicas), stay.len(), free);
        if stay.len() < wanted
            && let Some(newcomer) = self.newcomer(shard, &stay)
        {
            return Some(with(&shard.replicas, newcomer));
        }
        if !stay.is_empty()
            && let Some(leaver) = leave.first()
        {
            return Some(without(&shard.replicas, *leaver));
        }
        // The newest node loses a tie.
        let (misfit, worst) = stay.iter().map(|node| (self.misfit_among(shard, *node, &stay), *node)).max()?;
        let others = without(&stay, worst);
        if stay.len() > wanted {
            return Some(others);
        }
        if misfit == Misfit::default() || !self.health.is_stable(shard) {
            return None;
        }
        let better = self.newcomer(shard, &others).filter(|node| self.misfit_among(shard, *node, &others) < misfit)?;
        Some(with(&others, better))
    }

    /// Moves a replica to a node that has at least two fewer, unless that suits it less.
    fn balance(&self, stable: &[&'a Shard]) -> Option<(&'a Shard, Vec<NodeId>)> {
        let mut targets = self.usable.clone();
        targets.retain(|node| self.receiving.of(node.id) < TRANSFERS_PER_NODE_MAX);
        targets.sort_by_key(|node| (self.held.of(node.id), node.id));
        let mut best = None;
        let mut gain_min = 2;
        for shard in stable.iter().filter(|shard| !self.changes.contains_key(&shard.id)) {
            if self.map.placement.is_merging(shard.id) || !self.may_transfer(shard, targets.first()?.id) {
                continue;
            }
            // A follower moves without anybody noticing.
            let mut sources = shard.replicas.clone();
            sources.sort_by_key(|node| Some(*node) == self.sender(shard));
            for from in sources {
                let others = without(&shard.replicas, from);
                let mut emptier = targets.iter().take_while(|to| self.held.of(to.id) + gain_min <= self.held.of(from));
                let found = emptier.find(|to| {
                    !shard.replicas.contains(&to.id)
                        && self.misfit_among(shard, to.id, &others) <= self.misfit_among(shard, from, &others)
                });
                if let Some(to) = found {
                    gain_min = self.held.of(from) - self.held.of(to.id) + 1;
                    best = Some((*shard, with(&others, to.id)));
                }
            }
        }
        best
    }
}

/// The number of replicas to aim for. An even number tolerates no more failures than the odd number
/// below it, so it is avoided, but existing replicas are not removed for that reason.
fn wanted(target: usize, stay: usize, free: usize) -> usize {
    let most = target.min(stay + free).max(1);
    if most.is_multiple_of(2) && most < target { stay.min(most).max(most - 1) } else { most }
}

/// How many of `others` share a node's machine, rack and zone. Compared in that order.
pub(super) fn shared_domains(labels: &Labels, others: &[&Labels]) -> (usize, usize, usize) {
    let shared = |of: fn(&Labels) -> &String| {
        others.iter().filter(|other| !of(labels).is_empty() && of(other) == of(labels)).count()
    };
    (shared(|l| &l.node), shared(|l| &l.rack), shared(|l| &l.zone))
}

fn with(replicas: &[NodeId], node: NodeId) -> Vec<NodeId> {
    let mut with: Vec<NodeId> = replicas.to_vec();
    with.push(node);
    with.sort();
    with
}

fn without(replicas: &[NodeId], node: NodeId) -> Vec<NodeId> {
    replicas.iter().copied().filter(|r| *r != node).collect()
}

/// A status message if two replicas of a shard share a fault domain.
pub(crate) fn shared_domain(map: &ShardMap, shard: &Shard) -> Option<String> {
    let nodes: Vec<&Node> = shard.replicas.iter().filter_map(|id| map.node(*id)).collect();
    for (at, a) in nodes.iter().enumerate() {
        for b in &nodes[at + 1..] {
            let shares = |of: fn(&Labels) -> &String| !of(&a.labels).is_empty() && of(&a.labels) == of(&b.labels);
            let what = [("machine", shares(|l| &l.node)), ("rack", shares(|l| &l.rack)), ("zone", shares(|l| &l.zone))];
            if let Some((what, _)) = what.into_iter().find(|(_, shared)| *shared) {
                return Some(format!("replicas of shard {} on nodes {} and {} share a {what}", shard.id, a.id, b.id));
            }
        }
    }
    None
}

#[cfg(test)]
#[path = "planner_test.rs"]
mod tests;
