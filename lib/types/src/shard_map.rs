//! Which shard owns a slot, and on which nodes its replicas are.
//!
//! Invariant ([`ShardMap::validate`]): the ranges cover every slot once, in order, and name known
//! nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::backup_settings::BackupSettings;
use crate::codec::Since;
use crate::epoch::{Incarnation, MapEpoch};
use crate::hash::fnv1a;
use crate::ids::{NodeId, ShardId, SlotId};
use crate::limits::{ADDRESS_BYTES_MAX, NODES_MAX, SHARDS_MAX};
use crate::placement::{MergeOrigin, Placement};

/// With three replicas, one may fail.
pub const REPLICAS_DEFAULT: u8 = 3;

/// The map at one epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMap {
    pub epoch: MapEpoch,
    /// Ranges in slot order.
    pub ranges: Vec<SlotRange>,
    /// Shards by id, in order.
    pub shards: Vec<Shard>,
    /// Nodes by id, in order.
    pub nodes: Vec<Node>,
    /// The id of the next node that joins; ids are never used again.
    pub next_node: NodeId,
    /// The target number of replicas of a shard, if there are enough nodes.
    pub replicas: u8,
    /// The cluster that the map belongs to.
    pub cluster: ClusterTag,
    /// The object store, if it has moved since the cluster was founded.
    #[serde(with = "Since::<2>")]
    pub store: Option<Box<MovedStore>>,
    /// Clients of other incarnations are refused.
    #[serde(with = "Since::<3>")]
    pub incarnation: Incarnation,
    #[serde(with = "Since::<3>")]
    pub backup: Box<BackupSettings>,
    #[serde(with = "Since::<3>")]
    pub placement: Box<Placement>,
}

/// The location of an object store that has moved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedStore {
    /// Counts the moves, from 1 on.
    pub moves: u32,
    pub url: String,
    pub s3_endpoint: Option<String>,
}

/// Identifies the cluster in every message, because an address that a mount uses may be given to a
/// server of another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterTag(pub u64);

impl ClusterTag {
    /// The tag of a sender that has no map yet.
    pub const UNKNOWN: ClusterTag = ClusterTag(0);

    /// The tag for a cluster id.
    pub fn of(id: &str) -> ClusterTag {
        ClusterTag(fnv1a(id.as_bytes()).max(1))
    }
}

/// Slots `[first, last]` of a shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotRange {
    /// First slot.
    pub first: SlotId,
    /// Last slot, included.
    pub last: SlotId,
    /// The owner.
    pub shard: ShardId,
}

/// A shard's replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    pub id: ShardId,
    /// The nodes that should hold replicas, sorted. The shard's leader changes the members to
    /// match.
    pub replicas: Vec<NodeId>,
    /// The last known leader.
    pub leader: Option<NodeId>,
}

/// A metadata server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    /// `host:port` of its rpc.
    pub address: String,
    /// Its fault domains.
    pub labels: Labels,
    /// The node is about to be switched off, so its replicas move away.
    pub draining: bool,
}

/// The fault domains of a node. Nodes with the same label may fail together; an empty label matches
/// no other.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Labels {
    /// A part of the site with its own power and network.
    pub zone: String,
    /// A rack.
    pub rack: String,
    /// A machine.
    pub node: String,
    /// Not a fault domain: the node is kept for the tenants that are given this pool.
    #[serde(with = "Since::<3>")]
    pub pool: String,
}

impl ShardMap {
    /// The map of a cluster of one node: one shard with every slot.
    pub fn single(node: NodeId, address: String) -> ShardMap {
        let shard = ShardId(0);
        ShardMap {
            epoch: MapEpoch(1),
            ranges: vec![SlotRange { first: SlotId(0), last: SlotId(SlotId::COUNT - 1), shard }],
            shards: vec![Shard { id: shard, replicas: vec![node], leader: Some(node) }],
            nodes: vec![Node { id: node, address, labels: Labels::default(), draining: false }],
            next_node: NodeId(node.0 + 1),
            replicas: REPLICAS_DEFAULT,
            cluster: ClusterTag::UNKNOWN,
            store: None,
            incarnation: Incarnation::FIRST,
            backup: Box::default(),
            placement: Box::default(),
        }
    }

    /// How often the object store has moved.
    pub fn store_moves(&self) -> u32 {
        self.store.as_ref().map_or(0, |store| store.moves)
    }

    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|n| n.id == id)
    }

    pub fn shard(&self, id: ShardId) -> Option<&Shard> {
        self.shards.binary_search_by_key(&id, |shard| shard.id).ok().map(|at| &self.shards[at])
    }

    /// Whether a merge has replaced a shard. A shard that is newer than this map has a higher id
    /// than all of its shards.
    pub fn is_retired(&self, id: ShardId) -> bool {
        self.shard(id).is_none() && self.shards.last().is_some_and(|newest| id < newest.id)
    }

    /// The number of slots of each shard.
    pub fn slot_counts(&self) -> BTreeMap<ShardId, u32> {
        let mut counts = BTreeMap::new();
        for range in &self.ranges {
            *counts.entry(range.shard).or_default() += range.last.0 - range.first.0 + 1;
        }
        counts
    }

    /// This map with another leader hint. Leaders change without a new epoch.
    pub fn led_by(mut self, shard: ShardId, leader: Option<NodeId>) -> ShardMap {
        if let Some(shard) = self.shards.iter_mut().find(|s| s.id == shard) {
            shard.leader = leader;
        }
        self
    }

    /// A map without slots and nodes, which only names a shard's leader. It takes the place of
    /// this map in a redirect of a client that has this epoch.
    #[doc(hidden)]
    pub fn leader_hint(&self, shard: ShardId, leader: NodeId) -> ShardMap {
        let shards = vec![Shard { id: shard, replicas: Vec::new(), leader: Some(leader) }];
        ShardMap {
            ranges: Vec::new(),
            shards,
            nodes: Vec::new(),
            store: None,
            backup: Box::default(),
            placement: Box::default(),
            ..*self
        }
    }

    /// The shard and its leader, if this is a [`ShardMap::leader_hint`].
    #[doc(hidden)]
    pub fn as_leader_hint(&self) -> Option<(ShardId, NodeId)> {
        let ([], [shard]) = (&self.ranges[..], &self.shards[..]) else { return None };
        Some((shard.id, shard.leader?))
    }

    /// The inclusive ranges of slots that the map assigns to a shard.
    pub fn slots_of(&self, shard: ShardId) -> Vec<(SlotId, SlotId)> {
        self.ranges.iter().filter(|range| range.shard == shard).map(|range| (range.first, range.last)).collect()
    }

    /// Moves those of `slots` that `from` owns to a new shard with the same replicas. Returns its
    /// id, or `None` if either shard would have no slots.
    pub fn split(&mut self, from: ShardId, slots: &[(SlotId, SlotId)]) -> Option<ShardId> {
        let id = ShardId(self.shards.iter().map(|shard| shard.id.0 + 1).max()?);
        let mut ranges: Vec<SlotRange> = Vec::new();
        for range in &self.ranges {
            // The slots at which the owner may change, in order.
            let mut cuts = vec![range.first.0, range.last.0 + 1];
            cuts.extend(slots.iter().flat_map(|(first, last)| [first.0, last.0.saturating_add(1)]));
            cuts.retain(|cut| (range.first.0..=range.last.0 + 1).contains(cut));
            cuts.sort_unstable();
            cuts.dedup();
            for pair in cuts.windows(2) {
                let (first, last) = (SlotId(pair[0]), SlotId(pair[1] - 1));
                let moves = range.shard == from && slots.iter().any(|(from, to)| (*from..=*to).contains(&first));
                let shard = if moves { id } else { range.shard };
                match ranges.last_mut() {
                    Some(before) if before.shard == shard => before.last = last,
                    _ => ranges.push(SlotRange { first, last, shard }),
                }
            }
        }
        let has = |shard: ShardId| ranges.iter().any(|range| range.shard == shard);
        if !has(from) || !has(id) {
            return None;
        }
        let replicas = self.shard(from)?.replicas.clone();
        self.ranges = ranges;
        self.add_successor(from, Shard { id, replicas, leader: None });
        Some(id)
    }

    /// Replaces two shards by a new one, and returns its id. `None` unless they exist, and have the
    /// same replicas.
    pub fn merge(&mut self, origin: MergeOrigin) -> Option<ShardId> {
        let [first, second] = origin.sources;
        assert!(first != second && !origin.sources.contains(&ShardId(0)), "shard 0 keeps its id");
        let id = ShardId(self.shards.last()?.id.0 + 1);
        let replicas = self.shard(first)?.replicas.clone();
        if self.shard(second)?.replicas != replicas {
            return None;
        }
        for range in std::mem::take(&mut self.ranges) {
            let shard = if origin.sources.contains(&range.shard) { id } else { range.shard };
            match self.ranges.last_mut() {
                Some(before) if before.shard == shard => before.last = range.last,
                _ => self.ranges.push(SlotRange { shard, ..range }),
            }
        }
        self.add_successor(first, Shard { id, replicas, leader: None });
        for source in origin.sources {
            self.shards.retain(|shard| shard.id != source);
            self.placement.merging.retain(|pair| !pair.contains(&source));
            self.placement.merged.remove(&source);
            self.placement.reserved.remove(&source);
        }
        self.placement.merged.insert(id, origin);
        Some(id)
    }

    /// Adds a shard that has got slots of `source`.
    fn add_successor(&mut self, source: ShardId, shard: Shard) {
        self.placement.merging.retain(|pair| !pair.contains(&source));
        if let Some(reservation) = self.placement.reserved.get(&source).cloned() {
            self.placement.reserved.insert(shard.id, reservation);
        }
        self.shards.push(shard);
    }

    /// The shard that owns a slot; a valid map has one for each.
    pub fn shard_of(&self, slot: SlotId) -> Option<&Shard> {
        let at = self.ranges.partition_point(|r| r.last < slot);
        let range = self.ranges.get(at).filter(|r| r.first <= slot)?;
        self.shard(range.shard)
    }

    /// Where a node listens.
    pub fn address_of(&self, node: NodeId) -> Option<&str> {
        self.node(node).map(|n| n.address.as_str())
    }

    /// Checks the invariant of this type.
    pub fn validate(&self) -> Result<(), String> {
        let mut next = 0;
        for range in &self.ranges {
            if range.first.0 != next || range.last < range.first || range.last.0 >= SlotId::COUNT {
                return Err(format!("slot {next} is owned by no shard or by two"));
            }
            next = range.last.0 + 1;
            let shard = self.shard_of(range.first).ok_or(format!("shard {} is not listed", range.shard))?;
            if let Some(node) = shard.replicas.iter().find(|n| self.address_of(**n).is_none()) {
                return Err(format!("node {node} of shard {} is not listed", shard.id));
            }
        }
        if next != SlotId::COUNT {
            return Err(format!("slot {next} is owned by no shard"));
        }
        if self.nodes.len() > NODES_MAX || self.shards.len() > SHARDS_MAX {
            return Err(format!("there are more than {NODES_MAX} nodes or {SHARDS_MAX} shards"));
        }
        if self.nodes.iter().any(|n| n.id >= self.next_node || n.address.len() > ADDRESS_BYTES_MAX) {
            return Err("a node has an id that was not given out, or an address that is too long".into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_owner_and_refuses_gaps() {
        let mut map = ShardMap::single(NodeId(1), "127.0.0.1:1".into());
        assert_eq!(map.validate(), Ok(()));
        map.ranges[0].last = SlotId(99);
        assert!(map.validate().is_err());
        map.ranges.push(SlotRange { first: SlotId(100), last: SlotId(SlotId::COUNT - 1), shard: ShardId(1) });
        assert!(map.validate().is_err(), "shard 1 is not listed");
        map.shards.push(Shard { id: ShardId(1), replicas: vec![NodeId(1)], leader: None });
        assert_eq!(map.validate(), Ok(()));
        assert_eq!(map.shard_of(SlotId(99)).map(|s| s.id), Some(ShardId(0)));
        assert_eq!(map.shard_of(SlotId(100)).map(|s| s.id), Some(ShardId(1)));
    }

    #[test]
    fn merge_makes_a_new_shard_and_retires_both_sources() {
        let mut map = ShardMap::single(NodeId(1), "127.0.0.1:1".into());
        let sources = [100, 200].map(|first| map.split(ShardId(0), &[(SlotId(first), SlotId(first + 99))]).unwrap());
        map.placement.merging.push(sources);
        let origin = MergeOrigin { sources, frozen_in: map.epoch, mark: Vec::new() };
        assert_eq!(map.merge(origin.clone()), Some(ShardId(3)));
        assert_eq!(map.validate(), Ok(()));
        assert_eq!(map.slots_of(ShardId(3)), [(SlotId(100), SlotId(299))]);
        assert_eq!([0, 1, 2, 3, 4].map(|id| map.is_retired(ShardId(id))), [false, true, true, false, false]);
        assert!(map.placement.merging.is_empty());
        assert_eq!(map.merge(origin), None);
    }

    #[test]
    fn split_moves_only_slots_of_the_source_shard() {
        let mut map = ShardMap::single(NodeId(1), "127.0.0.1:1".into());
        assert_eq!(map.split(ShardId(0), &[(SlotId(500), SlotId(SlotId::COUNT - 1))]), Some(ShardId(1)));
        assert_eq!(map.validate(), Ok(()));
        assert_eq!(map.split(ShardId(0), &[(SlotId(100), SlotId(600))]), Some(ShardId(2)));
        assert_eq!(map.validate(), Ok(()));
        let owners = [(99, 0), (100, 2), (499, 2), (500, 1), (600, 1)];
        owners.iter().for_each(|(slot, shard)| assert_eq!(map.shard_of(SlotId(*slot)).unwrap().id, ShardId(*shard)));
        assert_eq!(map.slots_of(ShardId(2)), [(SlotId(100), SlotId(499))]);
        assert_eq!(map.shard(ShardId(2)).unwrap().replicas, [NodeId(1)]);
        let before = map.clone();
        assert_eq!(map.split(ShardId(0), &[(SlotId(0), SlotId(700))]), None, "something must be left");
        assert_eq!(map.split(ShardId(0), &[(SlotId(100), SlotId(700))]), None, "something must be handed over");
        assert_eq!(map, before);
    }
}
