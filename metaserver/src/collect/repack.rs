//! Copies the live bytes of segments that are less than half alive into new segments. The old ones
//! then die and are deleted.
//!
//! A segment's footer names the files that it was written for. If their extents do not add up to
//! its live bytes, clones or snapshots share it, and it stays.
//! Invariant: a new segment belongs to an open session until it is committed, so the search for
//! leaked segments spares it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pando_engine::read;
use pando_segments::{Store, Writer};
use pando_types::command::{MovedExtent, NewSegment, Repack};
use pando_types::limits::{EXTENTS_PER_REPACK_MAX, SEGMENT_BYTES_MAX};
use pando_types::request::{CloseSession, KeepAlive, OpenSession};
use pando_types::{Command, Extent, FeatureLevel, FsError, InodeId, Reply, SegmentId, SessionId, ShardId};
use tokio::time::Instant;
use tracing::debug;

use crate::cluster::store::NodeStore;
use crate::leader::Leader;
use crate::node::peers::PeerClient;
use crate::tasks::Pace;

/// The segment records that one round looks at: some tens of milliseconds of reading.
const RECORDS_PER_ROUND: usize = 64 << 10;
/// The sparse segments whose files are searched together.
const SEGMENTS_PER_BATCH: usize = 64;
/// The bytes that a shard reads and writes in a second, in the background.
const BYTES_PER_SECOND: u64 = 64 << 20;
/// A round in the background ends after this, so that `pando gc` need not wait long for it.
const ROUND_TIME_MAX: Duration = Duration::from_secs(30);
/// The most shared segments that are remembered, so that their footers are not read again.
const SHARED_MAX: usize = 256 << 10;

/// A segment with its live bytes.
type Sparse = (SegmentId, u64);

/// The progress of one shard through its segments.
pub(super) struct Repacker {
    peers: Arc<PeerClient>,
    cursor: Option<SegmentId>,
    /// The sparse segments that the last round has found.
    waiting: Vec<Sparse>,
    /// Segments that could not be repacked with these live bytes.
    shared: HashSet<Sparse>,
}

impl Repacker {
    pub fn new(peers: Arc<PeerClient>) -> Repacker {
        Repacker { peers, cursor: None, waiting: Vec::new(), shared: HashSet::new() }
    }

    /// In the background, repacks what was sparse a round ago and still is, because the rest of a
    /// segment often dies soon after its first half. Otherwise repacks all that is sparse.
    pub async fn run(&mut self, leader: &Leader, store: &NodeStore, pace: Pace) -> Result<(), FsError> {
        if leader.replica.proposer.level() < FeatureLevel::REPACKS {
            return Ok(());
        }
        if matches!(pace, Pace::Now) {
            *self = Repacker::new(self.peers.clone());
        }
        loop {
            let (shard, cursor) = (leader.replica.shard, self.cursor);
            let read = move |view: &pando_engine::kv::any::AnyView<'_>| {
                read::sparse_segments(view, shard, cursor, RECORDS_PER_ROUND)
            };
            let mut page = leader.replica.read_long(read).await?;
            page.found.retain(|sparse| !self.shared.contains(sparse));
            if matches!(pace, Pace::Background) {
                if self.waiting.is_empty() && !page.found.is_empty() {
                    self.waiting = page.found;
                    return Ok(());
                }
                let earlier: HashSet<SegmentId> = self.waiting.drain(..).map(|(id, _)| id).collect();
                page.found.retain(|(id, _)| earlier.contains(id));
            }
            self.cursor = page.last;
            self.repack_all(leader, store, &page.found, pace).await?;
            if self.cursor.is_none() || matches!(pace, Pace::Background) {
                return Ok(());
            }
        }
    }

    async fn repack_all(
        &mut self,
        leader: &Leader,
        store: &NodeStore,
        all: &[Sparse],
        pace: Pace,
    ) -> Result<(), FsError> {
        let begun = Instant::now();
        for batch in all.chunk_by(|a, b| a.0.slot() == b.0.slot()).flat_map(|slot| slot.chunks(SEGMENTS_PER_BATCH)) {
            if matches!(pace, Pace::Background) && begun.elapsed() > ROUND_TIME_MAX {
                break;
            }
            let extents = self.movable_extents(leader, &store.opened()?, batch).await?;
            if extents.is_empty() {
                continue;
            }
            // As for a mount, shard 0 refuses the session if the store has moved, and refuses a
            // move of the store while the session is open.
            let request = OpenSession { client_key: 0, store_moves: Some(store.info().store_moves) };
            let (store, session) = (store.opened()?, self.peers.ask_shard(ShardId(0), None, request).await?);
            let (peers, writer, moves) = (&*self.peers, Writer::new(), Vec::new());
            let copied =
                SegmentCopy { leader, peers, store, session, number: 0, pace, writer, moves }.all(extents).await;
            let closed = leader.close_session(session).await;
            peers.ask_shard(ShardId(0), None, CloseSession { shard: ShardId(0), session }).await?;
            closed?;
            copied?;
        }
        Ok(())
    }

    /// The extents of those segments that can be freed, by segment.
    async fn movable_extents(
        &mut self,
        leader: &Leader,
        store: &Store,
        batch: &[Sparse],
    ) -> Result<BTreeMap<SegmentId, Vec<(InodeId, Extent)>>, FsError> {
        let (mut files, mut segments) = (BTreeSet::new(), BTreeSet::new());
        for (id, _) in batch {
            match store.owners(*id).await {
                Ok((owners, _)) => {
                    files.extend(owners.iter().map(|owner| owner.inode).filter(|inode| inode.slot() == id.slot()));
                    segments.insert(*id);
                }
                // It may be on a staging disk, or have died meanwhile.
                Err(error) => debug!(segment = %id, %error, "a sparse segment cannot be read"),
            }
        }
        let mut by_segment: BTreeMap<SegmentId, Vec<(InodeId, Extent)>> =
            segments.iter().map(|id| (*id, Vec::new())).collect();
        for found in leader.replica.read_long(move |view| read::extents_in(view, &files, &segments)).await? {
            by_segment.entry(found.1.segment).or_default().push(found);
        }
        for (id, live) in batch {
            if by_segment.get(id).is_some_and(|all| all.iter().map(|(_, extent)| extent.length).sum::<u64>() != *live) {
                by_segment.remove(id);
                if self.shared.len() >= SHARED_MAX {
                    self.shared.clear();
                }
                self.shared.insert((*id, *live));
            }
        }
        Ok(by_segment)
    }
}

/// Fills and commits new segments in one session.
struct SegmentCopy<'a> {
    leader: &'a Leader,
    peers: &'a PeerClient,
    store: Store,
    session: SessionId,
    number: u64,
    pace: Pace,
    writer: Writer,
    moves: Vec<MovedExtent>,
}

impl SegmentCopy<'_> {
    async fn all(&mut self, by_segment: BTreeMap<SegmentId, Vec<(InodeId, Extent)>>) -> Result<(), FsError> {
        self.leader.join_session(self.session).await?;
        for (id, extents) in by_segment {
            let from = extents.iter().map(|(_, extent)| extent.segment_offset).min().unwrap_or(0);
            let to = extents.iter().map(|(_, extent)| extent.segment_offset + extent.length).max().unwrap_or(0);
            let bytes = match self.store.read(id, from..to).await {
                Ok(bytes) => bytes,
                // Damage must not stop the other segments. A reader of the file is told about it.
                Err(error) => {
                    debug!(segment = %id, %error, "a sparse segment cannot be read");
                    continue;
                }
            };
            self.pause(to - from).await?;
            for (inode, extent) in extents {
                let start = (extent.segment_offset - from) as usize;
                // A copy, so that the whole old segment does not stay in memory.
                self.add(inode, extent, Bytes::copy_from_slice(&bytes[start..][..extent.length as usize])).await?;
            }
        }
        self.commit().await
    }

    async fn add(&mut self, inode: InodeId, from: Extent, bytes: Bytes) -> Result<(), FsError> {
        let is_full = self.writer.data_length() + from.length > SEGMENT_BYTES_MAX as u64;
        if is_full || self.moves.len() >= EXTENTS_PER_REPACK_MAX {
            self.commit().await?;
        }
        let segment_offset = self.writer.push(inode, from.offset, bytes);
        self.moves.push(MovedExtent { inode, from, segment_offset });
        Ok(())
    }

    async fn commit(&mut self) -> Result<(), FsError> {
        let Some(first) = self.moves.first() else { return Ok(()) };
        self.number += 1;
        let id = SegmentId::new(self.session, first.inode.slot(), self.number);
        let (object, length) = std::mem::replace(&mut self.writer, Writer::new()).finish();
        self.store.put(id, object).await?;
        self.pause(length).await?;
        let repack = Repack { segment: NewSegment { id, length }, moves: std::mem::take(&mut self.moves) };
        match self.leader.replica.propose_in_background(Command::Repack(repack)).await? {
            Reply::Done => Ok(()),
            reply => Err(FsError::unavailable(format!("a repack was answered with {reply:?}"))),
        }
    }

    /// Keeps to the rate, and renews the session in both shards.
    async fn pause(&self, bytes: u64) -> Result<(), FsError> {
        if matches!(self.pace, Pace::Background) {
            tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND as f64)).await;
        }
        self.leader.clients.renew(self.session);
        self.peers.ask_shard(ShardId(0), None, KeepAlive { shard: ShardId(0), session: self.session }).await
    }
}
