//! The reads that followers answer too: copies for a client's cache, and snapshots.
//!
//! A follower asks its leader for the leases and for its applied index, once for all reads that
//! wait. After any failure the client goes to the leader itself.
//!
//! Invariant: a read is confirmed only by a request that was sent after the read arrived.

use std::time::Duration;

use pando_types::caller::Caller;
use pando_types::limits::{COPIES_PER_READ_MAX, READS_PER_CONFIRMATION_MAX};
use pando_types::request::{Answer, ConfirmReads, InodeRead, Query, Response, WantedLeases};
use pando_types::{Errno, FsError, InodeId};
use tokio::sync::oneshot;

use crate::leader::Leader;
use crate::leader::copies::UnconfirmedRead;
use crate::node::LocalNode;

/// A leader that is silent for so long may be gone, and its clients must look for the next.
const CONFIRM_TIME_MAX: Duration = Duration::from_millis(600);
/// A follower that needs longer to catch up leaves the read to its leader.
const LAG_MAX: Duration = Duration::from_millis(300);

pub(super) async fn read(
    node: &LocalNode,
    local: &Leader,
    caller: &Caller,
    read: &InodeRead,
) -> Result<Response, FsError> {
    let mut wanted = WantedLeases { session: caller.session, leases: Vec::new() };
    match (&read.query, read.snapshot) {
        (query, Some(generation)) => {
            confirm(node, local, wanted).await?;
            node.long_reads.wait(query).await?;
            local.read_snapshot(generation, read.inode, query)
        }
        (Query::ReadCopies(query), None) if query.wanted.len() <= COPIES_PER_READ_MAX => {
            wanted.leases.extend(query.wanted.iter().filter_map(|copy| copy.lease()));
            wanted.leases.sort_unstable();
            wanted.leases.dedup();
            let leases = confirm(node, local, wanted).await?;
            node.long_reads.wait(&read.query).await?;
            local.read_copies(read.inode, query, leases).map(Answer::into_response)
        }
        (_, None) => Err(FsError::user(Errno::E2BIG)),
    }
}

/// Returns the granted leases, once the local replica has all changes from before them.
pub(super) async fn confirm(node: &LocalNode, local: &Leader, wanted: WantedLeases) -> Result<Vec<InodeId>, FsError> {
    if local.is_active() {
        return Ok(local.confirm_reads(vec![wanted]).await?.leases.concat());
    }
    let (granted, mut answer) = oneshot::channel();
    local.unconfirmed.waiting.lock().push(UnconfirmedRead { wanted, granted });
    loop {
        tokio::select! {
            biased;
            leases = &mut answer => return leases.map_err(|_| node.redirect_to_leader(local)),
            _asking = local.unconfirmed.asking.lock() => ask_leader(node, local).await,
        }
    }
}

/// Confirms the oldest waiting reads, or drops them.
async fn ask_leader(node: &LocalNode, local: &Leader) {
    let (reads, senders): (Vec<_>, Vec<_>) = {
        let mut waiting = local.unconfirmed.waiting.lock();
        let count = waiting.len().min(READS_PER_CONFIRMATION_MAX);
        waiting.drain(..count).map(|read| (read.wanted, read.granted)).unzip()
    };
    let group = &local.replica.group;
    let Some(leader) = group.leader().filter(|_| !reads.is_empty()) else { return };
    let asked = node.peers.ask(leader, ConfirmReads { shard: group.id(), reads });
    let Ok(Ok(confirmed)) = tokio::time::timeout(CONFIRM_TIME_MAX, asked).await else { return };
    if confirmed.leases.iter().any(|leases| !leases.is_empty()) {
        *local.unconfirmed.written.lock() = confirmed.written;
    }
    if group.wait_applied(confirmed.applied, LAG_MAX).await {
        for (sender, leases) in senders.into_iter().zip(confirmed.leases) {
            // The read may have been cancelled.
            let _ = sender.send(leases);
        }
    }
}
