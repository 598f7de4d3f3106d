//! Answers the requests about the backup. Long work is left to its task (`backup.rs`).

use std::time::Duration;

use pando_types::backup::RestorePoint;
use pando_types::backup_settings::{BackupChange, BackupKeep};
use pando_types::request::{ChainOrder, ChainReport, ReadChain, ReleaseSegments};
use pando_types::shard_map::ShardMap;
use pando_types::{Errno, FsError, Generation, ShardId};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use crate::backup_store::{self, BackupScope};
use crate::backup_upload::{ShardUpload, UploadProgress};
use crate::leader::Leader;
use crate::node::LocalNode;
use crate::node::backup_memory::PointRequest;
use crate::placement::map::{change_map, refused};

/// A shard answers within this time, whether it has reached the generation or not.
const REACH_WAIT: Duration = Duration::from_secs(1);
const PIN_TIME: Duration = Duration::from_secs(60);
/// All requests that wait share one point.
const REQUESTS_MAX: usize = 256;
const RELEASE_POLL: Duration = Duration::from_millis(20);

pub(crate) async fn read_chain(node: &LocalNode, request: ReadChain) -> Result<Box<ChainReport>, FsError> {
    let leader = node.leader(request.shard)?;
    let scope = BackupScope::of(&node.cluster)?;
    if scope.id != request.scope {
        let why = format!("node {} has another token, or does not know the newest settings yet", node.id());
        return Err(FsError::unavailable(why));
    }
    leader.replica.fence().await?;
    let held_bytes = leader.held.release(request.released, leader.replica.group.term()).unwrap_or(0);
    let order = request.order;
    let mut progress = follow_order(node, &leader, scope, request);
    if let (Some(progress), ChainOrder::Reach(generation)) = (&mut progress, order) {
        let has_reached =
            |now: &UploadProgress| now.chain.as_ref().is_some_and(|chain| chain.log.generation >= generation);
        drop(timeout(REACH_WAIT, progress.wait_for(has_reached)).await);
    }
    let UploadProgress { chain, failure } = progress.map(|progress| progress.borrow().clone()).unwrap_or_default();
    Ok(Box::new(ChainReport { chain, changed_in: leader.replica.last_change().generation, held_bytes, failure }))
}

/// Starts or stops the shard's upload. Returns its progress, if it runs.
fn follow_order(
    node: &LocalNode,
    leader: &Leader,
    scope: BackupScope,
    request: ReadChain,
) -> Option<watch::Receiver<UploadProgress>> {
    let ReadChain { known, order, .. } = request;
    let mut slot = leader.backup.lock();
    let known_image = known.as_ref().map_or(0, |chain| chain.image.position.index);
    slot.take_if(|upload| {
        // A deposed leader of shard 0 may have passed on a chain whose objects are being deleted.
        let is_outdated =
            upload.progress.borrow().chain.as_ref().is_some_and(|own| own.image.position.index < known_image);
        is_outdated || order == ChainOrder::Stop || !upload.is_running(scope.id, leader.replica.group.term())
    });
    if order == ChainOrder::Stop || (order == ChainOrder::Nothing && known.is_none() && slot.is_none()) {
        return None;
    }
    let known = known.map(|chain| *chain);
    let start = || ShardUpload::start(node.supervisor(), node.cluster.clone(), scope, leader.replica.clone(), known);
    let upload = slot.get_or_insert_with(start);
    if let ChainOrder::Reach(generation) = order {
        upload.want(generation);
    }
    Some(upload.progress.clone())
}

pub(crate) async fn make_point(node: &LocalNode, is_full: bool) -> Result<RestorePoint, FsError> {
    node.leader(ShardId(0))?;
    BackupScope::of(&node.cluster)?;
    let (answer, answered) = oneshot::channel();
    {
        let requests = &mut node.backup.state.lock().requests;
        if requests.len() >= REQUESTS_MAX {
            return Err(FsError::unavailable("too many callers wait for a restore point"));
        }
        requests.push(PointRequest { is_full, answer });
    }
    node.backup.wake.notify_one();
    answered.await.unwrap_or_else(|_| Err(FsError::unavailable("shard 0 has another leader")))
}

pub(crate) async fn accept(node: &LocalNode) -> Result<bool, FsError> {
    let root = node.leading_replica(ShardId(0))?;
    let mut has_waited = false;
    change_map(node, &root, |map| {
        has_waited = std::mem::take(&mut map.backup.is_unaccepted);
        Ok(has_waited)
    })
    .await?;
    node.backup.wake.notify_one();
    Ok(has_waited)
}

pub(crate) fn pin(node: &LocalNode) -> Result<(), FsError> {
    node.leader(ShardId(0))?;
    node.backup.state.lock().pinned_until = Some(Instant::now() + PIN_TIME);
    Ok(())
}

pub(crate) async fn configure(node: &LocalNode, change: BackupChange) -> Result<(), FsError> {
    let root = node.leading_replica(ShardId(0))?;
    let map = change_map(node, &root, |map| Ok(map.backup.apply(&change))).await?;
    info!(settings = ?map.backup, "the backup is configured");
    Ok(())
}

/// See [`pando_types::request::SetBackup`].
pub(crate) async fn set(node: &LocalNode, change: BackupChange) -> Result<ShardMap, FsError> {
    node.leading_replica(ShardId(0))?;
    BackupScope::of(&node.cluster)?;
    if let Some(Some(address)) = &change.store {
        let checked = backup_store::prepare(address, &node.cluster.store.info().cluster).await;
        checked.map_err(|error| refused(Errno::EINVAL, &error.to_string()))?;
    }
    configure(node, change).await?;
    node.backup.wake.notify_one();
    Ok(ShardMap::clone(&*node.cluster.map()?))
}

/// See [`ReleaseSegments`].
pub(crate) fn release(node: &LocalNode, died: Generation) -> Result<Option<Generation>, FsError> {
    node.leader(ShardId(0))?;
    let has_keep_time = matches!(node.cluster.map()?.backup.keep, BackupKeep::Seconds(_));
    let mut state = node.backup.state.lock();
    if state.released < died && (has_keep_time || state.refuses_release()) {
        return Ok(None);
    }
    if state.wanted_release < died {
        state.wanted_release = died;
        node.backup.wake.notify_one();
    }
    Ok(Some(state.released))
}

/// Fails unless `pando gc` may delete segments.
pub(crate) fn require_accepted(node: &LocalNode) -> Result<(), FsError> {
    if node.cluster.map()?.backup.is_unaccepted {
        return Err(refused(Errno::EBUSY, "a restored cluster deletes nothing until you run `pando backup accept`"));
    }
    Ok(())
}

/// Gives up the restore points that hold a shard's dead segments. Returns whether it did.
pub(crate) async fn release_held(node: &LocalNode, leader: &Leader) -> Result<bool, FsError> {
    let Some(died) = leader.held.count.lock().last_death else { return Ok(false) };
    loop {
        let released = match node.leader(ShardId(0)) {
            Ok(_) => release(node, died)?,
            Err(_) => node.ask_shard(ShardId(0), ReleaseSegments { died }).await?,
        };
        let Some(released) = released else { return Ok(false) };
        if released >= died {
            leader.held.release(released, leader.replica.group.term());
            return Ok(true);
        }
        sleep(RELEASE_POLL).await;
    }
}
