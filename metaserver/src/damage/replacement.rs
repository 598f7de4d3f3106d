//! Keeps a rename from replacing a file by one whose data is only on another machine's staging
//! disk. The loss of that machine would take both.
//!
//! Not here: waiting for the upload, and the data that the sender has staged itself (`client`).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use pando_engine::{Kv, read};
use pando_types::caller::Caller;
use pando_types::command::{Rename, RenameMode};
use pando_types::request::{Content, InodeQuery, ListUnstoredSessions, ReadContent};
use pando_types::{Command, Errno, ErrorKind, FeatureLevel, FileKind, FsError, InodeId, SegmentId, SessionId, ShardId};
use tokio::time::timeout;

use super::{CHECKS_IN_PARALLEL, inode_of, read_slot};
use crate::node::LocalNode;
use crate::replica::Replica;

/// After this long without shard 0, any session may have staged data.
const SESSIONS_TIME_MAX: Duration = Duration::from_millis(500);
/// Both limits fit into a client's attempt. The store caches its answers for the next one.
const STORE_TIME_MAX: Duration = Duration::from_millis(1500);
const NOT_STORED: &str = "the new file is not in the object store yet; run `pando flush` on it, and try again";

/// The rename of a command, unless this shard alone shows that it needs no check.
pub(crate) fn rename_to_check<'a>(home: &Replica, caller: &Caller, command: &'a Command) -> Option<&'a Rename> {
    let (Command::Rename(rename) | Command::RenameIf(rename, _)) = command else { return None };
    // An earlier release would pass the refusal on to its program, instead of waiting.
    if rename.mode != RenameMode::Replace || Some(caller.release) < FeatureLevel::DAMAGE.first_release() {
        return None;
    }
    let view = home.kv.view();
    let is_local = |id: InodeId| home.summary().slots.has(id.slot());
    if is_local(rename.new_parent) && matches!(read::dentry(&view, rename.new_parent, &rename.new_name), Ok(None)) {
        return None;
    }
    let source = read::dentry(&view, rename.parent, &rename.name).ok()??;
    if source.kind != FileKind::File {
        return None;
    }
    let is_own = is_local(source.inode)
        && read::content(&view, source.inode, 0)
            .is_ok_and(|page| !page.more && uploads_of_others(&page, caller.session).next().is_none());
    (!is_own).then_some(rename)
}

/// EBUSY unless the store is known to have the data of the renamed file, or nothing is replaced.
pub(crate) async fn check(node: &LocalNode, caller: &Caller, rename: &Rename, is_retry: bool) -> Result<(), FsError> {
    let segments = segments_in_doubt(node, caller.session, rename).await?;
    if segments.is_empty() || !replaces_data(node, rename).await? {
        return Ok(());
    }
    let store = &node.cluster.store.opened()?;
    let lengths = stream::iter(segments).map(|id| store.length(id)).buffer_unordered(CHECKS_IN_PARALLEL);
    match timeout(STORE_TIME_MAX, lengths.try_for_each(async |_| Ok(()))).await {
        Ok(Ok(())) => Ok(()),
        // A retry gets no final error, because its first try may still take effect.
        _ if is_retry => Err(FsError::unavailable(NOT_STORED)),
        _ => Err(FsError { kind: ErrorKind::User, errno: Errno::EBUSY, detail: NOT_STORED.into() }),
    }
}

async fn replaces_data(node: &LocalNode, rename: &Rename) -> Result<bool, FsError> {
    let Some(old) = inode_of(node, rename.new_parent, &rename.new_name).await? else { return Ok(false) };
    let is_same = inode_of(node, rename.parent, &rename.name).await? == Some(old);
    Ok(!is_same && content(node, old, 0).await?.is_some_and(|page| page.attr.size > 0))
}

/// The renamed file's segments that are of other sessions with staged data.
async fn segments_in_doubt(node: &LocalNode, own: SessionId, rename: &Rename) -> Result<BTreeSet<SegmentId>, FsError> {
    let mut segments = BTreeSet::new();
    let listed = timeout(SESSIONS_TIME_MAX, unstored_sessions(node)).await.ok().and_then(Result::ok);
    if listed.as_ref().is_some_and(Vec::is_empty) {
        return Ok(segments);
    }
    let Some(file) = inode_of(node, rename.parent, &rename.name).await? else { return Ok(segments) };
    let is_listed = |id: &SegmentId| listed.as_ref().is_none_or(|listed| listed.contains(&id.session));
    let mut offset = 0;
    while let Some(page) = content(node, file, offset).await? {
        segments.extend(uploads_of_others(&page, own).filter(is_listed));
        match page.extents.last() {
            Some(last) if page.more => offset = last.end(),
            _ => break,
        }
    }
    Ok(segments)
}

fn uploads_of_others(page: &Content, own: SessionId) -> impl Iterator<Item = SegmentId> {
    let segments = page.extents.iter().map(|extent| extent.segment);
    segments.filter(move |id| id.session != own && !id.is_logged() && !id.is_foreign())
}

async fn unstored_sessions(node: &LocalNode) -> Result<Vec<SessionId>, FsError> {
    match node.leading_replica(ShardId(0)) {
        Ok(root) => root.read(|view| read::unstored_sessions(view)).await,
        Err(_) => node.ask_shard(ShardId(0), ListUnstoredSessions).await,
    }
}

/// `None` if the inode is gone or no file. The engine then decides.
async fn content(node: &LocalNode, file: InodeId, offset: u64) -> Result<Option<Content>, FsError> {
    let shard = node.shard_of(file.slot())?;
    let page = if node.leader(shard).is_ok() {
        read_slot(node, file.slot(), |view, _| read::content(view, file, offset)).await
    } else {
        node.ask_shard(shard, ReadContent { offset }.of(file)).await
    };
    match page {
        Err(error) if error.kind == ErrorKind::User => Ok(None),
        page => page.map(Some),
    }
}
