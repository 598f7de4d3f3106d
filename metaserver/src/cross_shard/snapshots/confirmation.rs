//! The last step of a snapshot that shard 0 makes, and the clean-up if a failure comes before it.
//!
//! Invariant: a snapshot stays exactly if its home has got the name. A client that has lost shard 0
//! asks the home, and must not meet another outcome afterwards.

use pando_engine::read;
use pando_types::interim::SnapshotAmendment;
use pando_types::{Errno, FsError, InodeId, NamedSnapshot, OpId, Reply, ShardId, Snapshot};
use tokio::time::{Duration, timeout};
use tracing::info;

use super::adoption::is_enabled;
use super::{amend, roll_back};
use crate::node::LocalNode;
use crate::replica::Replica;

/// How long a new snapshot waits for its home. Then the client asks again.
const HOME_WAIT: Duration = Duration::from_secs(1);

pub(super) async fn is_unconfirmed(root: &Replica, snapshot: Snapshot) -> Result<bool, FsError> {
    root.read(|view| Ok(read::interim_snapshots(view, ShardId(0))?.unconfirmed.contains(&snapshot))).await
}

/// Gives the home the name of a whole snapshot, and records that. Returns false if it cannot stay.
pub(super) async fn finish(node: &LocalNode, root: &Replica, snapshot: Snapshot, op: OpId) -> Result<bool, FsError> {
    if !is_enabled(node) {
        return Ok(true);
    }
    let all = root.read(|view| read::named_snapshots(view, &[snapshot.directory])).await?;
    let Some(named) = all.into_iter().find(|named| named.snapshot == snapshot) else { return Ok(true) };
    let give_name = SnapshotAmendment::GiveName { named, op };
    if is_refused_by_home(node, snapshot.directory, give_name).await? {
        return Ok(false);
    }
    if is_unconfirmed(root, snapshot).await? {
        return Ok(root.proposer.propose_own(amend(SnapshotAmendment::Confirm(snapshot))).await? == Reply::Done);
    }
    Ok(true)
}

/// Confirms or deletes the unfinished snapshots of these directories. An empty list means all.
pub(super) async fn settle(node: &LocalNode, root: &Replica, directories: &[InodeId]) -> Result<(), FsError> {
    if unfinished(root, directories).await?.is_empty() {
        return Ok(());
    }
    // Whoever has the lock knows that no snapshot is being made.
    let _guard = node.cluster.snapshot_lock.lock().await;
    let mut result = Ok(());
    for named in unfinished(root, directories).await? {
        result = result.and(settle_one(node, root, named).await);
    }
    result
}

async fn unfinished(root: &Replica, directories: &[InodeId]) -> Result<Vec<NamedSnapshot>, FsError> {
    let mut all = root.read(|view| read::unconfirmed_snapshots(view)).await?;
    all.retain(|named| directories.is_empty() || directories.contains(&named.snapshot.directory));
    Ok(all)
}

async fn settle_one(node: &LocalNode, root: &Replica, named: NamedSnapshot) -> Result<(), FsError> {
    let NamedSnapshot { snapshot, name, .. } = named;
    if is_refused_by_home(node, snapshot.directory, SnapshotAmendment::Abandon(snapshot)).await? {
        return root.proposer.propose_own(amend(SnapshotAmendment::Confirm(snapshot))).await.map(drop);
    }
    let reply = roll_back(root, snapshot.directory, name.clone()).await?;
    info!(%name, ?reply, "deleting a snapshot that was never acknowledged");
    Ok(())
}

/// Proposes a step at the home of a directory, unless that is shard 0. Returns true for EEXIST.
async fn is_refused_by_home(node: &LocalNode, directory: InodeId, step: SnapshotAmendment) -> Result<bool, FsError> {
    let home = node.shard_of(directory.slot())?;
    if home == ShardId(0) {
        return Ok(false);
    }
    if node.is_down(home) {
        return Err(FsError::shard_down(home));
    }
    match timeout(HOME_WAIT, node.propose_part(home, amend(step))).await {
        Ok(Ok(Reply::Done)) => Ok(false),
        Ok(Ok(Reply::Refused(Errno::EEXIST))) => Ok(true),
        _ => Err(FsError::unavailable(format!("shard {home} has not answered about a new snapshot yet"))),
    }
}
