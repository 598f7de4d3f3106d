//! Removes orphans (inodes without a name) through the log, once no client has them open.

use pando_engine::read;
use pando_types::limits::INODES_PER_RECLAIM_MAX;
use pando_types::{Command, FsError, InodeId, Reply, SessionId};
use tokio::time::Instant;

use super::Pace;
use crate::shard::Shard;

/// The most orphans that one scan returns. Each takes 8 bytes.
const ORPHANS_PER_LOOK: usize = 64 << 10;

/// Removes the given orphans that no client has open. Returns whether another round is needed, as
/// it is for very large files.
pub(super) async fn reclaim(shard: &Shard, inodes: Vec<InodeId>, pace: Pace) -> Result<bool, FsError> {
    let closed = closed(shard, inodes).await?;
    reclaim_closed(shard, &closed, pace).await.map(|removed| removed < closed.len() as u64)
}

/// Removes all orphans that no client has open, and returns their number.
pub(super) async fn collect_all(shard: &Shard, pace: Pace) -> Result<u64, FsError> {
    let mut removed = 0;
    loop {
        let free = shard.read(|view| read::free_orphans(view, shard.id, ORPHANS_PER_LOOK)).await?;
        let closed = closed(shard, free).await?;
        if closed.is_empty() {
            return Ok(removed);
        }
        removed += reclaim_closed(shard, &closed, pace).await?;
    }
}

/// Returns the inodes that no client has open, and asks the clients about the rest.
async fn closed(shard: &Shard, inodes: Vec<InodeId>) -> Result<Vec<InodeId>, FsError> {
    if inodes.is_empty() {
        return Ok(inodes);
    }
    // A new leader must first learn which clients poll for recalls.
    shard.settle(SessionId::LEADER).await?;
    let sessions = shard.read(|view| read::sessions(view, shard.id)).await?;
    let clients = shard.recalls.followers(sessions, shard.is_new_leader());
    Ok(shard.open_files.closed(inodes, &clients, |session, inode| shard.recalls.ask_open(session, inode)))
}

async fn reclaim_closed(shard: &Shard, inodes: &[InodeId], pace: Pace) -> Result<u64, FsError> {
    let mut removed = 0;
    for batch in inodes.chunks(INODES_PER_RECLAIM_MAX) {
        removed += reclaim_batch(shard, batch.to_vec(), pace).await?;
        shard.open_files.removed(batch);
    }
    Ok(removed)
}

async fn reclaim_batch(shard: &Shard, inodes: Vec<InodeId>, pace: Pace) -> Result<u64, FsError> {
    let begun = Instant::now();
    let reply = shard.proposer.propose_own(Command::Reclaim { inodes }).await?;
    pace.pause(begun).await;
    match reply {
        Reply::Reclaimed { inodes } => Ok(inodes),
        other => Err(FsError::bug(format!("a reclaim was answered with {other:?}"))),
    }
}
