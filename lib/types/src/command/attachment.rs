//! The directories that a command needs outside of removed trees.
//!
//! Not here: following their parents (engine within a shard, metaserver between shards).

use super::Command;
use crate::ids::InodeId;

impl Command {
    /// The directories in which the command puts or moves a name, or that it promises to keep. The
    /// source of a rename comes first. Files in a removed tree stay usable like unlinked files.
    #[rustfmt::skip]
    pub fn attached_directories(&self) -> impl Iterator<Item = InodeId> + use<> {
        use Command::*;
        let (first, second) = match self {
            Create(new) | CreateDelegated(new) | CreateNear(new) => (Some(new.parent), None),
            Rename(names) | RenameIf(names, _) => (Some(names.parent), Some(names.new_parent)),
            Publish(files) => (Some(files.parent), None),
            CloneFiles(files) => (Some(files.parent), None),
            LinkOrphan { parent, .. } => (Some(*parent), None),
            Link { parent: directory, .. } | Adopt { directory } | ReserveInodes { directory, .. }
            | CreateSnapshotAtHome { directory, .. }
            | CreateSnapshot { directory, .. } | CreateUserSnapshot { directory, .. } => (Some(*directory), None),
            // The changes inside these are checked one by one.
            Deliver(_) | Decide(_) | NearQuota(_) => (None, None),
            Unlink { .. } | UnlinkIf { .. } | Rmdir { .. } | Detach { .. } | SetAttr { .. } | SetXattr { .. }
            | RemoveXattr { .. } | Commit(_) | CloneRange(_) | ClonePast { .. } | Lock { .. } | Annotate { .. }
            | ReleaseOrphans { .. } | Stage { .. } | ReportStaged { .. } | DeleteSnapshot { .. } | SetSchedule(_)
            | Prepare { .. } | Finish { .. } | Abort { .. } | Forget { .. } | Fragment { .. } | TakeNames { .. }
            | ReleaseNames { .. } | SetSnapshots(_) | OpenSession | OpenTenantSession { .. } | ReopenSession { .. }
            | JoinSession { .. } | CloseSession { .. } | SkipSessions { .. } | Reclaim { .. } | ForgetSegments { .. }
            | DropHistory { .. } | SetShardMap(_) | Split { .. } | SetDivergence(_) | Revoke { .. } | PrepareDigest
            | RewindTime(_) | SetProjects(_) | MarkProject { .. } | Retag { .. } | RecallAllowance { .. }
            | GrantAllowance { .. } | Purge { .. } | Repack(_) | SetAccessKey { .. } | CommitLogged(..)
            | CommitGuarded(..)
            | Unlog { .. } | Declare { .. } | EndGeneration | DeleteSnapshotAtHome { .. } | AmendSnapshots(_)
            | Freeze { .. } | Thaw { .. } | SweepSessions { .. } | LinkSlots { .. }
            | ResumeDelegation { .. } | NoteSilence(_) | KeepFiles { .. }
            | ExpireSession { .. } | Cancel { .. } | Damage { .. } | AbandonSegments { .. } | LoseSegments { .. }
            | Unfragment { .. } | RecordUses { .. } | IndexUses { .. } => (None, None),
        };
        first.into_iter().chain(second.filter(|second| first != Some(*second)))
    }
}
