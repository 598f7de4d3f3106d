//! Refuses a commit that comes too late, and keeps the write history that this needs.
//!
//! Invariant: a commit with a guard never overwrites a later change of another session.

use pando_types::attr::FIRST_VERSION;
use pando_types::command::{FileCommit, WriteGuard};
use pando_types::{Attr, Errno, InodeId, SessionId};

use crate::error::EngineError;
use crate::keys::write_history::{self, WriteHistory};
use crate::kv::View;
use crate::ops::OpError;
use crate::read;
use crate::txn::Txn;

/// Runs `apply` if the guard holds. ENOENT, ESTALE.
pub(super) fn commit<V: View>(
    txn: &mut Txn<'_, V>,
    file: &FileCommit,
    guard: WriteGuard,
    session: SessionId,
    apply: impl FnOnce(&mut Txn<'_, V>) -> Result<Attr, OpError>,
) -> Result<Attr, OpError> {
    let head = txn.head(file.inode)?.ok_or(Errno::ENOENT)?;
    // The sender of an outdated base makes its commit anew.
    let is_outdated = file.base.is_some_and(|base| !read::has_same_content(&head, base));
    let changed_since = guard.since.filter(|since| !read::has_same_content(&head, *since));
    if is_outdated || changed_since.is_none() && !guard.is_shared {
        return apply(txn);
    }
    let stored = txn.get(&write_history::key(file.inode))?.map(|value| WriteHistory::decode(&value)).transpose()?;
    let current = stored.filter(|history| history.last_version() == head.version);
    let mut history = current.unwrap_or_else(|| WriteHistory::starting_at(head.version));
    let mut ranges = file.replaced_ranges();
    if changed_since.is_some_and(|since| !ranges.is_empty() && !history.spares(&ranges, since, session)) {
        return Err(Errno::ESTALE.into());
    }
    let attr = apply(txn)?;
    if attr.version > head.version {
        if file.content.appends() {
            ranges.insert(head.size, attr.size);
        }
        history.record(&ranges, attr.version, session);
        txn.put(write_history::key(file.inode), history.encode());
    }
    Ok(attr)
}

/// Deletes the write history of an inode that is being removed.
pub(in crate::ops) fn forget<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<(), EngineError> {
    let was_written = txn.head(id)?.is_some_and(|head| head.version > FIRST_VERSION);
    if was_written && txn.get(&write_history::key(id))?.is_some() {
        txn.delete(write_history::key(id));
    }
    Ok(())
}
