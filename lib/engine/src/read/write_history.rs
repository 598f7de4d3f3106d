//! Whether changes that a client has buffered would overwrite later ones of other clients.

use std::ops::{ControlFlow, Range};

use pando_types::attr::FIRST_VERSION;
use pando_types::{InodeId, RangeSet, SessionId};

use super::inode::head;
use crate::error::{EngineError, ReadError};
use crate::keys::inode::Head;
use crate::keys::write_history::{self, WriteHistory};
use crate::keys::written_range::{self, WrittenRange};
use crate::kv::View;

/// Whether it is certain that no other client has changed these ranges after version `since`.
/// ENOENT.
pub fn is_unchanged_since(
    view: &impl View,
    file: InodeId,
    ranges: &RangeSet,
    since: u64,
    session: SessionId,
) -> Result<bool, ReadError> {
    let head = head(view, file)?;
    Ok(has_same_content(&head, since) || history_spares(view, file, ranges, since..head.version, session)?)
}

/// Whether the history has all changes between two versions, and only `session` has made those of
/// these ranges.
pub(crate) fn history_spares(
    view: &impl View,
    file: InodeId,
    ranges: &RangeSet,
    versions: Range<u64>,
    session: SessionId,
) -> Result<bool, EngineError> {
    if write_history(view, file)?.is_none_or(|history| history.first > versions.start || history.last != versions.end) {
        return Ok(false);
    }
    Ok(!has_recorded_change(view, file, ranges, versions.start, session)?)
}

/// Whether the history shows that another session has changed these ranges after version `since`.
pub fn has_recorded_change(
    view: &impl View,
    file: InodeId,
    ranges: &RangeSet,
    since: u64,
    session: SessionId,
) -> Result<bool, EngineError> {
    for (start, end) in ranges.iter() {
        let written = written_ranges(view, file, start..end, usize::MAX)?;
        if written.iter().any(|range| range.version > since && range.session != session) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(crate) fn write_history(view: &impl View, file: InodeId) -> Result<Option<WriteHistory>, EngineError> {
    Ok(view.get(&write_history::key(file))?.map(|value| WriteHistory::decode(&value)).transpose()?)
}

/// Up to `limit` written ranges that overlap `bytes`, not clipped.
pub(crate) fn written_ranges(
    view: &impl View,
    file: InodeId,
    bytes: Range<u64>,
    limit: usize,
) -> Result<Vec<WrittenRange>, EngineError> {
    let mut found = Vec::new();
    view.scan(&written_range::key(file, bytes.start), &written_range::key(file, u64::MAX), &mut |_, value| {
        let range = WrittenRange::decode(value);
        if found.len() == limit || range.as_ref().is_ok_and(|range| range.start >= bytes.end) {
            return ControlFlow::Break(());
        }
        found.push(range);
        ControlFlow::Continue(())
    })?;
    Ok(found.into_iter().collect::<Result<_, _>>()?)
}

/// The version of a new file also rises when damage is reported.
pub(crate) fn has_same_content(head: &Head, version: u64) -> bool {
    head.version == version || version == FIRST_VERSION && head.version == FIRST_VERSION + 1 && head.size == 0
}
