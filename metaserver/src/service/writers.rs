//! The requests about write leases, and the note in each answer of the files that others write.
//!
//! Not here: granting and recalling (`leader/writers.rs`).

use pando_engine::read;
use pando_types::caller::Caller;
use pando_types::request::{
    Answer, CheckUnchanged, Content, CopyBody, FileAccess, FileIntent, GetAttr, InodeRead, InodeRef, LEASED_RANGES_MAX,
    Located, NameRead, Partial, PinSegments, Query, ReadContent, Response, ReturnWrites, ShareFile, SharedFile,
};
use pando_types::{
    Attr, Errno, FeatureLevel, FileKind, FsError, InodeId, MapEpoch, RangeSet, Reply, SegmentId, SessionId,
};

use super::file::read_inode;
use crate::leader::writers::{Granted, Sharing};
use crate::node::LocalNode;

pub(super) async fn share(
    node: &LocalNode,
    caller: &Caller,
    epoch: MapEpoch,
    request: ShareFile,
) -> Result<SharedFile, FsError> {
    let inode = request.inode;
    let leader = node.route(epoch, inode)?;
    if node.cluster.level.present() < FeatureLevel::WRITE_LEASES {
        return Err(Errno::EOPNOTSUPP.into());
    }
    let Granted { mut grant, neighbours, has_read_lease } = match leader.share_file(caller.session, &request).await? {
        Sharing::Waiting(ticket) => return Ok(SharedFile::Waiting(ticket)),
        Sharing::WaitingForStore { ticket, unsaved } => return Ok(SharedFile::WaitingForStore { ticket, unsaved }),
        Sharing::Ready(granted) => granted,
    };
    if let FileIntent::Write(_) | FileIntent::Append | FileIntent::Claim { .. } = request.intent {
        leader.undo_late_removal(inode).await?;
    }
    // Before the read, so that it has all that a writer which has left meanwhile has committed.
    let is_written_elsewhere = leader.has_other_writer(inode, caller.session);
    let query: Query = if request.wants_content { ReadContent { offset: 0 }.into() } else { GetAttr.into() };
    let answer = read_inode(node, caller, epoch, InodeRead { inode, snapshot: None, query }).await?;
    let (attr, content) = if request.wants_content {
        let content = Content::from_response(answer)?;
        (content.attr.clone(), Some(content))
    } else {
        (Partial::<Attr>::from_response(answer)?.own, None)
    };
    // After the read, because the client moves the guard of its changes up to this version.
    if let Some(grant) = &mut grant {
        grant.is_uninterrupted &= leader.is_uninterrupted(inode, caller.session);
    }
    Ok(SharedFile::Ready(Box::new(FileAccess {
        attr,
        content,
        grant,
        neighbours,
        is_written_elsewhere,
        has_read_lease,
    })))
}

pub(super) async fn take_return(
    node: &LocalNode,
    caller: &Caller,
    epoch: MapEpoch,
    request: ReturnWrites,
) -> Result<(), FsError> {
    node.route(epoch, request.recall.inode)?.return_writes(caller.session, &request);
    Ok(())
}

pub(super) async fn pin(
    node: &LocalNode,
    caller: &Caller,
    epoch: MapEpoch,
    request: PinSegments,
) -> Result<Vec<SegmentId>, FsError> {
    node.route(epoch, request.inode)?.pin_segments(caller.session, request).await
}

pub(super) async fn is_unchanged(
    node: &LocalNode,
    caller: &Caller,
    epoch: MapEpoch,
    CheckUnchanged { inode, ranges, since, ignores_gaps }: CheckUnchanged,
) -> Result<bool, FsError> {
    if ranges.len() > LEASED_RANGES_MAX {
        return Err(Errno::E2BIG.into());
    }
    let ranges = RangeSet::from_iter(ranges.iter().map(|range| (range.offset, range.end())));
    let leader = node.route(epoch, inode)?;
    if ignores_gaps {
        let session = caller.session;
        return leader.replica.read(|view| Ok(!read::has_recorded_change(view, inode, &ranges, since, session)?)).await;
    }
    leader.replica.read(|view| read::is_unchanged_since(view, inode, &ranges, since, caller.session)).await
}

/// The live files in an answer whose attributes other clients may be changing.
pub(super) fn written_elsewhere(node: &LocalNode, session: SessionId, answer: &Response) -> Vec<InodeId> {
    let mut files = files_in(answer);
    let Some(local) = files.first().and_then(|file| node.replica_with(*file)) else { return Vec::new() };
    // A follower answers only with copies, for which its leader has waited for the claims.
    let knows_writers =
        if local.is_active() { !local.may_get_claims(session) } else { matches!(answer, Response::Copies(_)) };
    if knows_writers {
        local.retain_written_elsewhere(&mut files, session);
    }
    files
}

fn files_in(answer: &Response) -> Vec<InodeId> {
    let mut files = Vec::new();
    let mut add = |attr: &Attr| {
        if attr.kind == FileKind::File {
            files.push(attr.inode);
        }
    };
    match answer {
        Response::Attr(Partial { own: attr, .. })
        | Response::Located(Located::Inode(InodeRef::Here(attr)))
        | Response::Reply(Reply::Inode(attr)) => add(attr),
        Response::Content(content) => add(&content.attr),
        Response::Directory(page) => page.own.entries.iter().flat_map(|entry| &entry.attr).for_each(add),
        Response::Names(names) => {
            for name in names {
                if let NameRead::Found(found) = name {
                    add(&found.attr);
                }
            }
        }
        Response::Copies(answer) => {
            for copy in answer.copies.iter().flatten() {
                add(&copy.attr);
                if let CopyBody::Entries { entries, .. } = &copy.body {
                    entries.iter().flat_map(|entry| &entry.attr).for_each(&mut add);
                }
            }
        }
        _ => {}
    }
    files
}
