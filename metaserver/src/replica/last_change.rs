//! The last change of a shard that is worth a restore point. Without one, the backup rests.

use pando_types::interim::SnapshotAmendment;
use pando_types::{Command, Generation, LogEntry};

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LastChange {
    /// Counts the batches with changes that this replica has applied.
    pub count: u64,
    /// The shard has had no change after this generation.
    pub generation: Generation,
}

/// Leaves out what the backup causes itself, and what a restore ends anyway.
pub(super) fn is_change(entry: &LogEntry) -> bool {
    use Command::*;
    entry.commands.iter().any(|envelope| {
        if let AmendSnapshots(amendment) = &envelope.command {
            return !matches!(**amendment, SnapshotAmendment::SetList { .. });
        }
        !matches!(
            envelope.command,
            EndGeneration
                | SetSnapshots(_)
                | ForgetSegments { .. }
                | Forget { .. }
                | PrepareDigest
                | Freeze { .. }
                | Thaw { .. }
                | SweepSessions { .. }
                | NoteSilence(_)
                | KeepFiles { .. }
                | LinkSlots { .. }
                | OpenSession
                | OpenTenantSession { .. }
                | ReopenSession { .. }
                | JoinSession { .. }
                | CloseSession { .. }
                | ExpireSession { .. }
                | AbandonSegments { .. }
                | Cancel { .. }
                | Declare { .. }
                | Lock { .. }
                | RecallAllowance { .. }
                | GrantAllowance { .. }
        )
    })
}
