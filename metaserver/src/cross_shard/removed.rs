//! Tells whether a directory is in a removed tree whose top may be in another shard.
//!
//! Not here: a top in the directory's own shard, which the engine finds by itself.
//! Invariant: a removal is answered only after every remembered answer from before it has expired.
//! So a change that begins after the removal is refused, unless a shard on the way is silent.

use std::time::Duration;

use pando_engine::{Kv, read};
use pando_types::delegation::{Delivered, Delivery, LocalChange};
use pando_types::limits::ANCESTORS_PER_RENAME_MAX;
use pando_types::request::{Ancestry, GetAttr, InodeQuery, TraceAncestors};
use pando_types::{Command, FeatureLevel, FsError, InodeId, Timestamp};
use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::node::LocalNode;
use crate::node::attached::ANSWER_LIFETIME;
use crate::replica::Replica;

/// A change goes on without the answer of a shard that needs longer than this.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(500);
/// The searches that may end at different removed directories, as they do while a purge advances.
const SEARCHES_MAX: usize = 8;

/// What a change may assume about a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attachment {
    Attached,
    Removed,
    /// The shard of an ancestor does not answer.
    Unknown,
}

/// Answers a [`TraceAncestors`] at the directory's leader.
pub(crate) async fn trace(node: &LocalNode, directory: InodeId) -> Result<Ancestry, FsError> {
    let replica = node.leading_replica(node.shard_of(directory.slot())?)?;
    let projects = replica.summary().projects.clone();
    let found = replica
        .read_slot(directory.slot(), &|_| false, &|view, slots| Ok(read::ancestry(view, slots, &projects, directory)?))
        .await?;
    found.map_err(|error| replica.read_error(error))
}

async fn trace_anywhere(node: &LocalNode, directory: InodeId) -> Result<Ancestry, FsError> {
    let shard = node.shard_of(directory.slot())?;
    match node.leader(shard) {
        Ok(_) => trace(node, directory).await,
        Err(_) => node.ask_shard(shard, TraceAncestors { directory }).await,
    }
}

/// Whether a directory is removed, or in a removed tree. Asks every shard on the way up.
pub(crate) async fn is_removed(node: &LocalNode, directory: InodeId) -> Result<bool, FsError> {
    let mut last_top = None;
    for _ in 0..SEARCHES_MAX {
        let Some(top) = find_removed_top(node, directory).await? else { return Ok(false) };
        // The directory may have left an ancestor before that was removed. Then the next search
        // takes another way.
        if last_top.replace(top) == Some(top) {
            return Ok(true);
        }
    }
    Err(FsError::unavailable("a directory above is being moved or removed"))
}

async fn find_removed_top(node: &LocalNode, directory: InodeId) -> Result<Option<InodeId>, FsError> {
    let mut at = directory;
    for _ in 0..ANCESTORS_PER_RENAME_MAX {
        match trace_anywhere(node, at).await? {
            Ancestry::Attached => return Ok(None),
            Ancestry::Removed(top) => return Ok(Some(top)),
            Ancestry::Continues(ancestor) => at = ancestor,
        }
    }
    Err(FsError::unavailable("a directory above is being moved"))
}

/// Whether a client's command needs a directory of a removed tree. While the shard of an ancestor
/// is silent, only a rename from a safe directory has to wait: it could lose the only copy.
pub(crate) async fn is_in_removed_tree(node: &LocalNode, home: &Replica, command: &Command) -> Result<bool, FsError> {
    // The creation of a snapshot has a check of its own.
    let is_exempt = command.facts().home.first().is_none();
    if is_exempt || !has_other_shards(node, home) {
        return Ok(false);
    }
    let mut source = None;
    for directory in command.attached_directories() {
        match attachment(node, directory).await? {
            Attachment::Removed => return Ok(true),
            Attachment::Unknown if source == Some(Attachment::Attached) => {
                let silent = || FsError::unavailable("the shard of a directory above the new name does not answer");
                return Err(node.health().down.first().copied().map_or_else(silent, FsError::shard_down));
            }
            found => source = Some(found),
        }
    }
    Ok(false)
}

/// The time at which the tree of a delivery with creates was removed, if that can be found out.
pub(crate) async fn removal_time(
    node: &LocalNode,
    home: &Replica,
    delivery: &Delivery,
) -> Result<Option<Timestamp>, FsError> {
    let is_create = |delivered: &Delivered| {
        matches!(delivered.change, LocalChange::Create { .. } | LocalChange::CreateGuarded { .. })
    };
    if !has_other_shards(node, home)
        || !delivery.changes.iter().any(is_create)
        || attachment(node, delivery.directory).await? != Attachment::Removed
    {
        return Ok(None);
    }
    // If the top is gone meanwhile, the purge has come closer, and the next search finds that.
    for _ in 0..SEARCHES_MAX {
        let Some(top) = Box::pin(find_removed_top(node, delivery.directory)).await? else { break };
        if let Ok(time) = Box::pin(ctime_of(node, top)).await {
            return Ok(Some(time));
        }
    }
    Ok(None)
}

/// The ctime of a detached directory is the time at which its tree lost its name.
async fn ctime_of(node: &LocalNode, top: InodeId) -> Result<Timestamp, FsError> {
    let shard = node.shard_of(top.slot())?;
    match node.leading_replica(shard) {
        Ok(replica) => Ok(replica.read(|view| read::getattr_and_map(view, top)).await?.0.ctime),
        Err(_) => Ok(node.ask_shard(shard, GetAttr.of(top)).await?.own.ctime),
    }
}

fn has_other_shards(node: &LocalNode, home: &Replica) -> bool {
    !home.summary().slots.is_all() && node.cluster.level.present() >= FeatureLevel::REMOVED_TREES
}

/// Like [`is_removed`], with the answers that this node remembers.
async fn attachment(node: &LocalNode, directory: InodeId) -> Result<Attachment, FsError> {
    let mut since = Instant::now();
    let mut asked = Vec::new();
    let mut at = directory;
    loop {
        if let Some(earlier) = node.attached.since(at) {
            since = since.min(earlier);
            break;
        }
        if asked.contains(&at) {
            return Err(FsError::unavailable("a directory above is being moved"));
        }
        asked.push(at);
        match Box::pin(trace_unless_silent(node, at)).await? {
            Some(Ancestry::Attached) => break,
            Some(Ancestry::Continues(ancestor)) => at = ancestor,
            Some(Ancestry::Removed(_)) if Box::pin(is_removed(node, directory)).await? => {
                return Ok(Attachment::Removed);
            }
            Some(Ancestry::Removed(_)) => return Ok(Attachment::Attached),
            None => return Ok(Attachment::Unknown),
        }
    }
    for directory in asked {
        node.attached.remember(directory, since);
    }
    Ok(Attachment::Attached)
}

async fn trace_unless_silent(node: &LocalNode, directory: InodeId) -> Result<Option<Ancestry>, FsError> {
    let shard = node.shard_of(directory.slot())?;
    if node.leader(shard).is_err() && node.attached.is_silent(shard) {
        return Ok(None);
    }
    let answer = timeout(ANSWER_TIME_MAX, trace_anywhere(node, directory)).await;
    let ancestry = answer.ok().and_then(Result::ok);
    if ancestry.is_none() {
        warn!(%shard, "a shard does not tell whether its directories are removed; changes below them go on");
        node.attached.note_silence(shard);
    }
    Ok(ancestry)
}

/// How long the answer to a `Detach` of this directory must wait for the memory of other leaders.
/// Call it before the change. A directory without subdirectories has no part in other shards.
pub(crate) fn removal_delay(node: &LocalNode, home: &Replica, directory: InodeId) -> Duration {
    let is_flat = || {
        let found = read::getattr_and_map(&home.kv.view(), directory);
        home.summary().slots.has(directory.slot()) && found.is_ok_and(|(attr, map)| attr.nlink == 2 && map.is_none())
    };
    if has_other_shards(node, home) && !is_flat() { ANSWER_LIFETIME } else { Duration::ZERO }
}
