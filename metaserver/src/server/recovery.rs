//! `pando cluster recover`: makes one stopped node the whole cluster, after the loss of a majority.
//!
//! The newest replica of each shard is copied into a new state, which is checked before it replaces
//! the node's own. See docs/internals/recovery.md.
//! Invariant: a refused recovery has changed no record and no object.

pub(super) mod assembly;
mod error;
mod newer_backup;
pub(super) mod old_nodes;
mod survivor;
pub(super) mod swap;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use pando_engine::kv::rocks::RocksKv;
use pando_engine::{Engine, Kv, read};
use pando_raft::{Host, LogEnd, RaftOptions};
use pando_rpc::Pool;
use pando_segments::Store;
use pando_types::backup_settings::BackupSettings;
use pando_types::shard_map::{Node, ShardMap};
use pando_types::{FeatureLevel, NodeId, ShardId, Timestamp};

use super::data_dir::DataDir;
use super::ownership::{Ownership, is_taking_over};
use super::{format_file, last_map, store};
use crate::cluster::clock::Clock;
use crate::cluster::owner_mark::OwnerMark;
use assembly::Assembly;
pub use error::RecoveryError;
pub use newer_backup::NewerBackup;
use old_nodes::OldNodes;
use survivor::Survivor;

/// The block cache of each state. It is small, because most records are read once and in order.
pub(super) const CACHE_BYTES: usize = 32 << 20;

/// What to recover from.
#[derive(Debug, Clone)]
pub struct RecoveryRequest {
    /// The data directory that becomes the cluster.
    pub data: PathBuf,
    /// Those of other survivors.
    pub others: Vec<PathBuf>,
    /// Do all the work, and throw its result away.
    pub is_dry_run: bool,
}

/// A step that may take long.
#[derive(Debug, Clone, Copy)]
pub enum RecoveryStep {
    /// Waiting for a sign of life from nodes that cannot be reached.
    Watching(Duration),
    Copying(ShardId),
    Checking,
}

/// The result of a recovery.
#[derive(Debug, Clone)]
pub struct RecoveredCluster {
    pub node: NodeId,
    pub retired_nodes: Vec<NodeId>,
    pub shards: Vec<RecoveredShard>,
    pub inodes: u64,
    pub previous_level: FeatureLevel,
    pub level: FeatureLevel,
    pub newer_backup: Option<NewerBackup>,
}

#[derive(Debug, Clone, Copy)]
pub struct RecoveredShard {
    pub shard: ShardId,
    /// The survivor whose replica was the newest.
    pub from: NodeId,
    /// Later changes are lost, if there were any.
    pub last_change: Timestamp,
}

#[derive(Clone, Copy)]
struct ShardOrigin {
    node: NodeId,
    end: LogEnd,
}

struct Recovery<'a> {
    directory: DataDir,
    others: Vec<DataDir>,
    /// The newest that a survivor knew.
    last_map: ShardMap,
    node: Node,
    report: &'a dyn Fn(RecoveryStep),
}

/// Recovers a cluster. It blocks its thread while it copies and checks.
pub fn recover<'a>(
    request: &'a RecoveryRequest,
    report: &'a dyn Fn(RecoveryStep),
) -> LocalBoxFuture<'a, Result<RecoveredCluster, RecoveryError>> {
    Box::pin(async move {
        let recovery = Recovery::open(request, report)?;
        let recovered = recovery.run(request.is_dry_run).await;
        swap::finish(&recovery.directory)?;
        recovered
    })
}

/// Locks the directory of a stopped node.
fn open_directory(data: &Path) -> Result<DataDir, RecoveryError> {
    if data.is_file() || format_file::recorded(data)?.is_none() {
        return Err(RecoveryError::NoData(data.to_owned()));
    }
    if let Ok(format) = data.join(format_file::NAME).metadata()
        && format.uid() != nix::unistd::geteuid().as_raw()
    {
        return Err(RecoveryError::OtherOwner { data: data.to_owned(), owner: format.uid() });
    }
    let directory = DataDir::open(data, "", None)?;
    swap::finish(&directory)?;
    Ok(directory)
}

fn last_map_of(directory: &DataDir) -> Result<ShardMap, RecoveryError> {
    if let Some(map) = last_map::read(directory.path()) {
        return Ok(map);
    }
    Survivor::open(directory)?.map()?.ok_or_else(|| RecoveryError::NoData(directory.path().to_owned()))
}

impl<'a> Recovery<'a> {
    fn open(request: &RecoveryRequest, report: &'a dyn Fn(RecoveryStep)) -> Result<Recovery<'a>, RecoveryError> {
        let directory = open_directory(&request.data)?;
        let mut last_map = last_map_of(&directory)?;
        let node = last_map.node(directory.identity().node).cloned();
        let node = node.ok_or_else(|| RecoveryError::Removed(request.data.clone()))?;
        let mut others: Vec<DataDir> = Vec::new();
        for data in &request.others {
            if *data == request.data || others.iter().any(|other| other.path() == data) {
                return Err(RecoveryError::NamedTwice(data.clone()));
            }
            let other = open_directory(data)?;
            let map = last_map_of(&other)?;
            if other.identity().cluster != directory.identity().cluster || map.incarnation != last_map.incarnation {
                return Err(RecoveryError::OtherCluster(data.clone()));
            }
            last_map = std::cmp::max_by_key(last_map, map, |map| map.epoch);
            others.push(other);
        }
        Ok(Recovery { directory, others, last_map, node, report })
    }

    async fn run(&self, is_dry_run: bool) -> Result<RecoveredCluster, RecoveryError> {
        let store = self.open_store().await?;
        let old_nodes = OldNodes::find(&store, &self.last_map, Some(self.node.id)).await?;
        if old_nodes.ids().is_empty() {
            return Err(RecoveryError::OnlyNode(self.directory.path().to_owned()));
        }
        let watched_until = old_nodes.require_silent(|time| (self.report)(RecoveryStep::Watching(time))).await?;
        old_nodes.require_idle(&store, watched_until).await?;
        let recovered = self.build(&store, &old_nodes).await?;
        if !is_dry_run {
            old_nodes.retire(&store).await?;
            self.directory.format().update(|identity| identity.level = recovered.level)?;
            swap::commit(&self.directory)?;
        }
        Ok(recovered)
    }

    /// Refuses the directories that a server would not start on.
    async fn open_store(&self) -> Result<Store, RecoveryError> {
        let data = self.directory.path();
        let (store, info) =
            crate::cluster::store::open(store::recorded(data, self.directory.identity())?, false).await?;
        let ownership = Ownership {
            data: data.to_owned(),
            node: self.node.id,
            cluster: self.last_map.cluster,
            address: self.node.address.clone(),
        };
        ownership.refuse_running_original(&store, &info.object_store, &Pool::new()).await?;
        if !is_taking_over(data) {
            ownership.check(OwnerMark::stored(&store, self.node.id).await?.as_ref())?;
        }
        Ok(store)
    }

    /// Builds the new state and log beside the old ones, and closes them.
    async fn build(&self, store: &Store, old_nodes: &OldNodes) -> Result<RecoveredCluster, RecoveryError> {
        let kv = Arc::new(RocksKv::open(&swap::staged(&self.directory.state()), CACHE_BYTES)?);
        let origins = self.copy_newest_replicas(&kv)?;
        (self.report)(RecoveryStep::Checking);
        let previous_level = self.directory.identity().level;
        let mut assembly = Assembly::open(kv.clone(), &self.last_map, previous_level.max(FeatureLevel::RESTORES))?;
        let describe = |(shard, origin): (&ShardId, &ShardOrigin)| RecoveredShard {
            shard: *shard,
            from: origin.node,
            last_change: assembly.engines[shard].time(),
        };
        let shards = origins.iter().filter(|(shard, _)| assembly.engines.contains_key(shard)).map(describe).collect();
        assembly.settle_intents()?;
        let inodes = assembly.check(true)?;
        assembly.end_allowances()?;
        let generation = assembly.engines.values().map(Engine::generation).min().expect("there is shard 0");
        let newer_backup = newer_backup::find(store, &self.directory, &self.last_map, generation).await;
        let unaccepted = BackupSettings { is_unaccepted: true, ..*self.last_map.backup.clone() };
        let settings = newer_backup.is_some().then_some(unaccepted);
        assembly.give_to(&self.node, old_nodes.next_id, Clock::system().wall(), settings)?;

        let host = Host::open(&swap::staged(&self.directory.log()), RaftOptions::default())?;
        for (shard, engine) in &mut assembly.engines {
            let mark = host.begin_alone(*shard, self.node.id, &self.node.address, origins[shard].end).await?;
            engine.apply(&mark, &[])?;
        }
        host.shutdown().await?;
        kv.flush()?;
        let retired_nodes = old_nodes.ids();
        Ok(RecoveredCluster {
            node: self.node.id,
            retired_nodes,
            shards,
            inodes,
            previous_level,
            level: assembly.level,
            newer_backup,
        })
    }

    fn copy_newest_replicas(&self, kv: &Arc<RocksKv>) -> Result<BTreeMap<ShardId, ShardOrigin>, RecoveryError> {
        let directories = std::iter::once(&self.directory).chain(&self.others);
        let survivors = directories.map(Survivor::open).collect::<Result<Vec<_>, _>>()?;
        let mut replicas = Vec::new();
        for survivor in &survivors {
            replicas.extend(survivor.replicas()?);
        }
        // Lower ids first: a log from before a split writes to the slots of the later shard.
        replicas.sort_by_key(|replica| (replica.shard, Reverse(replica.tail.end)));
        replicas.dedup_by_key(|replica| replica.shard);
        let mut origins = BTreeMap::new();
        for mut replica in replicas {
            (self.report)(RecoveryStep::Copying(replica.shard));
            replica.copy_to(kv)?;
            let origin = ShardOrigin { node: replica.survivor.node, end: replica.tail.end };
            origins.insert(replica.shard, origin);
            for split_off in read::shards(&kv.view())? {
                origins.entry(split_off).or_insert(origin);
            }
        }
        Ok(origins)
    }
}
