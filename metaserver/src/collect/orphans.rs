//! Removes orphans (inodes without a name) through the log, once no client has them open.

use std::time::Duration;

use pando_engine::read;
use pando_types::limits::INODES_PER_RECLAIM_MAX;
use pando_types::{Command, FsError, InodeId, Reply};
use tokio::time::Instant;

use crate::leader::Leader;
use crate::leader::silent_clients::SparedOrphans;
use crate::tasks::Pace;

/// The most orphans that one scan returns. Each takes 8 bytes.
const ORPHANS_PER_SCAN: usize = 64 << 10;
/// After a round with so many orphans, a scan follows. The last scan may have been cut short, or
/// the queue of effects may have been full.
const LARGE_ROUND_MIN: usize = 1024;
/// The most orphans in one command while tenants compete for the shard. They all wait behind it.
const SHARED_BATCH_MAX: usize = 64;
/// How long a collection that somebody has asked for waits for the clients' reports.
const REPORTS_WAIT_MAX: Duration = Duration::from_secs(1);
const REPORTS_PAUSE: Duration = Duration::from_millis(10);

/// Removes the given orphans that no client has open. Returns whether another round is needed, as
/// it is for very large files.
pub(crate) async fn reclaim(leader: &Leader, inodes: Vec<InodeId>, pace: Pace) -> Result<bool, FsError> {
    let closed = unused(leader, inodes, SparedOrphans::All, pace).await?;
    reclaim_closed(leader, &closed, pace).await.map(|removed| removed < closed.len() as u64)
}

/// Like [`reclaim`], but ignores expired sessions.
pub(crate) async fn reclaim_for_quota(leader: &Leader, inodes: Vec<InodeId>) -> Result<bool, FsError> {
    let closed = leader.closed_orphans(inodes, Pace::Now).await?;
    reclaim_closed(leader, &closed, Pace::Now).await.map(|removed| removed < closed.len() as u64)
}

async fn unused(
    leader: &Leader,
    inodes: Vec<InodeId>,
    spared: SparedOrphans,
    pace: Pace,
) -> Result<Vec<InodeId>, FsError> {
    let round = leader.open_files.round();
    // In this order, because a session may expire between the two.
    let closed = leader.closed_orphans(inodes, pace).await?;
    let unused = leader.without_silent_users(closed, spared).await?;
    // Neither has counted a client that has returned between them.
    Ok(if leader.open_files.round() == round { unused } else { Vec::new() })
}

/// Removes the tracked orphans that no client has open any more, and looks for further ones.
pub(super) async fn reclaim_waiting(leader: &Leader) -> Result<(), FsError> {
    let closed = unused(leader, leader.open_files.waiting(), SparedOrphans::All, Pace::Background).await?;
    let removed = reclaim_closed(leader, &closed, Pace::Background).await?;
    let has_large_files = removed < closed.len() as u64;
    if leader.open_files.take_overflow() || has_large_files || closed.len() >= LARGE_ROUND_MIN {
        collect_all(leader, Pace::Background).await?;
    }
    Ok(())
}

/// Removes all orphans that no client has open, and returns their number.
pub(super) async fn collect_all(leader: &Leader, pace: Pace) -> Result<u64, FsError> {
    let mut removed = 0;
    let deadline = Instant::now() + REPORTS_WAIT_MAX;
    // One dead machine must not keep `pando gc` from freeing anything.
    let spared = if pace == Pace::Now { SparedOrphans::Listed } else { SparedOrphans::All };
    loop {
        let free = leader.replica.read(|view| read::free_orphans(view, leader.replica.shard, ORPHANS_PER_SCAN)).await?;
        let free = leader.without_silent_users(free, spared).await?;
        let has_orphans = !free.is_empty();
        let closed = unused(leader, free, spared, pace).await?;
        if closed.is_empty() {
            if pace == Pace::Background
                || !has_orphans
                || !leader.open_files.has_undecided()
                || Instant::now() >= deadline
            {
                return Ok(removed);
            }
            tokio::time::sleep(REPORTS_PAUSE).await;
        }
        removed += reclaim_closed(leader, &closed, pace).await?;
    }
}

async fn reclaim_closed(leader: &Leader, inodes: &[InodeId], pace: Pace) -> Result<u64, FsError> {
    let mut removed = 0;
    let batch_size = if leader.replica.scheduler.is_shared() { SHARED_BATCH_MAX } else { INODES_PER_RECLAIM_MAX };
    for batch in inodes.chunks(batch_size) {
        removed += reclaim_batch(leader, batch.to_vec(), pace).await?;
        leader.open_files.removed(batch);
    }
    Ok(removed)
}

async fn reclaim_batch(leader: &Leader, inodes: Vec<InodeId>, pace: Pace) -> Result<u64, FsError> {
    let begun = Instant::now();
    let reply = match pace {
        Pace::Background => leader.replica.propose_in_background(Command::Reclaim { inodes }).await?,
        // A client may be waiting for room in its quota.
        Pace::Now => leader.replica.proposer.propose_own(Command::Reclaim { inodes }).await?,
    };
    pace.pause(begun).await;
    match reply {
        Reply::Reclaimed { inodes } => Ok(inodes),
        other => Err(FsError::bug(format!("a reclaim was answered with {other:?}"))),
    }
}
