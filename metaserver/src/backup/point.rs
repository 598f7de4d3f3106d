//! Makes one restore point: ends a generation, has all shards store their logs beyond it, and
//! writes the manifest.
//!
//! Invariant: the chains of a manifest own each slot once, begin in its generation or before, and
//! end after it.

use std::time::Duration;

use futures::{StreamExt, stream};
use pando_engine::keys::slots::Slots;
use pando_types::backup::{BackupManifest, RestorePoint};
use pando_types::backup_settings::StoreAddress;
use pando_types::request::{ChainOrder, ChainReport, ReadChain};
use pando_types::shard_map::ShardMap;
use pando_types::{ErrorKind, FsError, Generation, ShardId, Timestamp};

use super::catalog::Chains;
use super::{Coordinator, requests};
use crate::cross_shard::snapshots;
use crate::node::LocalNode;

/// The shards that are asked at the same time.
const SHARDS_IN_PARALLEL: usize = 256;
/// The pause before shards are asked again whether their logs are stored.
const REACH_PAUSE: Duration = Duration::from_millis(50);
/// Users name a point by its time in milliseconds.
const MILLISECOND_NS: i64 = 1_000_000;

pub(super) type ShardReport = Result<Box<ChainReport>, FsError>;

impl Coordinator<'_> {
    /// Gives all shards an order, and remembers their chains.
    pub(super) async fn ask_shards(&mut self, order: ChainOrder) -> Result<Vec<ShardReport>, FsError> {
        let node = self.node;
        let released = node.backup.state.lock().released;
        let mut requests = Vec::new();
        let map = node.cluster.map()?;
        self.chains.retain(|shard, _| !map.is_retired(*shard));
        for shard in &map.shards {
            let known = self.chains.get(&shard.id).cloned().map(Box::new);
            requests.push(ReadChain { shard: shard.id, scope: self.scope.id, known, released, order });
        }
        let answers: Vec<_> =
            stream::iter(requests).map(|request| ask(node, request)).buffered(SHARDS_IN_PARALLEL).collect().await;
        for (shard, report) in &answers {
            if let Some(chain) = report.as_ref().ok().and_then(|report| report.chain.clone()) {
                self.chains.insert(*shard, chain);
            }
        }
        Ok(answers.into_iter().map(|(_, report)| report).collect())
    }

    /// Returns whether all logs have reached a generation, or `None` while a shard has no chain.
    async fn reach(&mut self, generation: Generation) -> Result<Option<bool>, FsError> {
        let mut has_reached = Some(true);
        for report in self.ask_shards(ChainOrder::Reach(generation)).await? {
            let ChainReport { chain, failure, .. } = *report?;
            match (chain, failure) {
                (Some(chain), _) if chain.log.generation >= generation => {}
                (_, Some(failure)) => return Err(lasting(failure)),
                (Some(_), None) => has_reached = has_reached.and(Some(false)),
                (None, None) => has_reached = None,
            }
        }
        Ok(has_reached)
    }

    /// `None` while a shard is storing an image, or is being split.
    pub(super) async fn make_point(&mut self) -> Result<Option<RestorePoint>, FsError> {
        // A shard that is down would keep those waiting that have prepared a change with it.
        if self.reach(Generation(0)).await?.is_none() {
            return Ok(None);
        }
        let cluster = &self.node.cluster;
        // A shard takes a new table of projects even while it waits for the end of its generation.
        let table = self.node.projects.sent.lock().await;
        let generation = snapshots::end_generation(self.node, &self.root).await?;
        drop(table);
        let time = Timestamp((cluster.clock.now().0 / MILLISECOND_NS + 1) * MILLISECOND_NS);
        loop {
            match self.reach(generation.next()).await? {
                None => return Ok(None),
                Some(false) => tokio::time::sleep(REACH_PAUSE).await,
                Some(true) => break,
            }
        }
        if !cover(&self.chains, generation) {
            return Ok(None);
        }
        self.require_authority().await?;
        let info = cluster.store.info();
        let object_store =
            StoreAddress { url: info.object_store, s3_endpoint: info.s3_endpoint.or(info.server_endpoint) };
        let manifest =
            BackupManifest { map: ShardMap::clone(&*cluster.map()?), object_store, chains: self.chains.clone() };
        let point = RestorePoint { incarnation: self.scope.incarnation, generation, time };
        self.catalog().await?.add(point, manifest).await.map_err(lasting)?;
        Ok(Some(point))
    }
}

/// Marks a failure of the store, which has had its retries, so that a client does not repeat it.
pub(super) fn lasting(failure: FsError) -> FsError {
    FsError { kind: ErrorKind::User, ..failure }
}

async fn ask(node: &LocalNode, request: ReadChain) -> (ShardId, ShardReport) {
    let shard = request.shard;
    let report = match node.leader(shard) {
        Ok(_) => requests::read_chain(node, request).await,
        Err(_) => node.ask_shard(shard, request).await,
    };
    (shard, report.map_err(|error| FsError::unavailable(format!("shard {shard}: {}", error.detail))))
}

/// Whether the chains have the whole file system at the end of a generation.
fn cover(chains: &Chains, generation: Generation) -> bool {
    let mut unowned = Slots::all();
    for chain in chains.values() {
        let slots = Slots::of(chain.image.position.slots.iter().copied());
        let has_generation = (chain.image.position.generation..chain.log.generation).contains(&generation);
        if !has_generation || !slots.without(&unowned).is_empty() {
            return false;
        }
        unowned = unowned.without(&slots);
    }
    unowned.is_empty()
}
