//! Completes the marks that a failure has left unfinished, and removes outdated ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pando_engine::read;
use pando_tasks::Worker;
use pando_types::{FeatureLevel, FsError, InodeId, ShardId};
use tokio::time::Instant;

use super::{complete_marks, count_below};
use crate::node::LocalNode;
use crate::replica::Replica;

const INTERVAL: Duration = Duration::from_secs(5);
/// An outdated mark only takes space, because each search and each rename checks it.
const UNMARK_INTERVAL: Duration = Duration::from_secs(3600);

/// A shard whose damaged files have all got their marks in this term.
struct SweptShard {
    term: u64,
    unmarked_at: Instant,
}

/// Runs until it is dropped.
pub(crate) async fn run(worker: Worker, node: Arc<LocalNode>) {
    let mut swept = BTreeMap::new();
    loop {
        worker.pause(INTERVAL).await;
        worker.round(sweep_shards(&node, &mut swept)).await;
    }
}

async fn sweep_shards(node: &LocalNode, swept: &mut BTreeMap<ShardId, SweptShard>) -> Result<(), FsError> {
    if node.cluster.level.present() < FeatureLevel::DAMAGE {
        return Ok(());
    }
    if node.damage.has_unmarked.swap(false, Ordering::Relaxed) {
        swept.clear();
    }
    swept.retain(|shard, swept| node.leading_replica(*shard).is_ok_and(|led| led.group.term() == swept.term));
    let mut result = Ok(());
    for shard in Vec::from_iter(node.leaders().iter().map(|leader| leader.replica.shard)) {
        let Ok(replica) = node.leading_replica(shard) else { continue };
        let term = replica.group.term();
        let done = match swept.get(&shard) {
            None => mark_all(node, &replica).await,
            Some(swept) if swept.unmarked_at.elapsed() >= UNMARK_INTERVAL => unmark_outdated(node, &replica).await,
            Some(_) => continue,
        };
        if done.is_ok() {
            swept.insert(shard, SweptShard { term, unmarked_at: Instant::now() });
        }
        result = result.and(done);
    }
    result
}

/// An earlier leader may have failed between a record and its marks in other shards.
async fn mark_all(node: &LocalNode, replica: &Replica) -> Result<(), FsError> {
    let mut result = Ok(());
    for (first, last) in replica.summary().slots.runs().iter().copied() {
        let mut next = Some(InodeId::new(first, 0));
        while let Some(from) = next {
            let page = replica.read(|view| read::damaged_files(view, from, last)).await?;
            for file in page.files {
                result = result.and(complete_marks(node, file.inode).await);
            }
            next = page.next;
        }
    }
    result
}

async fn unmark_outdated(node: &LocalNode, replica: &Replica) -> Result<(), FsError> {
    for (first, last) in replica.summary().slots.runs().iter().copied() {
        let mut from = InodeId::new(first, 0);
        while let Some(directory) = replica.read(|view| read::next_marked_directory(view, from, last)).await? {
            count_below(node, directory, u64::MAX).await?;
            from = InodeId(directory.0 + 1);
        }
    }
    Ok(())
}
