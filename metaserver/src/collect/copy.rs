//! Writes bytes of live files into new segments, and points their extents there.
//!
//! Not here: choosing the bytes (`repack.rs`, `join.rs`, `logged.rs`).
//! Invariant: a new segment belongs to an open session until it is committed, so the search for
//! leaked segments spares it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pando_segments::{Store, Writer};
use pando_types::command::{MovedExtent, NewSegment, Repack};
use pando_types::limits::EXTENTS_PER_REPACK_MAX;
use pando_types::request::{CloseSession, DeclareHoldings, KeepAlive, OpenSession};
use pando_types::{Command, Extent, FeatureLevel, FsError, InodeId, Reply, SegmentId, SessionId, ShardId};

use crate::cluster::store::NodeStore;
use crate::leader::Leader;
use crate::leader::sessions::SERVER_DECLARATION;
use crate::node::peers::PeerClient;
use crate::tasks::Pace;

/// The bytes that a shard reads and writes in a second, in the background.
const BYTES_PER_SECOND: u64 = 64 << 20;

/// The session in which a leader writes segments. One that is dropped without a close expires.
pub(super) struct CopySession<'a> {
    pub leader: &'a Leader,
    pub peers: &'a PeerClient,
    pub store: Store,
    session: SessionId,
    last_number: AtomicU64,
    pace: Pace,
}

/// A new segment that is being filled, with extents of one slot.
#[derive(Default)]
pub(super) struct SegmentCopy {
    writer: Writer,
    moves: Vec<MovedExtent>,
}

impl<'a> CopySession<'a> {
    pub async fn open(
        leader: &'a Leader,
        peers: &'a PeerClient,
        store: &NodeStore,
        pace: Pace,
    ) -> Result<CopySession<'a>, FsError> {
        // As for a mount, shard 0 refuses the session if the store has moved, and refuses a move
        // of the store while the session is open.
        let request = OpenSession { client_key: 0, store_moves: Some(store.info().store_moves) };
        let store = store.opened()?;
        let session = peers.ask_shard(ShardId(0), None, request).await?;
        let copies = CopySession { leader, peers, store, session, last_number: AtomicU64::new(0), pace };
        if let Err(error) = copies.join().await {
            return copies.close().await.and(Err(error));
        }
        Ok(copies)
    }

    /// Joins the leader's shard, and says there and at shard 0 that the session is no client's.
    async fn join(&self) -> Result<(), FsError> {
        let session = self.session;
        self.leader.join_session(session).await?;
        if self.leader.replica.proposer.level() < FeatureLevel::HOLDINGS {
            return Ok(());
        }
        if self.leader.replica.shard != ShardId(0) {
            let request = DeclareHoldings { shard: ShardId(0), session, declaration: SERVER_DECLARATION };
            self.peers.ask_shard(ShardId(0), None, request).await?;
        }
        self.leader.declare(session, SERVER_DECLARATION).await
    }

    pub async fn close(self) -> Result<(), FsError> {
        let closed = self.leader.close_session(self.session).await;
        self.peers.ask_shard(ShardId(0), None, CloseSession { shard: ShardId(0), session: self.session }).await?;
        closed.map(drop)
    }

    /// Adds the bytes of an extent to a segment. First commits the segment if it is full.
    pub async fn add(&self, copy: &mut SegmentCopy, inode: InodeId, from: Extent, bytes: Bytes) -> Result<(), FsError> {
        if bytes.len() > copy.writer.room() || copy.moves.len() >= EXTENTS_PER_REPACK_MAX {
            self.commit(std::mem::take(copy)).await?;
        }
        let segment_offset = copy.writer.push(inode, from.offset, bytes);
        copy.moves.push(MovedExtent { inode, from, segment_offset });
        Ok(())
    }

    /// Stores a segment, and moves its extents.
    pub async fn commit(&self, SegmentCopy { writer, moves }: SegmentCopy) -> Result<(), FsError> {
        let Some(first) = moves.first() else { return Ok(()) };
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        let id = SegmentId::new(self.session, first.inode.slot(), number);
        let (object, length) = writer.finish();
        self.store.put(id, object).await?;
        self.pause(length).await?;
        self.propose(Command::Repack(Repack { segment: NewSegment { id, length }, moves })).await
    }

    pub async fn propose(&self, command: Command) -> Result<(), FsError> {
        match self.leader.replica.propose_in_background(command).await? {
            Reply::Done => Ok(()),
            reply => Err(FsError::unavailable(format!("a move of file bytes was answered with {reply:?}"))),
        }
    }

    /// Keeps to the rate after a transfer, and renews the session in both shards.
    pub async fn pause(&self, bytes: u64) -> Result<(), FsError> {
        if self.pace == Pace::Background {
            tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND as f64)).await;
        }
        self.leader.clients.renew(self.session);
        self.peers.ask_shard(ShardId(0), None, KeepAlive { shard: ShardId(0), session: self.session }).await
    }
}
