//! Makes one cluster of shards that have stopped at different moments, if they fit together.
//!
//! Not here: where the shards come from, and their Raft groups.
//! Invariant: the state changes only through ordinary commands.

use std::collections::BTreeMap;
use std::sync::Arc;

use pando_engine::keys::slots::Slots;
use pando_engine::{Batch, Engine, Kv, fsck, merge, read};
use pando_types::backup_settings::BackupSettings;
use pando_types::request::Links;
use pando_types::shard_map::{Node, Shard, ShardMap, SlotRange};
use pando_types::{Command, FeatureLevel, LogEntry, MapEpoch, NodeId, Projects, Reply, ShardId, Timestamp};

use super::RecoveryError;
use crate::incarnation::skip_sessions;
use crate::replica::propose::own_envelope;

const ROOT_SHARD: ShardId = ShardId(0);

/// All shards of a cluster, in one store.
pub(in crate::server) struct Assembly<K: Kv> {
    kv: Arc<K>,
    pub engines: BTreeMap<ShardId, Engine<K>>,
    pub level: FeatureLevel,
}

impl<K: Kv> Assembly<K> {
    /// Fails unless each slot has one owner. A merge that was under way is given up.
    pub fn open(kv: Arc<K>, last_map: &ShardMap, level: FeatureLevel) -> Result<Assembly<K>, RecoveryError> {
        let mut engines = BTreeMap::new();
        let mut unowned = Slots::all();
        for shard in read::shards(&kv.view())?.into_iter().rev() {
            let engine = Engine::open(kv.clone(), shard)?;
            let overlaps = |later: &&Engine<K>| !later.slots().intersection(engine.slots()).is_empty();
            if let Some(later) = engines.values().find(overlaps).map(Engine::shard) {
                if !last_map.is_retired(shard) {
                    return Err(RecoveryError::Inconsistent(format!("one is from before shard {later} was split off")));
                }
                // The copy of the merged shard has replaced the records of these slots.
                let mut batch = Batch::default();
                merge::delete_own_records(shard, &mut batch);
                kv.write(batch)?;
                continue;
            }
            unowned = unowned.without(engine.slots());
            engines.insert(shard, engine);
        }
        if let Some((slot, _)) = unowned.runs().first() {
            let missing = last_map.shard_of(*slot).expect("a map has all slots");
            let holders = Vec::from_iter(missing.replicas.iter().map(|node| format!("node {node}"))).join(" or ");
            return Err(RecoveryError::NoReplica { shard: missing.id, holders });
        }
        let level = engines.values().map(Engine::level).fold(level, FeatureLevel::max);
        let mut assembly = Assembly { kv, engines, level };
        for shard in assembly.shards() {
            if let Some(epoch) = assembly.engines[&shard].frozen() {
                assembly.apply(shard, Command::Thaw { epoch })?;
            }
        }
        Ok(assembly)
    }

    fn shards(&self) -> Vec<ShardId> {
        self.engines.keys().copied().collect()
    }

    pub fn apply(&mut self, shard: ShardId, command: Command) -> Result<Reply, RecoveryError> {
        let engine = self.engines.get_mut(&shard).expect("the shard is one of these");
        let commands = vec![own_envelope(command)];
        let entry = LogEntry { time: engine.time(), generation: engine.generation(), level: self.level, commands };
        Ok(engine.apply(&[], &[entry])?.replies.remove(0).remove(0))
    }

    /// Finishes the cross-shard changes that their coordinators have decided, and aborts the rest.
    pub fn settle_intents(&mut self) -> Result<(), RecoveryError> {
        for shard in self.shards() {
            for intent in self.engines[&shard].locks().clone().intents() {
                let decided = read::decided(&self.kv.view(), intent.shard, intent)?;
                let own = decided.and_then(|decided| decided.steps.into_iter().find(|(of, _)| *of == shard));
                self.apply(shard, Command::Finish { intent, steps: own.map(|(_, steps)| steps).unwrap_or_default() })?;
            }
        }
        for shard in self.shards() {
            for (intent, _) in self.engines[&shard].locks().clone().decided() {
                self.apply(shard, Command::Forget { intents: vec![intent] })?;
            }
        }
        Ok(())
    }

    /// Ends all sessions and the generation, so that the segments which die from now on are held.
    pub fn end_sessions_and_generation(&mut self) -> Result<(), RecoveryError> {
        self.apply(ROOT_SHARD, Command::EndGeneration)?;
        let set_list = read::list_command(&self.kv.view())?;
        for shard in self.shards() {
            if shard != ROOT_SHARD {
                self.apply(shard, set_list.clone())?;
            }
            let sessions = read::sessions(&self.kv.view(), shard)?;
            for session in sessions {
                self.apply(shard, Command::CloseSession { session })?;
            }
        }
        Ok(())
    }

    /// Makes staged segments count as lost, so that no reader waits for their upload.
    pub fn give_up_staged(&mut self) -> Result<(), RecoveryError> {
        let staged = read::staged(&self.kv.view())?;
        for (session, location) in staged {
            let place = Some(pando_types::staging::lost_location(&location));
            self.apply(ROOT_SHARD, Command::Stage { session, place })?;
        }
        Ok(())
    }

    /// Whether names are on their way to fragments. Two shards have them then.
    pub fn has_moving_names(&self) -> bool {
        self.engines.values().any(|engine| engine.locks().moving().next().is_some())
    }

    /// Checks each shard, and what they know of each other. Returns the number of inodes.
    pub fn check(&self, compares_links: bool) -> Result<u64, RecoveryError> {
        let root = &self.engines[&ROOT_SHARD];
        let mut inodes = 0;
        let mut names = Links::default();
        let mut links = Links::default();
        for (shard, engine) in &self.engines {
            // Shard 0 makes the next table only when all shards have the last one.
            let has_table = matches!(root.projects().version.checked_sub(engine.projects().version), Some(0 | 1));
            if !has_table || engine.snapshots().version > root.snapshots().version {
                return Err(RecoveryError::Inconsistent(format!("shards 0 and {shard} differ in snapshots or quotas")));
            }
            let report = fsck(&self.kv.view(), *shard)?;
            if let Some(problem) = report.problems.first() {
                return Err(RecoveryError::Inconsistent(format!("in shard {shard}, {problem}")));
            }
            inodes += report.inodes;
            names = names.and(report.names_of_others);
            links = links.and(report.links_from_others);
        }
        if compares_links && names != links {
            return Err(RecoveryError::Inconsistent("a change across shards has reached only some of them".into()));
        }
        Ok(inodes)
    }

    /// A shard may have missed the round that gave its part of a quota to another. A new epoch of
    /// each quota also lets the next round follow all old ones.
    pub fn end_allowances(&mut self) -> Result<(), RecoveryError> {
        let old = self.engines[&ROOT_SHARD].projects().clone();
        let mut new = Projects { version: old.version + 1, ..Projects::clone(&old) };
        new.rows.values_mut().filter(|row| row.quota.is_set()).for_each(|row| row.epoch = old.version + 1);
        if new.rows != old.rows {
            self.set_projects(&new)?;
        }
        Ok(())
    }

    /// Gives all shards the next version of the table.
    pub fn set_projects(&mut self, table: &Projects) -> Result<(), RecoveryError> {
        for shard in self.shards() {
            self.apply(shard, Command::SetProjects(Box::new(table.clone())))?;
        }
        Ok(())
    }

    /// Begins an incarnation in which `node` has all shards, with the slots that they really own.
    pub fn give_to(
        &mut self,
        node: &Node,
        next_node: NodeId,
        now: Timestamp,
        backup: Option<BackupSettings>,
    ) -> Result<(), RecoveryError> {
        let refused = || RecoveryError::Inconsistent("they make no valid shard map".into());
        let mut old = read::shard_map(&self.kv.view())?.ok_or_else(refused)?;
        old.placement.merging.clear();
        old.placement.merged.clear();
        let reservation = |(shard, engine): (&ShardId, &Engine<K>)| {
            let owner = old.shard_of(engine.slots().nth(0)?)?;
            Some((*shard, old.placement.reserved.get(&owner.id)?.clone()))
        };
        old.placement.reserved = self.engines.iter().filter_map(reservation).collect();
        let mut ranges = Vec::new();
        for (shard, engine) in &self.engines {
            ranges.extend(engine.slots().runs().iter().map(|&(first, last)| SlotRange { first, last, shard: *shard }));
        }
        ranges.sort_by_key(|range| range.first);
        let map = ShardMap {
            epoch: MapEpoch(old.epoch.0 + 1),
            ranges,
            shards: self.engines.keys().map(|id| Shard { id: *id, replicas: vec![node.id], leader: None }).collect(),
            nodes: vec![Node { draining: false, ..node.clone() }],
            next_node: next_node.max(old.next_node),
            incarnation: old.incarnation.next_at(now.0),
            backup: backup.map_or(old.backup, Box::new),
            ..old
        };
        self.apply(ROOT_SHARD, skip_sessions(map.incarnation))?;
        match self.apply(ROOT_SHARD, Command::SetShardMap(Box::new(map)))? {
            Reply::Done => Ok(()),
            _ => Err(refused()),
        }
    }
}
