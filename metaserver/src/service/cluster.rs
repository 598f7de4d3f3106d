//! What operators and mounts ask of the whole cluster.

use futures::future::join3;
use pando_engine::read;
use pando_segments::Store;
use pando_types::limits::{ANCESTORS_PER_RENAME_MAX, SEGMENTS_PER_REQUEST_MAX};
use pando_types::report::{ClusterReport, RootFigures};
use pando_types::request::{Collected, FsckReport, ReadTotals, Status, Totals};
use pando_types::{Errno, ErrorKind, FsError, InodeId, NamedSnapshot, Schedule, SegmentId, SessionId, ShardId};
use tokio::sync::Mutex;

use crate::replicas::Replicas;
use crate::{clock, report};

/// What a client is told to wait while the same long work is under way for another, in milliseconds.
const BUSY_WAIT_MS: u64 = 500;

pub(super) async fn totals(here: &Replicas, shard: ShardId) -> Result<Totals, FsError> {
    let shard = here.led(shard)?;
    shard.read(|view| read::totals(view, shard.id)).await
}

pub(super) async fn fsck(here: &Replicas, shard: ShardId, checking: &Mutex<()>) -> Result<FsckReport, FsError> {
    let shard = here.led(shard)?;
    let _alone = checking.try_lock().map_err(|_| busy("a check"))?;
    let id = shard.id;
    shard.read_long(move |view| pando_engine::fsck(view, id)).await
}

pub(super) async fn segments_in_use(
    here: &Replicas,
    shard: ShardId,
    segments: Vec<SegmentId>,
) -> Result<Vec<SegmentId>, FsError> {
    if segments.len() > SEGMENTS_PER_REQUEST_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    let shard = here.led(shard)?;
    shard.segments_in_use(&segments).await
}

pub(super) async fn collect(here: &Replicas, shard: ShardId) -> Result<Collected, FsError> {
    let shard = here.led(shard)?;
    let collector = here.collector(shard.id).ok_or_else(|| FsError::unavailable("the server is stopping"))?;
    match collector.collect_now().await {
        Some(collected) => collected,
        None => Err(busy("a collection")),
    }
}

/// The cluster as this node sees it, within [`report::WAIT_MAX`].
pub(super) async fn report(here: &Replicas) -> Result<ClusterReport, FsError> {
    let (report, clocks, store) =
        join3(report::collect(here), clock::survey::problems(here), store_problem(here.store.clone())).await;
    let mut report = report?;
    report.problems.extend(clocks.into_iter().chain(store));
    Ok(report)
}

/// The report of the leader of shard 0, for callers that wait for one.
pub(super) async fn status(here: &Replicas) -> Result<Status, FsError> {
    here.led(ShardId(0))?;
    let ClusterReport { shard_map, nodes, figures, root, problems, .. } = report(here).await?;
    let RootFigures { leader, sessions, applied, trim_rate, .. } =
        root.ok_or_else(|| FsError::unavailable(problems.join("; ")))?;
    let version = env!("CARGO_PKG_VERSION").into();
    Ok(Status { shard_map, sessions, totals: figures.totals, applied, leader, trim_rate, nodes, problems, version })
}

/// Whether a local store's directory is there. One that does not answer, on a network disk say, keeps a thread of its own waiting.
async fn store_problem(store: Store) -> Option<String> {
    let looked = tokio::task::spawn_blocking(move || store.missing_directory());
    match tokio::time::timeout(report::WAIT_MAX, looked).await {
        Ok(missing) => {
            let directory = missing.ok().flatten()?;
            Some(format!("the object store's directory {} does not exist; mount its disk", directory.display()))
        }
        Err(_) => Some("the object store's directory does not answer; see its disk".into()),
    }
}

pub(super) async fn staged(here: &Replicas) -> Result<Vec<(SessionId, String)>, FsError> {
    here.led(ShardId(0))?.read(|view| read::staged(view)).await
}

pub(super) async fn snapshots(here: &Replicas, of: Vec<InodeId>) -> Result<Vec<NamedSnapshot>, FsError> {
    if of.len() > ANCESTORS_PER_RENAME_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    here.led(ShardId(0))?.read(|view| read::named_snapshots(view, &of)).await
}

pub(super) async fn schedules(here: &Replicas) -> Result<Vec<Schedule>, FsError> {
    here.led(ShardId(0))?.read(|view| read::schedules(view)).await
}

pub(super) async fn kept(here: &Replicas, shard: ShardId) -> Result<Totals, FsError> {
    let shard = here.led(shard)?;
    shard.read(|view| read::kept(view, shard.id)).await
}

impl Replicas {
    /// A shard's totals, wherever it is led.
    pub(crate) async fn totals(&self, shard: ShardId) -> Result<Totals, FsError> {
        match self.led(shard) {
            Ok(_) => totals(self, shard).await,
            Err(_) => self.ask_shard(shard, ReadTotals { shard }).await,
        }
    }
}

fn busy(what: &str) -> FsError {
    let detail = format!("{what} is under way already");
    FsError { kind: ErrorKind::Throttled(BUSY_WAIT_MS), errno: Errno::EBUSY, detail }
}
