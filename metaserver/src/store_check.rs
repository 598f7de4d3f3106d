//! `pando fsck --store`: finds the segments that the object store lacks, and the files that need
//! them. Each request runs on the leader of the slot that it names.
//!
//! Invariant: a segment counts as lost only if it was on no staging disk before the store was
//! asked, and in use afterwards. So a deletion or an upload at the same time is no finding.

use std::collections::HashSet;

use futures::{StreamExt, TryStreamExt, stream};
use pando_engine::read;
use pando_segments::{SegmentError, Store};
use pando_types::limits::{SEGMENTS_PER_REQUEST_MAX, SEGMENTS_PER_SEARCH_MAX};
use pando_types::request::{CheckSegments, CheckedSegments, FindSegmentUsers, FoundFiles, ListStaged};
use pando_types::{Errno, FsError, SegmentId, SessionId, ShardId};

use crate::leader::Leader;
use crate::node::LocalNode;
use crate::placement::map::refused;

/// The segments that are checked at once. Each check is one small read.
const CHECKS_IN_PARALLEL: usize = 32;

/// A segment with the length of its data.
pub(crate) type SizedSegment = (SegmentId, u64);

/// How much of a segment is read. One that is known to be damaged is always read whole.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckDepth {
    End,
    Whole,
}

pub(crate) async fn check_segments(node: &LocalNode, request: CheckSegments) -> Result<CheckedSegments, FsError> {
    let CheckSegments { slot, after } = request;
    if after.is_some_and(|after| after.slot() != slot) {
        return Err(FsError::user(Errno::EINVAL));
    }
    let leader = node.leader(node.shard_of(slot)?)?;
    let store = node.cluster.store.opened()?;
    let page = leader
        .replica
        .read_slots_from(slot, move |view, last| {
            read::live_segments(view, (slot, last), after, SEGMENTS_PER_REQUEST_MAX)
        })
        .await?;
    let mut segments = page.found;
    let next = match segments.get(SEGMENTS_PER_REQUEST_MAX - 1) {
        Some((last, _)) => Some(CheckSegments { slot: last.slot(), after: Some(*last) }),
        None => page.next_slot.map(|slot| CheckSegments { slot, after: None }),
    };
    segments.retain(|(id, _)| !id.is_foreign());
    let count = segments.len() as u64;
    let lost = lost_among(node, &leader, &store, segments, CheckDepth::End).await?;
    Ok(CheckedSegments { count, lost, next })
}

/// Those of the segments that are lost.
pub(crate) async fn lost_among(
    node: &LocalNode,
    leader: &Leader,
    store: &Store,
    segments: Vec<SizedSegment>,
    depth: CheckDepth,
) -> Result<Vec<SegmentId>, FsError> {
    let mut suspects = unreadable(leader, store, segments, depth).await?;
    if suspects.is_empty() {
        return Ok(Vec::new());
    }
    let staged = node.ask_shard(ShardId(0), ListStaged).await?;
    let staged: HashSet<SessionId> = staged.into_iter().map(|(session, _)| session).collect();
    suspects.retain(|(id, _)| !staged.contains(&id.session));
    let suspects = unreadable(leader, store, suspects, depth).await?;
    let still_live = leader.replica.read(|view| {
        let mut lost = Vec::new();
        for (id, _) in suspects {
            if read::is_segment_live(view, id)? {
                lost.push(id);
            }
        }
        Ok(lost)
    });
    still_live.await
}

async fn unreadable(
    leader: &Leader,
    store: &Store,
    segments: Vec<SizedSegment>,
    depth: CheckDepth,
) -> Result<Vec<SizedSegment>, FsError> {
    let checks = stream::iter(segments).map(|(id, length)| async move {
        let is_whole = is_whole(leader, store, (id, length), depth).await?;
        Ok::<_, FsError>((!is_whole).then_some((id, length)))
    });
    let results: Vec<_> = checks.buffered(CHECKS_IN_PARALLEL).try_collect().await?;
    Ok(results.into_iter().flatten().collect())
}

async fn is_whole(
    leader: &Leader,
    store: &Store,
    (id, length): SizedSegment,
    depth: CheckDepth,
) -> Result<bool, FsError> {
    let check = async {
        if store.stored_length(id).await? != length {
            return Ok(false);
        }
        if depth == CheckDepth::Whole || leader.stalled.is_damaged(id) {
            store.read(id, 0..length).await?;
            leader.stalled.note_readable(id);
        }
        Ok(true)
    };
    match check.await {
        Ok(is_whole) => Ok(is_whole),
        Err(SegmentError::Missing { .. } | SegmentError::Corrupt { .. }) => Ok(false),
        Err(error) => Err(refused(Errno::EIO, &error.to_string())),
    }
}

pub(crate) async fn find_users(node: &LocalNode, request: FindSegmentUsers) -> Result<FoundFiles, FsError> {
    if request.segments.len() > SEGMENTS_PER_SEARCH_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    let slot = request.from.slot();
    let shard = node.shard_of(slot)?;
    let replica = node.leading_replica(shard)?;
    Ok(replica.read_slots_from(slot, move |view, _| read::segment_users(view, shard, &request)).await?.found)
}
