//! Lists, creates and deletes snapshots at the shard of their directory, while shard 0 is down.
//!
//! Not here: telling shard 0 afterwards (`adoption.rs`). Invariants: shard 0 has no part of such a
//! snapshot. A refusal that a retry could meet goes through the log, which has the first reply.

use pando_engine::read;
use pando_types::interim::SnapshotAmendment;
use pando_types::{
    Command, Envelope, Errno, ErrorKind, FileName, FsError, InodeId, NamedSnapshot, Reply, ShardId, Snapshot,
};
use tokio::time::timeout;
use tracing::debug;

use super::{DELETION_WAIT, SNAPSHOT_TIMEOUT, amend, broadcast, overdue, propose_ending, refused};
use crate::cross_shard::removed::is_removed;
use crate::node::LocalNode;
use crate::replica::Replica;
use crate::replica::propose::own_envelope;

pub(crate) async fn list(home: &Replica, directory: InodeId) -> Result<Vec<NamedSnapshot>, FsError> {
    let found = home.read_slot(directory.slot(), &|_| false, &|view, _| read::home_snapshots(view, directory)).await?;
    found.map_err(|error| home.read_error(error))
}

async fn find(home: &Replica, directory: InodeId, name: &FileName) -> Result<Option<Snapshot>, FsError> {
    Ok(list(home, directory).await?.iter().find(|named| named.name == *name).map(|named| named.snapshot))
}

/// Runs a `CreateSnapshotAtHome`. Fails like [`super::create`].
pub(crate) async fn create(node: &LocalNode, home: &Replica, mut envelope: Envelope) -> Result<Reply, FsError> {
    let Command::CreateSnapshotAtHome { directory, name, uid, generation } = &mut envelope.command else {
        return Err(FsError::bug("another change was taken for a new snapshot"));
    };
    let timed_out = || FsError::unavailable("the operation timed out");
    // Whoever has the lock knows that no other snapshot of this shard is about to get its name.
    let _guard = timeout(SNAPSHOT_TIMEOUT, node.cluster.snapshot_lock.lock()).await.map_err(|_| timed_out())?;
    *generation = None;
    if !node.is_down(ShardId(0)) || find(home, *directory, name).await?.is_some() {
        return propose(home, envelope).await;
    }
    let made = timeout(SNAPSHOT_TIMEOUT, make(node, home, *directory, *uid)).await;
    match made.unwrap_or_else(|_| Err(timed_out())) {
        Ok(snapshot) => *generation = Some(snapshot.generation),
        Err(error) if error.kind == ErrorKind::User => return Err(error),
        Err(error) => return Err(refused(&error)),
    }
    propose(home, envelope).await
}

/// Makes a snapshot without a name. [`remove_abandoned`] cleans up after a failure.
async fn make(node: &LocalNode, home: &Replica, directory: InodeId, uid: Option<u32>) -> Result<Snapshot, FsError> {
    let require_outside_root =
        async || node.require_outside(&*node.cluster.map()?, &[ShardId(0)], &[directory.slot()]).await;
    require_outside_root().await?;
    // Its answers also bring the newest generation of any shard.
    overdue::require_untouched(node, directory).await?;
    let begin = own_envelope(amend(SnapshotAmendment::Begin { directory, uid }));
    let snapshot = match propose_ending(node, home, begin).await? {
        Reply::Snapshot(generation) => Snapshot { generation, directory },
        Reply::Refused(errno) => return Err(FsError::user(errno)),
        _ => return Err(moving()),
    };
    broadcast(node, &amend(SnapshotAmendment::Add(snapshot)), directory).await?;
    overdue::require_whole(node, snapshot).await?;
    // Shard 0 may have returned, and taken a part of the tree.
    require_outside_root().await?;
    if is_removed(node, directory).await? { Err(FsError::user(Errno::ENOENT)) } else { Ok(snapshot) }
}

/// Runs a `DeleteSnapshotAtHome`.
pub(crate) async fn delete(node: &LocalNode, home: &Replica, mut envelope: Envelope) -> Result<Reply, FsError> {
    let Command::DeleteSnapshotAtHome { directory, name, generation } = &mut envelope.command else {
        return Err(FsError::bug("another change was taken for the deletion of a snapshot"));
    };
    let found = find(home, *directory, name).await?;
    *generation = node.is_down(ShardId(0)).then(|| found.map(|snapshot| snapshot.generation).unwrap_or_default());
    let reply = propose(home, envelope).await?;
    // The reply may be that of an earlier try, and the name that of a newer snapshot.
    if let Some(snapshot) = found
        && home.read(|view| Ok(read::interim_snapshots(view, home.shard)?)).await?.deleted.contains(&snapshot)
    {
        announce_removal(node, snapshot).await;
    }
    Ok(reply)
}

/// Removes the snapshots that were begun, and have not got a name.
pub(super) async fn remove_abandoned(node: &LocalNode, home: &Replica) -> Result<(), FsError> {
    let _guard = node.cluster.snapshot_lock.lock().await;
    let state =
        home.read(|view| Ok((read::unnamed_snapshots(view, home.shard)?, read::interim_snapshots(view, home.shard)?)));
    let (unnamed, interim) = state.await?;
    for snapshot in unnamed.into_iter().filter(|snapshot| interim.made.contains_key(snapshot)) {
        if home.proposer.propose_own(amend(SnapshotAmendment::Abandon(snapshot))).await? == Reply::Done {
            announce_removal(node, snapshot).await;
        }
    }
    Ok(())
}

async fn announce_removal(node: &LocalNode, snapshot: Snapshot) {
    let removal = amend(SnapshotAmendment::Remove(snapshot));
    if !matches!(timeout(DELETION_WAIT, broadcast(node, &removal, snapshot.directory)).await, Ok(Ok(()))) {
        debug!("a shard will learn from shard 0 that a snapshot is deleted");
    }
}

/// Proposes a client's command, which waits for the end of a generation like any change.
async fn propose(home: &Replica, envelope: Envelope) -> Result<Reply, FsError> {
    loop {
        let reply = home.proposer.propose(envelope.clone()).await?;
        match reply {
            Reply::Busy
                if home
                    .wait_for(|summary| summary.locks.holding_generation().next().is_none(), SNAPSHOT_TIMEOUT)
                    .await => {}
            Reply::Busy => return Err(FsError::unavailable("a change across shards does not finish")),
            Reply::Elsewhere => return Err(moving()),
            reply => return Ok(reply),
        }
    }
}

pub(super) fn moving() -> FsError {
    FsError::unavailable("the directory is moving to another shard")
}
