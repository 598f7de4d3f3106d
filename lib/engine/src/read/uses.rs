//! Reads the lists of uses, and how much of a file is shared with clones.

use std::ops::ControlFlow::{Break, Continue};

use pando_types::limits::{NOTES_PER_COMMAND_MAX, SCAN_RECORDS_PER_PAGE_MAX, USES_PER_PAGE_MAX};
use pando_types::request::{ReadUses, SharedBytes};
use pando_types::uses::{UseKey, UseRecord};
use pando_types::{Errno, InodeId};

use super::inode::head;
use crate::error::{Corrupt, ReadError};
use crate::keys::segment::{self, Segment};
use crate::keys::{after, extent, uses};
use crate::kv::View;

/// A page of the lists of `first` and of the other directories of the query. ENOENT if `first`
/// is gone.
pub fn uses(view: &impl View, first: InodeId, query: &ReadUses) -> Result<Vec<(UseKey, UseRecord)>, ReadError> {
    if query.others.len() > NOTES_PER_COMMAND_MAX || query.others.iter().any(|other| other.slot() != first.slot()) {
        return Err(Errno::EINVAL.into());
    }
    head(view, first)?;
    let starts = [(first, query.from)].into_iter().chain(query.others.iter().map(|other| (*other, 0)));
    let mut rows = Vec::new();
    for (directory, entry) in starts {
        let from = uses::key(UseKey { directory, list: query.list, entry });
        let mut outcome = Ok::<_, Corrupt>(());
        view.scan(&from, &uses::list_end(directory, query.list), &mut |key, value| {
            outcome = uses::parse(key, value).map(|row| rows.push(row));
            if outcome.is_ok() && rows.len() < USES_PER_PAGE_MAX { Continue(()) } else { Break(()) }
        })?;
        outcome?;
        if rows.len() >= USES_PER_PAGE_MAX {
            break;
        }
    }
    Ok(rows)
}

/// The bytes of a file in segments that are referred to more than once, or in an imported bucket.
/// Extents beyond the limit of a page count as shared.
pub fn shared_bytes(view: &impl View, file: InodeId) -> Result<SharedBytes, ReadError> {
    let allocated = head(view, file)?.allocated;
    let prefix = extent::prefix(file);
    let mut extents = Vec::new();
    view.scan_uncached(&prefix, &after(&prefix), &mut |key, value| {
        extents.push(extent::decode(key, value));
        if extents.len() < SCAN_RECORDS_PER_PAGE_MAX { Continue(()) } else { Break(()) }
    })?;
    let is_whole = extents.len() < SCAN_RECORDS_PER_PAGE_MAX;
    let mut seen = 0_u64;
    let mut shared = 0_u64;
    for found in extents {
        let (_, extent, _) = found?;
        let record = view.get(&segment::key(extent.segment))?.as_deref().map(Segment::decode).transpose()?;
        seen += extent.length;
        if extent.segment.is_foreign() || record.is_some_and(|record| record.live > record.length) {
            shared += extent.length;
        }
    }
    Ok(SharedBytes(if is_whole { shared } else { shared + allocated.saturating_sub(seen) }))
}
