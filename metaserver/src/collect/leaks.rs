//! Deletes leaked segments: those whose client died before their commit. Runs on the leader of
//! shard 0.
//!
//! Invariant: a leaked segment is deleted only after its session has ended, when no commit can
//! refer to it, and its client cannot come back for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use futures::{Stream, StreamExt, TryStreamExt};
use pando_engine::read;
use pando_rpc::time_scale::session_ttl;
use pando_segments::SegmentError;
use pando_tasks::Worker;
use pando_types::limits::{SEGMENTS_PER_REQUEST_MAX, SESSIONS_PER_REQUEST_MAX, STORE_FOLDERS};
use pando_types::request::FindSegmentsInUse;
use pando_types::{Command, FeatureLevel, FsError, SegmentId, SessionId, ShardId, SlotId};
use tokio::time::Instant;
use tracing::{info, warn};

use super::Collector;
use super::segments::delete;
use crate::replica::Replica;
use crate::tasks::Pace;

/// These times are in session TTLs. The first is the time between two searches.
const INTERVAL_TTLS: u32 = 120;
/// A new leader waits until sessions have reconnected or expired.
const PAUSE_TTLS: u32 = 2;
/// By this age a session has also ended in the shards from which it was away, and its last upload
/// has arrived.
const AGE_TTLS: u32 = 40;
/// How often the progress of a search goes to the log.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The age at which the temporary file of an interrupted put is deleted from a local store.
const UNFINISHED_AGE: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LeakCount {
    pub listed: u64,
    pub deleted: u64,
}

impl Collector {
    /// Runs until it is dropped.
    pub(super) async fn run_leaks(self: Arc<Self>, worker: Worker) {
        let mut due = Instant::now();
        loop {
            worker.pause(session_ttl() * PAUSE_TTLS).await;
            worker.round(self.search_if_due(&mut due)).await;
        }
    }

    async fn search_if_due(&self, due: &mut Instant) -> Result<(), FsError> {
        if !self.works_in_background() || Instant::now() < *due || self.released().is_none() {
            return Ok(());
        }
        let _guard = self.listing.lock().await;
        let searched = if self.leader.replica.proposer.level() >= FeatureLevel::ENDED_SESSIONS {
            self.search_ended_sessions().await
        } else {
            *due = Instant::now() + session_ttl() * INTERVAL_TTLS;
            self.search_store(Pace::Background).await
        };
        let LeakCount { listed, deleted } =
            searched.inspect_err(|error| warn!(%error, "collection of leaked segments failed and will be retried"))?;
        info!(listed, deleted, "searched for segments that nothing refers to");
        *due = Instant::now() + session_ttl() * INTERVAL_TTLS;
        Ok(())
    }

    /// Lists the whole store.
    pub(super) async fn search_store(&self, pace: Pace) -> Result<LeakCount, FsError> {
        let mut count = LeakCount::default();
        if self.leader.replica.shard == ShardId(0) && self.released().is_some() {
            self.delete_unused(self.store.opened()?.list().map_ok(|(id, ..)| id), pace, &mut count).await?;
            self.delete_unfinished().await?;
            if self.leader.replica.clock.is_wall_right() {
                self.store.opened()?.sweep_probes(UNFINISHED_AGE).await?;
            }
        }
        Ok(count)
    }

    /// Lists only what the sessions have stored that have ended since the last search.
    async fn search_ended_sessions(&self) -> Result<LeakCount, FsError> {
        let root = &self.leader.replica;
        let mut count = LeakCount::default();
        let mut first = SessionId(0);
        loop {
            let mut ended =
                root.read(|view| read::ended_sessions(view, root.shard, first, SESSIONS_PER_REQUEST_MAX)).await?;
            let Some((last, _)) = ended.last() else { break };
            first = SessionId(last.0 + 1);
            ended.retain(|(_, record)| root.clock.now().distance(record.time) >= session_ttl() * AGE_TTLS);
            // A mount that is cut off still needs the segments that it has not committed.
            ended.retain(|(_, record)| !record.keeps_replies(root.clock.now()));
            self.search_folders(ended.iter().map(|(id, record)| (*id, record.swept_folders)).collect(), &mut count)
                .await?;
        }
        self.delete_unfinished().await?;
        Ok(count)
    }

    /// `ended` has each session with the first folder that is not searched yet.
    async fn search_folders(&self, ended: Vec<(SessionId, u16)>, count: &mut LeakCount) -> Result<(), FsError> {
        let mut recorded = Instant::now();
        for folder in 0..STORE_FOLDERS {
            let sessions = Vec::from_iter(ended.iter().filter(|(_, next)| *next <= folder).map(|(id, _)| *id));
            if sessions.is_empty() {
                continue;
            }
            let listed = self.store.opened()?.list_sessions(folder as u8, &sessions);
            self.delete_unused(listed, Pace::Background, count).await?;
            let folders = folder + 1;
            if folders == STORE_FOLDERS || recorded.elapsed() >= PROGRESS_INTERVAL {
                self.leader.replica.propose_in_background(Command::SweepSessions { sessions, folders }).await?;
                recorded = Instant::now();
            }
        }
        Ok(())
    }

    async fn delete_unused(
        &self,
        listed: impl Stream<Item = Result<SegmentId, SegmentError>> + Unpin,
        pace: Pace,
        count: &mut LeakCount,
    ) -> Result<(), FsError> {
        let mut chunks = listed.chunks(SEGMENTS_PER_REQUEST_MAX);
        while let Some(chunk) = chunks.next().await {
            let begun = Instant::now();
            let mut ids = chunk.into_iter().collect::<Result<Vec<_>, _>>()?;
            count.listed += ids.len() as u64;
            let kept = self.in_use(&ids).await?;
            ids.retain(|id| !kept.contains(id));
            let deleted = delete(&self.leader.replica, &self.store, &ids).await?;
            count.deleted += deleted.gone.len() as u64;
            // The sessions must not be forgotten.
            if deleted.gone.len() < ids.len() && pace == Pace::Background {
                let cause = deleted.failure.map(FsError::from);
                return Err(cause.unwrap_or_else(|| FsError::unavailable("the object store does not delete")));
            }
            pace.pause(begun).await;
        }
        Ok(())
    }

    async fn delete_unfinished(&self) -> Result<(), FsError> {
        // A clock that is ahead makes puts in progress look old.
        if self.leader.replica.clock.is_wall_right() {
            self.store.opened()?.sweep_unfinished(UNFINISHED_AGE).await?;
        }
        Ok(())
    }

    /// Returns the segments that must be kept, according to the shards that own their slots.
    async fn in_use(&self, ids: &[SegmentId]) -> Result<BTreeSet<SegmentId>, FsError> {
        let root = &self.leader.replica;
        let map = self.peers.map()?;
        let mut by_shard: BTreeMap<ShardId, Vec<SegmentId>> = BTreeMap::new();
        for id in ids {
            // An id with an invalid slot goes to shard 0, which keeps it.
            let owner = map.shard_of(id.slot()).map_or(root.shard, |shard| shard.id);
            by_shard.entry(owner).or_default().push(*id);
        }
        let answers = by_shard.into_iter().map(|(shard, segments)| async move {
            if shard == root.shard {
                return in_use_in_shard(root, &segments).await;
            }
            self.peers.ask_shard(shard, None, FindSegmentsInUse { shard, segments }).await
        });
        let mut kept: BTreeSet<SegmentId> = try_join_all(answers).await?.into_iter().flatten().collect();
        let kept = root.read(|view| {
            for id in ids {
                // A client that was only cut off copies these into its next session.
                if !kept.contains(id) && read::may_return(view, root.shard, id.session, root.clock.now())? {
                    kept.insert(*id);
                }
            }
            Ok(kept)
        });
        kept.await
    }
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
