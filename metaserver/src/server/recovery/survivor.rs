//! Reads the replicas in the data directory of a stopped node.
//!
//! Invariant: no record of that directory changes.

use std::path::Path;
use std::sync::Arc;

use pando_engine::kv::rocks::RocksKv;
use pando_engine::{Engine, Kv, read};
use pando_raft::{Host, LogTail, MachineError, RaftOptions};
use pando_types::shard_map::ShardMap;
use pando_types::{Format, LogEntry, NodeId, ShardId, codec};

use super::{CACHE_BYTES, RecoveryError};
use crate::replica::image;
use crate::server::damage::check_state_files;
use crate::server::data_dir::DataDir;

pub(super) struct Survivor<'a> {
    pub node: NodeId,
    data: &'a Path,
    kv: Arc<RocksKv>,
    host: Host,
}

pub(super) struct SurvivingReplica<'a> {
    pub survivor: &'a Survivor<'a>,
    pub shard: ShardId,
    pub tail: LogTail,
}

fn unusable(data: &Path, error: impl Into<RecoveryError>) -> RecoveryError {
    RecoveryError::Survivor { data: data.to_owned(), source: Box::new(error.into()) }
}

impl Survivor<'_> {
    pub fn open(directory: &DataDir) -> Result<Survivor<'_>, RecoveryError> {
        let data = directory.path();
        // Opening would create a log, and the server would no longer see that it has lost one.
        if !Host::exists(&directory.log())? {
            return Err(unusable(data, MachineError::new("its raft log is missing")));
        }
        check_state_files(&directory.state()).map_err(|error| unusable(data, error))?;
        let kv = RocksKv::open(&directory.state(), CACHE_BYTES).map_err(|error| unusable(data, error))?;
        let host = Host::open(&directory.log(), RaftOptions::default()).map_err(|error| unusable(data, error))?;
        Ok(Survivor { node: directory.identity().node, data, kv: Arc::new(kv), host })
    }

    pub fn map(&self) -> Result<Option<ShardMap>, RecoveryError> {
        Ok(read::shard_map(&self.kv.view())?)
    }

    /// Those with a whole state: not being removed, and not in the middle of an image.
    pub fn replicas(&self) -> Result<Vec<SurvivingReplica<'_>>, RecoveryError> {
        let removed = read::removed_shards(&self.kv.view())?;
        let mut shards = read::shards(&self.kv.view())?;
        shards.extend(self.host.recorded()?);
        shards.sort_unstable();
        shards.dedup();
        let mut replicas = Vec::new();
        for shard in shards.into_iter().filter(|shard| !removed.contains(shard)) {
            let engine = Engine::open(self.kv.clone(), shard).map_err(|error| unusable(self.data, error))?;
            if let Some(tail) = self.host.tail(shard, engine.applied()).map_err(|error| unusable(self.data, error))? {
                replicas.push(SurvivingReplica { survivor: self, shard, tail });
            }
        }
        Ok(replicas)
    }
}

impl SurvivingReplica<'_> {
    /// Copies the state, and applies the whole log to the copy. A follower does not know of its
    /// last entries that they are committed, but clients may have got their answers.
    pub fn copy_to(&mut self, kv: &Arc<RocksKv>) -> Result<(), RecoveryError> {
        // A young founder may have all of its state in the log alone.
        if read::shards(&self.survivor.kv.view())?.contains(&self.shard) {
            image::copy(&self.survivor.kv, kv, self.shard)?;
        }
        let mut engine = Engine::open(kv.clone(), self.shard)?;
        // A shard exists by its mark, which gets its content at the end of the recovery.
        engine.apply(&[], &[])?;
        while let Some(payloads) = self.survivor.host.read_tail(&mut self.tail)? {
            let entries = payloads.iter().map(|payload| codec::decode(Format::LogEntry, payload));
            engine.apply(&[], &entries.collect::<Result<Vec<LogEntry>, _>>().map_err(MachineError::new)?)?;
        }
        Ok(())
    }
}
