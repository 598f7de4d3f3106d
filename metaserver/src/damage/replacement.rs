//! Keeps a rename from replacing a file by one whose data is stranded: only on the staging disk of
//! a session that has ended. That disk may be lost, and nobody has said so yet.
//!
//! Not here: known losses, which the engine refuses, and old files that staged data has replaced
//! while its mount was running (`backup/retention.rs`).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use pando_engine::{Kv, read};
use pando_types::command::{Rename, RenameMode};
use pando_types::request::{Content, InodeQuery, ListStaged, ReadContent};
use pando_types::{Command, ErrorKind, FileKind, FsError, InodeId, SegmentId, SessionId, ShardId};
use tokio::time::timeout;

use super::{CHECKS_IN_PARALLEL, inode_of, read_slot};
use crate::node::LocalNode;
use crate::replica::Replica;

/// After this long without shard 0, any session may have staged data.
const SESSIONS_TIME_MAX: Duration = Duration::from_millis(500);
/// Both limits fit into a client's attempt. The store caches its answers for the next one.
const STORE_TIME_MAX: Duration = Duration::from_millis(1500);
const STRANDED: &str = "the new file's data is only on the staging disk of a mount that has ended; the old file stays";

/// The rename of a command, unless this shard alone shows that it needs no check.
pub(crate) fn rename_to_check<'a>(home: &Replica, sender: SessionId, command: &'a Command) -> Option<&'a Rename> {
    let (Command::Rename(rename) | Command::RenameIf(rename, _)) = command else { return None };
    if rename.mode != RenameMode::Replace {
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
    let is_sound = is_local(source.inode)
        && read::content(&view, source.inode, 0)
            .is_ok_and(|page| !page.more && uploads_of_ended_sessions(home, sender, &page).is_empty());
    (!is_sound).then_some(rename)
}

/// Fails unless the store is known to have the renamed file's data, or nothing is replaced. The
/// client then tries again, because the disk's next mount or a partner may be uploading.
pub(crate) async fn check(node: &LocalNode, home: &Replica, sender: SessionId, rename: &Rename) -> Result<(), FsError> {
    let segments = segments_in_doubt(node, home, sender, rename).await?;
    if segments.is_empty() || !replaces_data(node, rename).await? {
        return Ok(());
    }
    let store = &node.cluster.store.opened()?;
    let lengths = stream::iter(segments).map(|id| store.length(id)).buffer_unordered(CHECKS_IN_PARALLEL);
    match timeout(STORE_TIME_MAX, lengths.try_for_each(async |_| Ok(()))).await {
        Ok(Ok(())) => Ok(()),
        _ => Err(FsError::unavailable(STRANDED)),
    }
}

async fn replaces_data(node: &LocalNode, rename: &Rename) -> Result<bool, FsError> {
    let Some(old) = inode_of(node, rename.new_parent, &rename.new_name).await? else { return Ok(false) };
    let is_same = inode_of(node, rename.parent, &rename.name).await? == Some(old);
    Ok(!is_same && content(node, old, 0).await?.is_some_and(|page| page.attr.size > 0))
}

/// The renamed file's segments that are of ended sessions with staged data.
async fn segments_in_doubt(
    node: &LocalNode,
    home: &Replica,
    sender: SessionId,
    rename: &Rename,
) -> Result<BTreeSet<SegmentId>, FsError> {
    let mut segments = BTreeSet::new();
    let listed = timeout(SESSIONS_TIME_MAX, staging_sessions(node)).await.ok().and_then(Result::ok);
    if listed.as_ref().is_some_and(BTreeSet::is_empty) {
        return Ok(segments);
    }
    let Some(file) = inode_of(node, rename.parent, &rename.name).await? else { return Ok(segments) };
    let is_listed = |id: &SegmentId| listed.as_ref().is_none_or(|listed| listed.contains(&id.session));
    let mut offset = 0;
    while let Some(page) = content(node, file, offset).await? {
        segments.extend(uploads_of_ended_sessions(home, sender, &page).into_iter().filter(is_listed));
        match page.extents.last() {
            Some(last) if page.more => offset = last.end(),
            _ => break,
        }
    }
    Ok(segments)
}

/// A session that has never joined this shard counts as ended.
fn uploads_of_ended_sessions(home: &Replica, sender: SessionId, page: &Content) -> Vec<SegmentId> {
    let mut uploads: Vec<SegmentId> = page.extents.iter().map(|extent| extent.segment).collect();
    uploads.retain(|id| id.session != sender && !id.is_logged() && !id.is_foreign());
    let mut ended: BTreeSet<SessionId> = uploads.iter().map(|id| id.session).collect();
    ended.retain(|session| !matches!(read::holdings(&home.kv.view(), home.shard, *session), Ok(Some(_))));
    uploads.retain(|id| ended.contains(&id.session));
    uploads
}

async fn staging_sessions(node: &LocalNode) -> Result<BTreeSet<SessionId>, FsError> {
    let staged = match node.leading_replica(ShardId(0)) {
        Ok(root) => root.read(|view| read::staged(view)).await?,
        Err(_) => node.ask_shard(ShardId(0), ListStaged).await?,
    };
    Ok(staged.into_iter().map(|(session, _)| session).collect())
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
