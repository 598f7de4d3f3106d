//! Keeps snapshots whole while cross-shard changes wait for a coordinator that is down.
//!
//! Such an **overdue** change is finished in a later generation than it was decided in. Invariant:
//! no acknowledged snapshot or restore point lies between the two and has a record of the change.

use pando_engine::read;
use pando_types::intent::OverdueChanges;
use pando_types::interim::SnapshotAmendment;
use pando_types::request::ReadOverdue;
use pando_types::{FsError, Generation, InodeId, ShardId, Snapshot};

use super::adoption::is_enabled;
use super::{PAUSE, amend, on_each_shard};
use crate::node::LocalNode;
use crate::replica::Replica;

/// Lets a shard's generation advance past the changes whose coordinators are down.
pub(crate) async fn mark_overdue(node: &LocalNode, replica: &Replica) -> Result<(), FsError> {
    let locks = replica.summary().locks.clone();
    let mut coordinators = Vec::from_iter(locks.holding_generation().map(|intent| intent.shard));
    coordinators.dedup();
    for coordinator in coordinators {
        if is_enabled(node) && node.is_down(coordinator) {
            replica.proposer.propose_own(amend(SnapshotAmendment::MarkOverdue(coordinator))).await?;
        }
    }
    Ok(())
}

/// Answers a [`ReadOverdue`].
pub(crate) async fn read_overdue(node: &LocalNode, shard: ShardId) -> Result<OverdueChanges, FsError> {
    node.leading_replica(shard)?.read(|view| read::overdue_changes(view, shard)).await
}

/// Refuses a snapshot before it is begun, if [`require_whole`] would.
pub(super) async fn require_untouched(node: &LocalNode, directory: InodeId) -> Result<(), FsError> {
    if node.health().down.is_empty() {
        return Ok(());
    }
    require_whole(node, Snapshot { directory, generation: Generation::LAST }).await
}

/// Fails if a snapshot may have half of a change. All shards must have ended its generation.
pub(super) async fn require_whole(node: &LocalNode, snapshot: Snapshot) -> Result<(), FsError> {
    if !is_enabled(node) {
        return Ok(());
    }
    let answers = on_each_shard(node, snapshot.directory, |shard| ask(node, shard)).await?;
    if answers.iter().any(|changes| changes.finished > snapshot.generation) {
        return Err(FsError::unavailable("a shard has just returned and finished an old change"));
    }
    let waiting = Vec::from_iter(answers.into_iter().flat_map(|changes| changes.waiting));
    if waiting.is_empty() {
        return Ok(());
    }
    let reach = match snapshot.directory {
        InodeId::ROOT => None,
        directory => Box::pin(node.reach(&[directory.slot()])).await?,
    };
    let map = node.cluster.map()?;
    for (coordinator, slots) in waiting {
        match &reach {
            Some(reach) if reach.slots.is_disjoint(&slots) && !reach.shards(&map).contains(&coordinator) => {}
            _ => return Err(FsError::shard_down(coordinator)),
        }
    }
    Ok(())
}

async fn ask(node: &LocalNode, shard: ShardId) -> Result<OverdueChanges, FsError> {
    loop {
        let answer = match node.leader(shard) {
            Ok(_) => read_overdue(node, shard).await,
            Err(_) => node.ask_shard(shard, ReadOverdue { shard }).await,
        };
        match answer {
            // Its successor is asked next.
            Err(_) if node.cluster.map()?.is_retired(shard) => return Ok(OverdueChanges::default()),
            // Every caller has a timeout.
            Err(error) if !error.is_shard_down() => tokio::time::sleep(PAUSE).await,
            answer => return answer,
        }
    }
}
