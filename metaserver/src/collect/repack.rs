//! Copies the live bytes of segments that are less than half alive into new segments. The old ones
//! then die and are deleted.
//!
//! A segment stays if a snapshot needs it, because a copy would only add to the store. The
//! exception is a snapshot of a schedule: those follow each other, and the segment would never be
//! freed.
//! Invariant: a new segment belongs to an open session until it is committed, so the search for
//! leaked segments spares it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pando_engine::read::{self, LiveExtent};
use pando_engine::{ReadError, View};
use pando_segments::{SegmentError, Store, Writer};
use pando_types::command::{MovedExtent, NewSegment, Repack};
use pando_types::limits::{EXTENTS_PER_REPACK_MAX, SEGMENT_BYTES_MAX};
use pando_types::request::{CloseSession, KeepAlive, ListSchedules, ListSnapshots, ListStaged, OpenSession};
use pando_types::{
    Command, Extent, FeatureLevel, FsError, Generation, InodeId, Reply, Schedule, SegmentId, SessionId, ShardId,
    Snapshots,
};
use tokio::time::Instant;
use tracing::{error, warn};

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
    /// The snapshots that no schedule has made.
    lasting: Snapshots,
}

impl Repacker {
    pub fn new(peers: Arc<PeerClient>) -> Repacker {
        Repacker { peers, cursor: None, waiting: Vec::new(), shared: HashSet::new(), lasting: Snapshots::default() }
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
            if !page.found.is_empty() {
                self.update_lasting(leader).await?;
            }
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
    ) -> Result<BTreeMap<SegmentId, Vec<LiveExtent>>, FsError> {
        let mut files = BTreeSet::new();
        let mut readable = Vec::new();
        for (id, live) in batch {
            match store.owners(*id).await {
                Ok((owners, _)) => {
                    files.extend(owners.iter().map(|owner| owner.inode).filter(|inode| inode.slot() == id.slot()));
                    readable.push((*id, *live));
                }
                Err(error) => note_unreadable(leader, &self.peers, store, *id, &error).await?,
            }
        }
        let shard = leader.replica.shard;
        let lasting = self.lasting.clone();
        let segments = readable.clone();
        let movable =
            leader.replica.read_long(move |view| find_movable(view, shard, &segments, &files, lasting)).await?;
        for sparse in readable.into_iter().filter(|(id, _)| !movable.contains_key(id)) {
            if self.shared.len() >= SHARED_MAX {
                self.shared.clear();
            }
            self.shared.insert(sparse);
        }
        Ok(movable)
    }

    /// Finds the snapshots that no schedule will delete.
    async fn update_lasting(&mut self, leader: &Leader) -> Result<(), FsError> {
        let mut snapshots = Snapshots::clone(&leader.replica.summary().snapshots);
        if snapshots.version == self.lasting.version {
            return Ok(());
        }
        let schedules = self.peers.ask_shard(ShardId(0), None, ListSchedules).await?;
        if !schedules.is_empty() {
            let mut named = self.peers.ask_shard(ShardId(0), None, ListSnapshots { of: Vec::new() }).await?;
            named.retain(|named| {
                let has_made =
                    |rule: &Schedule| rule.directory == named.snapshot.directory && rule.has_made(&named.name);
                schedules.iter().any(has_made)
            });
            let expiring: HashSet<Generation> = named.iter().map(|named| named.snapshot.generation).collect();
            snapshots.live.retain(|snapshot| !expiring.contains(&snapshot.generation));
        }
        if self.lasting.live.iter().any(|known| snapshots.live.binary_search(known).is_err()) {
            self.shared.clear();
        }
        self.lasting = snapshots;
        Ok(())
    }
}

/// The extents of those segments of one slot that neither history nor a `lasting` snapshot needs.
/// `files` are the owners in their footers.
fn find_movable(
    view: &impl View,
    shard: ShardId,
    segments: &[Sparse],
    files: &BTreeSet<InodeId>,
    lasting: Snapshots,
) -> Result<BTreeMap<SegmentId, Vec<LiveExtent>>, ReadError> {
    let Some((first, _)) = segments.first() else { return Ok(BTreeMap::new()) };
    let ids = segments.iter().map(|(id, _)| *id).collect();
    let mut extents = read::extents_in(view, files, &ids)?;
    if !incomplete(segments, &extents).is_empty() {
        // Clones are in no footer, and can be any file of the slot.
        extents = read::extents_in_slot(view, first.slot(), &ids)?;
    }
    let mut staying = incomplete(segments, &extents);
    staying.extend(read::segments_in_snapshots(view, shard, lasting, &extents)?);
    let mut movable: BTreeMap<SegmentId, Vec<LiveExtent>> = BTreeMap::new();
    for found in extents.into_iter().filter(|found| !staying.contains(&found.extent.segment)) {
        movable.entry(found.extent.segment).or_default().push(found);
    }
    Ok(movable)
}

/// The segments whose live bytes are not all in these extents.
fn incomplete(segments: &[Sparse], extents: &[LiveExtent]) -> BTreeSet<SegmentId> {
    let mut found: BTreeMap<SegmentId, u64> = BTreeMap::new();
    for LiveExtent { extent, .. } in extents {
        *found.entry(extent.segment).or_default() += extent.length;
    }
    segments.iter().filter(|(id, live)| found.get(id) != Some(live)).map(|(id, _)| *id).collect()
}

/// Reports a segment that cannot be read, unless it is on a staging disk or has died meanwhile.
async fn note_unreadable(
    leader: &Leader,
    peers: &PeerClient,
    store: &Store,
    id: SegmentId,
    error: &SegmentError,
) -> Result<(), FsError> {
    let is_damage = match error {
        SegmentError::Corrupt { .. } => true,
        SegmentError::Missing { .. } => {
            let staged = peers.ask_shard(ShardId(0), None, ListStaged).await?;
            // Its upload may have ended since the first try.
            staged.iter().all(|(session, _)| *session != id.session)
                && matches!(store.stored_length(id).await, Err(SegmentError::Missing { .. }))
                && leader.replica.read(|view| read::is_segment_live(view, id)).await?
        }
        _ => {
            warn!(%error, "a sparse segment cannot be read yet");
            false
        }
    };
    if is_damage && leader.stalled.note_damaged(id) {
        error!(%error, "a repack has met damage; `pando fsck --store` names the files");
    }
    Ok(())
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
    async fn all(&mut self, by_segment: BTreeMap<SegmentId, Vec<LiveExtent>>) -> Result<(), FsError> {
        self.leader.join_session(self.session).await?;
        for (id, extents) in by_segment {
            let from = extents.iter().map(|found| found.extent.segment_offset).min().unwrap_or(0);
            let to = extents.iter().map(|found| found.extent.segment_offset + found.extent.length).max().unwrap_or(0);
            let bytes = match self.store.read(id, from..to).await {
                Ok(bytes) => bytes,
                // Damage must not stop the other segments.
                Err(error) => {
                    note_unreadable(self.leader, self.peers, &self.store, id, &error).await?;
                    continue;
                }
            };
            self.pause(to - from).await?;
            for LiveExtent { inode, extent, .. } in extents {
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
