//! Finds out before the log whether a change needs other shards, and which of their records.
//!
//! A cheap filter selects the candidates, and a dry run of the engine lists the records. The filter
//! misses the cases that would cost each one-shard change another read: an unlink whose inode is in
//! another shard, and removing a fragmented directory or changing its attributes. For these the
//! engine replies `Wants` from the log.
//!
//! Invariant: a prediction never answers the client. The engine deduplicates and checks the command
//! again when it applies the decision.

use pando_engine::keys::slots::Slots;
use pando_engine::{Kv, read, rehearse};
use pando_types::command::Rename;
use pando_types::intent::Want;
use pando_types::{Command, Envelope, FileKind, FsError, InodeId, Reply};

use crate::replica::Replica;

/// Whether a command is worth a dry run. `removed` is the inode that it removes or replaces.
pub(super) fn is_candidate(replica: &Replica, slots: &Slots, command: &Command, removed: Option<InodeId>) -> bool {
    if slots.is_all() {
        return false;
    }
    let facts = command.facts();
    facts.other_inode.into_iter().chain(removed).any(|inode| !slots.has(inode.slot()))
        || facts.new_directory_slots.iter().any(|slot| !slots.has(*slot))
        || matches!(command, Command::Rename(rename) | Command::RenameIf(rename, _) if source_may_cross(replica, slots, rename))
}

/// Whether the moved inode is in another shard, or is a directory that gets a new parent. The cycle
/// check then reads the ancestors of that parent, which may be in any shard.
fn source_may_cross(replica: &Replica, slots: &Slots, rename: &Rename) -> bool {
    let source = read::dentry(&replica.kv.view(), rename.parent, &rename.name).ok().flatten();
    source.is_some_and(|source| {
        !slots.has(source.inode.slot()) || (source.kind == FileKind::Directory && rename.parent != rename.new_parent)
    })
}

/// The records that a change needs of other shards. `None` if it should go to the log as it is.
///
/// The read is linearizable. So a former leader locks nothing, and a retry of an applied change
/// gets `None` and then its stored reply.
pub(super) async fn wants(replica: &Replica, envelope: &Envelope) -> Result<Option<Vec<Want>>, FsError> {
    let dry_run = replica.read(|view| {
        // All shards of a change must be in one generation, and only an entry advances this shard.
        if read::generation(view, replica.shard)? < replica.clock.generation() {
            return Ok(None);
        }
        let summary = replica.summary();
        // The summary may be one batch older or newer than the view. So after an error, too, the
        // command goes to the log.
        match rehearse(view, replica.shard, (&summary.slots, &summary.locks, &summary.projects), envelope) {
            Ok(Reply::Wants(wants)) => Ok(Some(wants)),
            _ => Ok(None),
        }
    });
    dry_run.await
}
