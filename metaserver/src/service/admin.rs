//! What operators and mounts ask of the whole cluster.

use std::time::Duration;

use futures::future::{join, join_all};
use pando_engine::read;
use pando_segments::Store;
use pando_types::limits::{ANCESTORS_PER_RENAME_MAX, SEGMENTS_PER_REQUEST_MAX};
use pando_types::request::{NodeStatus, Request, Response, Status, Totals};
use pando_types::shard_map::ShardMap;
use pando_types::{Errno, ErrorKind, FsError, InodeId, SegmentId, ShardId};
use tokio::sync::Mutex;

use super::placement;
use crate::replicas::Replicas;
use crate::{clock, compare};

/// What a client is told to wait while the same long work is under way for another, in milliseconds.
const BUSY_WAIT_MS: u64 = 500;
/// How long the status waits for a local store's disk.
const STORE_TIME_MAX: Duration = Duration::from_millis(800);

pub(super) async fn totals(here: &Replicas, shard: ShardId) -> Result<Response, FsError> {
    let shard = here.led(shard)?;
    shard.read(|view| read::totals(view, shard.id)).await.map(Response::Totals)
}

pub(super) async fn fsck(here: &Replicas, shard: ShardId, checking: &Mutex<()>) -> Result<Response, FsError> {
    let shard = here.led(shard)?;
    let _alone = checking.try_lock().map_err(|_| busy("a check"))?;
    let id = shard.id;
    shard.read_long(move |view| pando_engine::fsck(view, id)).await.map(Response::Fsck)
}

pub(super) async fn segments_in_use(
    here: &Replicas,
    shard: ShardId,
    segments: Vec<SegmentId>,
) -> Result<Response, FsError> {
    if segments.len() > SEGMENTS_PER_REQUEST_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    let shard = here.led(shard)?;
    shard.segments_in_use(&segments).await.map(Response::Segments)
}

pub(super) async fn collect(here: &Replicas, shard: ShardId) -> Result<Response, FsError> {
    let shard = here.led(shard)?;
    let collector = here.collector(shard.id).ok_or_else(|| FsError::unavailable("the server is stopping"))?;
    match collector.collect_now().await {
        Some(collected) => collected.map(Response::Collected),
        None => Err(busy("a collection")),
    }
}

pub(super) async fn status(here: &Replicas) -> Result<Response, FsError> {
    let shard = here.led(ShardId(0))?;
    let sessions = shard.read(|view| Ok(read::sessions(view, shard.id)?.len())).await?;
    let map = here.hinted_map()?;
    let ((nodes, mut problems), clocks) = join(placement::nodes(here, &map), clock::survey::problems(here)).await;
    let shard_map = with_leaders(map, &nodes);
    problems.extend(super::snapshot_usage::problem(&shard).await?);
    let mut totals = Totals::default();
    let asked = shard_map.shards.iter().map(|shard| async move { (shard.id, here.totals(shard.id).await) });
    let (answers, differences) = join(join_all(asked), compare::problems(here, &shard_map)).await;
    problems.extend(differences.into_iter().chain(clocks));
    for (id, found) in answers {
        match found {
            Ok(found) => (totals.inodes, totals.bytes) = (totals.inodes + found.inodes, totals.bytes + found.bytes),
            Err(error) => problems.push(format!("shard {id} does not answer: {}", error.detail)),
        }
    }
    problems.extend(store_problem(here.store.clone()).await);
    Ok(Response::Status(Status {
        shard_map,
        sessions: sessions as u64,
        totals,
        applied: shard.group.applied_index(),
        leader: here.cluster.node,
        trim_rate: here.trim_rate,
        nodes,
        problems,
        version: env!("CARGO_PKG_VERSION").into(),
    }))
}

/// Whether a local store's directory is there. One that does not answer, on a network disk say, keeps a thread of its own waiting.
async fn store_problem(store: Store) -> Option<String> {
    let looked = tokio::task::spawn_blocking(move || store.missing_directory());
    match tokio::time::timeout(STORE_TIME_MAX, looked).await {
        Ok(missing) => {
            let directory = missing.ok().flatten()?;
            Some(format!("the object store's directory {} does not exist; mount its disk", directory.display()))
        }
        Err(_) => Some("the object store's directory does not answer; see its disk".into()),
    }
}

pub(super) async fn staged(here: &Replicas) -> Result<Response, FsError> {
    here.led(ShardId(0))?.read(|view| read::staged(view)).await.map(Response::Staged)
}

pub(super) async fn snapshots(here: &Replicas, of: Vec<InodeId>) -> Result<Response, FsError> {
    if of.len() > ANCESTORS_PER_RENAME_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    here.led(ShardId(0))?.read(|view| read::named_snapshots(view, &of)).await.map(Response::Snapshots)
}

pub(super) async fn schedules(here: &Replicas) -> Result<Response, FsError> {
    here.led(ShardId(0))?.read(|view| read::schedules(view)).await.map(Response::Schedules)
}

pub(super) async fn kept(here: &Replicas, shard: ShardId) -> Result<Response, FsError> {
    let shard = here.led(shard)?;
    shard.read(|view| read::kept(view, shard.id)).await.map(Response::Totals)
}

/// The map with those as leaders who say so themselves.
fn with_leaders(map: ShardMap, nodes: &[NodeStatus]) -> ShardMap {
    let led = nodes.iter().flat_map(|node| node.replicas.iter().flatten().map(|replica| (node.id, replica)));
    let led = led.filter(|(node, replica)| replica.leader == Some(*node));
    led.fold(map, |map, (node, replica)| map.led_by(replica.shard, Some(node)))
}

impl Replicas {
    /// A shard's totals, wherever it is led.
    pub(crate) async fn totals(&self, shard: ShardId) -> Result<Totals, FsError> {
        let answer = match self.led(shard) {
            Ok(_) => totals(self, shard).await,
            Err(_) => self.ask_shard(shard, Request::Totals { shard }).await,
        };
        match answer? {
            Response::Totals(totals) => Ok(totals),
            other => Err(FsError::bug(format!("totals were answered with {other:?}"))),
        }
    }
}

fn busy(what: &str) -> FsError {
    let detail = format!("{what} is under way already");
    FsError { kind: ErrorKind::Throttled(BUSY_WAIT_MS), errno: Errno::EBUSY, detail }
}
