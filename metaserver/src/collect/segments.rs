//! Deletes the dead segments, which have lost their last reference, from the store.
//!
//! Invariants: a dead segment's record is removed only after its object; no segment is deleted that
//! a restore point or a mapping needs.

use pando_engine::keys::segment::DeadSegment;
use pando_engine::read;
use pando_segments::DeletedSegments;
use pando_types::backup_settings::BackupKeep;
use pando_types::limits::SEGMENTS_PER_REQUEST_MAX;
use pando_types::{Command, FsError, Generation, SegmentId};
use tokio::time::Instant;
use tracing::warn;

use super::Collector;
use crate::cluster::store::NodeStore;
use crate::leader::held_segments::HeldCount;
use crate::replica::Replica;
use crate::tasks::Pace;

/// Deletes the objects, then their records. Objects that the store fails to delete are kept.
async fn delete_dead(
    replica: &Replica,
    store: &NodeStore,
    dead: Vec<SegmentId>,
    pace: Pace,
) -> Result<DeletedSegments, FsError> {
    let mut deleted = DeletedSegments { gone: Vec::new(), failure: None };
    for batch in dead.chunks(SEGMENTS_PER_REQUEST_MAX) {
        let begun = Instant::now();
        let DeletedSegments { gone, failure } = delete(replica, store, batch).await?;
        deleted.gone.extend(&gone);
        deleted.failure = deleted.failure.or(failure);
        if !gone.is_empty() {
            replica.propose_in_background(Command::ForgetSegments { segments: gone }).await?;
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
        let mut free = unheld(&dead, self.released(), &mut self.leader.held.count.lock());
        self.leader.retain_unpinned(&mut free).await?;
        let deleted = delete_dead(&self.leader.replica, &self.store, free, Pace::Background).await?;
        // A scan retries them until they are gone.
        if deleted.failure.is_some() {
            self.leader.held.scan_due.notify_one();
        }
        Ok(())
    }

    /// Deletes the shard's dead segments, and counts those that are held. Returns how many it has
    /// deleted.
    pub(super) async fn collect_dead(&self, pace: Pace) -> Result<u64, FsError> {
        let replica = &self.leader.replica;
        let mut count =
            HeldCount { released: self.leader.held.released(), term: replica.group.term(), ..HeldCount::default() };
        let mut deleted = 0;
        let mut last = None;
        let mut failure = None;
        loop {
            let begun = Instant::now();
            let dead =
                replica.read(|view| read::dead_records(view, replica.shard, last, SEGMENTS_PER_REQUEST_MAX)).await?;
            let Some((end, _)) = dead.last() else { break };
            last = Some(*end);
            let mut free = unheld(&dead, self.released(), &mut count);
            pace.pause(begun).await;
            self.leader.retain_unpinned(&mut free).await?;
            if failure.is_none() {
                let done = delete_dead(replica, &self.store, free, pace).await?;
                failure = done.failure;
                deleted += done.gone.len() as u64;
            }
        }
        *self.leader.held.count.lock() = count;
        if let Some(error) = failure
            && pace == Pace::Background
        {
            return Err(error.into());
        }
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

/// Deletes objects. Imported objects only count as deleted.
pub(super) async fn delete(
    replica: &Replica,
    store: &NodeStore,
    ids: &[SegmentId],
) -> Result<DeletedSegments, FsError> {
    let (mut gone, own): (Vec<_>, Vec<_>) = ids.iter().partition(|id| id.is_foreign());
    if own.is_empty() {
        return Ok(DeletedSegments { gone, failure: None });
    }
    let deleted = store.opened_to_delete(replica.group.raft_id().node()).await?.delete_many(&own).await;
    if let Some(error) = &deleted.failure {
        warn!(%error, "some segments could not be deleted yet");
    }
    gone.extend(deleted.gone);
    Ok(DeletedSegments { gone, failure: deleted.failure })
}
