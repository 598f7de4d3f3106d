//! Reads the segments and the extents that one session has committed, for its audit.

use std::ops::ControlFlow;

use pando_types::{Extent, InodeId, SegmentId, SessionId, ShardId, SlotId};

use super::admin::{collect, each_slot_of, holdings, staged_records};
use crate::error::ReadError;
use crate::keys::{self, KeyKind, after, ended_session, extent, segment};
use crate::kv::View;

/// The extents of any session that one page passes: some tens of milliseconds.
const EXTENTS_SCANNED_MAX: usize = 100_000;

/// The ended sessions whose staging folders will upload nothing more. Only in shard 0.
pub fn sessions_to_audit(view: &impl View) -> Result<Vec<SessionId>, ReadError> {
    let mut sessions = Vec::new();
    for (session, location) in staged_records(view)? {
        if pando_types::staging::is_lost(&location) && holdings(view, ShardId(0), session)?.is_none() {
            sessions.push(session);
        }
    }
    Ok(sessions)
}

/// The sessions whose staged data may be missing, and is not being uploaded by their mounts. One
/// that has lost data counts until the shard forgets its end. Only in shard 0.
pub fn stranded_sessions(view: &impl View) -> Result<Vec<SessionId>, ReadError> {
    let mut sessions = Vec::new();
    for (session, location) in staged_records(view)? {
        let is_open = holdings(view, ShardId(0), session)?.is_some();
        let is_stranded = if pando_types::staging::is_lost(&location) {
            is_open || view.get(&ended_session::key(ShardId(0), session))?.is_some()
        } else {
            !is_open
        };
        if is_stranded {
            sessions.push(session);
        }
    }
    Ok(sessions)
}

/// Up to `limit` live segments of a session, from `from` to the end of the slot `last`. Those that
/// came through the log were never staged, and are left out.
pub fn session_segments(
    view: &impl View,
    from: SegmentId,
    last: SlotId,
    limit: usize,
) -> Result<Vec<SegmentId>, ReadError> {
    let mut segments = Vec::new();
    each_slot_of(view, &[(from.slot(), last)], |slot| {
        let first = SegmentId::new(from.session, slot, 0);
        let start = segment::key(from.max(first));
        let end = segment::key(first.logged());
        if start < end {
            segments.extend(collect(view, &start, &end, limit - segments.len(), |key, _| segment::parse(key))?);
        }
        Ok(segments.len() < limit)
    })?;
    Ok(segments)
}

/// A page of the extents that lie in the uploaded or staged segments of one session.
#[derive(Debug, Default)]
pub struct SessionExtents {
    /// In file order.
    pub found: Vec<(InodeId, Extent)>,
    /// The file and the offset of the next page in this slot.
    pub next: Option<(InodeId, u64)>,
}

pub fn session_extents(
    view: &impl View,
    session: SessionId,
    (file, offset): (InodeId, u64),
    limit: usize,
) -> Result<SessionExtents, ReadError> {
    let end = after(&keys::slot_prefix(file.slot(), KeyKind::Extent));
    let mut page = SessionExtents::default();
    let mut scanned = 0;
    let mut failure = None;
    view.scan_uncached(&extent::key(file, offset), &end, &mut |key, value| {
        scanned += 1;
        match extent::decode(key, value) {
            Ok((inode, extent, _)) if scanned > EXTENTS_SCANNED_MAX || page.found.len() == limit => {
                page.next = Some((inode, extent.offset));
            }
            Ok((inode, extent, _)) if extent.segment.session == session && !extent.segment.is_logged() => {
                page.found.push((inode, extent));
            }
            Ok(_) => {}
            Err(error) => failure = Some(error),
        }
        if failure.is_some() || page.next.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    failure.map_or(Ok(page), |error| Err(error.into()))
}
