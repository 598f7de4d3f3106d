//! Whether changes that a client has buffered would overwrite later ones of other clients.

use pando_types::attr::FIRST_VERSION;
use pando_types::{InodeId, RangeSet, SessionId};

use super::inode::head;
use crate::error::ReadError;
use crate::keys::inode::Head;
use crate::keys::write_history::{self, WriteHistory};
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
    let history = view.get(&write_history::key(file))?.map(|value| WriteHistory::decode(&value)).transpose()?;
    Ok(has_same_content(&head, since)
        || history
            .is_some_and(|history| history.last_version() == head.version && history.spares(ranges, since, session)))
}

/// The version of a new file also rises when damage is reported.
pub(crate) fn has_same_content(head: &Head, version: u64) -> bool {
    head.version == version || version == FIRST_VERSION && head.version == FIRST_VERSION + 1 && head.size == 0
}
