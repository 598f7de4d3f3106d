//! Deletes unreferenced objects from the store. A dead segment has lost its last reference. A
//! leaked segment never had one, because its client died before the commit.
//!
//! Invariants: a dead segment's record is removed only after its object; a leaked segment is
//! deleted only after its session has ended, when no commit can refer to it; no segment is deleted
//! that a restore point needs.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use futures::StreamExt;
use pando_engine::keys::segment::DeadSegment;
use pando_engine::read;
use pando_segments::SegmentError;
use pando_types::backup_settings::BackupKeep;
use pando_types::limits::SEGMENTS_PER_REQUEST_MAX;
use pando_types::request::FindSegmentsInUse;
use pando_types::{Command, FsError, Generation, SegmentId, ShardId, SlotId};
use tokio::time::Instant;
use tracing::warn;

use super::Collector;
use crate::cluster::store::NodeStore;
use crate::leader::held_segments::HeldCount;
use crate::node::peers::PeerClient;
use crate::replica::Replica;
use crate::tasks::Pace;

/// The number of concurrent deletions, a small part of a store's capacity.
const DELETES_IN_PARALLEL: usize = 8;
/// The age at which the temporary file of an interrupted put is deleted from a local store.
const UNFINISHED_AGE: Duration = Duration::from_secs(3600);

/// Deletes the objects, then their records, and returns their number. Objects that the store fails
/// to delete are kept, with a warning.
async fn delete_dead(replica: &Replica, store: &NodeStore, dead: Vec<SegmentId>, pace: Pace) -> Result<u64, FsError> {
    let mut deleted = 0;
    for batch in dead.chunks(SEGMENTS_PER_REQUEST_MAX) {
        let begun = Instant::now();
        let ids: HashSet<SegmentId> = batch.iter().copied().collect();
        let gone = delete(replica, store, ids).await?;
        let segments: Vec<_> = batch.iter().filter(|id| gone.contains(id)).copied().collect();
        deleted += segments.len() as u64;
        if !segments.is_empty() {
            replica.propose_in_background(Command::ForgetSegments { segments }).await?;
        }
        pace.pause(begun).await;
    }
    Ok(deleted)
}

impl Collector {
    /// The last generation whose dead segments no restore point needs. `None` while a restore is
    /// not accepted: other restore points may then need any object.
    pub(super) fn released(&self) -> Option<Generation> {
        let map = self.peers.map().ok().filter(|map| !map.backup.is_unaccepted)?;
        Some(if map.backup.keep == BackupKeep::Off { Generation::LAST } else { self.leader.held.released() })
    }

    /// Deletes the segments that have just died, unless they are held.
    pub(super) async fn collect_just_dead(&self, ids: &[SegmentId]) -> Result<(), FsError> {
        let dead = self.leader.replica.read(|view| read::dead_records_of(view, ids)).await?;
        let free = unheld(&dead, self.released(), &mut self.leader.held.count.lock());
        delete_dead(&self.leader.replica, &self.store, free, Pace::Background).await.map(drop)
    }

    /// Deletes the shard's dead segments, and counts those that are held. Returns how many it has
    /// deleted.
    pub(super) async fn collect_dead(&self, pace: Pace) -> Result<u64, FsError> {
        let replica = &self.leader.replica;
        let mut count =
            HeldCount { released: self.leader.held.released(), term: replica.group.term(), ..HeldCount::default() };
        let mut deleted = 0;
        let mut last = None;
        let mut store_deletes = true;
        loop {
            let begun = Instant::now();
            let dead =
                replica.read(|view| read::dead_records(view, replica.shard, last, SEGMENTS_PER_REQUEST_MAX)).await?;
            let Some((end, _)) = dead.last() else { break };
            last = Some(*end);
            let free = unheld(&dead, self.released(), &mut count);
            pace.pause(begun).await;
            if store_deletes {
                let wanted = free.len() as u64;
                let done = delete_dead(replica, &self.store, free, pace).await?;
                store_deletes = done == wanted;
                deleted += done;
            }
        }
        *self.leader.held.count.lock() = count;
        Ok(deleted)
    }
}

/// The dead segments that may be deleted. Adds the others to `held`.
fn unheld(dead: &[(SegmentId, DeadSegment)], released: Option<Generation>, held: &mut HeldCount) -> Vec<SegmentId> {
    let mut free = Vec::new();
    for (id, record) in dead {
        // An imported object is never deleted, and each restore point has its own record of it.
        if id.is_foreign() || released.is_some_and(|released| !record.is_held(released)) {
            free.push(*id);
        } else {
            held.add(*id, record);
        }
    }
    free
}

/// Lists the store and deletes leaked segments. Returns the numbers of deleted and listed objects.
pub(super) async fn collect_leaked(
    peers: &PeerClient,
    root: &Replica,
    store: &NodeStore,
    pace: Pace,
) -> Result<(u64, u64), FsError> {
    let (mut leaked, mut objects) = (0, 0);
    let opened = store.opened()?;
    let mut listed = opened.list().chunks(SEGMENTS_PER_REQUEST_MAX);
    while let Some(chunk) = listed.next().await {
        let begun = Instant::now();
        let chunk = chunk.into_iter().collect::<Result<Vec<_>, SegmentError>>()?;
        let ids: Vec<SegmentId> = chunk.into_iter().map(|(id, ..)| id).collect();
        objects += ids.len() as u64;
        let kept = in_use(peers, root, &ids).await?;
        let mut unused: HashSet<SegmentId> = ids.into_iter().collect();
        kept.iter().for_each(|id| {
            unused.remove(id);
        });
        leaked += delete(root, store, unused).await?.len() as u64;
        pace.pause(begun).await;
    }
    // Skip this if the clock is wrong: a clock that is ahead makes puts in progress look old.
    if root.clock.is_wall_right() {
        opened.sweep_unfinished(UNFINISHED_AGE).await?;
    }
    Ok((leaked, objects))
}

/// Returns the segments that must be kept, according to the shards that own their slots.
async fn in_use(peers: &PeerClient, root: &Replica, ids: &[SegmentId]) -> Result<Vec<SegmentId>, FsError> {
    let map = peers.map()?;
    let mut by_shard: BTreeMap<ShardId, Vec<SegmentId>> = BTreeMap::new();
    for id in ids {
        // An id with an invalid slot goes to shard 0, which keeps it.
        let owner = map.shard_of(id.slot()).map_or(root.shard, |shard| shard.id);
        by_shard.entry(owner).or_default().push(*id);
    }
    let mut kept = Vec::new();
    for (shard, segments) in by_shard {
        if shard == root.shard {
            kept.extend(in_use_in_shard(root, &segments).await?);
            continue;
        }
        kept.extend(peers.ask_shard(shard, None, FindSegmentsInUse { shard, segments }).await?);
    }
    Ok(kept)
}

/// Returns the segments that must be kept. Fails if one belongs to another shard's slot.
pub(crate) async fn in_use_in_shard(replica: &Replica, segments: &[SegmentId]) -> Result<Vec<SegmentId>, FsError> {
    let kept = replica.read(|view| read::segments_in_use(view, replica.shard, segments)).await?;
    let summary = replica.summary();
    if segments.iter().any(|id| id.slot().0 < SlotId::COUNT && !summary.slots.has(id.slot())) {
        return Err(FsError::unavailable("these files are moving to another shard"));
    }
    Ok(kept)
}

/// Deletes objects, and returns the ids of the deleted ones. Imported objects only count as such.
async fn delete(replica: &Replica, store: &NodeStore, ids: HashSet<SegmentId>) -> Result<HashSet<SegmentId>, FsError> {
    if ids.iter().all(|id| id.is_foreign()) {
        return Ok(ids);
    }
    let store = &store.opened_to_delete(replica.group.raft_id().node()).await?;
    let results = futures::stream::iter(ids)
        .map(|id| async move { (id, if id.is_foreign() { Ok(()) } else { store.delete(id).await }) })
        .buffer_unordered(DELETES_IN_PARALLEL)
        .collect::<Vec<_>>()
        .await;
    let mut gone = HashSet::new();
    let mut refused = None;
    for (id, result) in results {
        match result {
            Ok(()) => {
                gone.insert(id);
            }
            Err(error) => refused = Some(error),
        }
    }
    if let Some(error) = refused {
        warn!(%error, "some segments could not be deleted yet");
    }
    Ok(gone)
}
