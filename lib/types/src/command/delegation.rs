//! The changes that a client makes locally in a delegated directory and delivers to its shard.
//!
//! Not here: granting and recalling delegations (metaserver), and which changes can be local
//! (client).
//! Invariant: the changes of one delivery are in one slot and are applied in order, in one batch.

use serde::{Deserialize, Serialize};

use crate::attr::Timestamp;
use crate::command::{AttrChange, Commit, Create, LoggedObject, Rename, WriteGuard};
use crate::ids::InodeId;
use crate::level::FeatureLevel;
use crate::limits::NAME_BYTES_MAX;
use crate::name::FileName;

/// Changes below a delegated directory, in the order in which they were made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// The delegated directory.
    pub directory: InodeId,
    /// At most [`crate::limits::CHANGES_PER_DELIVERY_MAX`].
    pub changes: Vec<Delivered>,
    /// The client gives the delegation back.
    pub last: bool,
}

/// A change that the client has already acknowledged to programs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivered {
    /// The time of the change by the client's estimate of the shard's clock. The engine limits it
    /// to the entry's time.
    pub time: Timestamp,
    pub change: LocalChange,
}

/// See [`Delivered`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LocalChange {
    /// A name and an inode were made.
    Create {
        /// A new directory is in its parent's slot.
        create: Create,
        /// One of the ids reserved for the delegation. They are used in ascending order.
        inode: InodeId,
    },
    /// Attributes were changed.
    SetAttr { inode: InodeId, change: AttrChange },
    /// Stored bytes became part of files.
    Commit(Commit),
    /// A name of this inode was removed. The client does not have it open; a directory is empty.
    Remove { parent: InodeId, name: FileName, inode: InodeId },
    /// This inode, which is not a directory, has moved to a name that was free. Once the
    /// delegation is revoked, a file that has got data keeps its name: ESTALE.
    Rename { rename: Rename, inode: InodeId },
    /// See [`crate::Command::CommitLogged`].
    CommitLogged(Commit, LoggedObject),
    /// See [`crate::Command::CommitGuarded`]. The guards count once the delegation is revoked.
    CommitGuarded(Commit, Option<LoggedObject>, Vec<Option<WriteGuard>>),
    /// Like `Remove`. Once the delegation is revoked, a file with another version stays: ESTALE.
    RemoveGuarded { parent: InodeId, name: FileName, inode: InodeId, version: u64 },
    /// Like `Create`. If another client has taken the name, the inode gets its [`conflict_name`],
    /// and the reply is [`crate::Reply::Inode`]. A later removal or rename finds it there.
    CreateGuarded { create: Create, inode: InodeId },
}

const CONFLICT_INFIX: &str = ".conflict-";

/// Whether [`conflict_name`] can have made this name.
pub fn is_conflict_name(name: &[u8]) -> bool {
    let digits = name.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    let stem = name[..name.len() - digits].strip_suffix(CONFLICT_INFIX.as_bytes());
    digits > 0 && stem.is_some_and(|stem| stem.len() > 1 && stem.starts_with(b"."))
}

/// The hidden name of an inode whose own name was taken: `.NAME.conflict-INODE`. A long name is
/// shortened, but not within a UTF-8 character.
pub fn conflict_name(name: &FileName, inode: InodeId) -> FileName {
    let suffix = format!("{CONFLICT_INFIX}{}", inode.0);
    let name = name.as_bytes();
    let mut length = name.len().min(NAME_BYTES_MAX - 1 - suffix.len());
    if let Ok(text) = str::from_utf8(name) {
        length = text.floor_char_boundary(length);
    }
    FileName::new(&[b".", &name[..length], suffix.as_bytes()].concat()).expect("the name is short enough")
}

impl LocalChange {
    /// The lowest feature level that has the change.
    pub fn level(&self) -> FeatureLevel {
        match self {
            LocalChange::Create { .. } | LocalChange::SetAttr { .. } | LocalChange::Commit(_) => FeatureLevel::FIRST,
            LocalChange::Remove { .. } | LocalChange::Rename { .. } => FeatureLevel::ADOPTION,
            LocalChange::CommitLogged(..) => FeatureLevel::LOGGED_SEGMENTS,
            LocalChange::CommitGuarded(..) => FeatureLevel::WRITE_LEASES,
            LocalChange::RemoveGuarded { .. } => FeatureLevel::GUARDED_REMOVALS,
            LocalChange::CreateGuarded { .. } => FeatureLevel::GUARDED_CREATES,
        }
    }

    /// The commit, if the change is one of any kind.
    pub fn commit(&self) -> Option<&Commit> {
        match self {
            LocalChange::Commit(commit)
            | LocalChange::CommitLogged(commit, _)
            | LocalChange::CommitGuarded(commit, ..) => Some(commit),
            LocalChange::Create { .. } | LocalChange::CreateGuarded { .. } | LocalChange::SetAttr { .. } => None,
            LocalChange::Remove { .. } | LocalChange::RemoveGuarded { .. } | LocalChange::Rename { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflict_name_is_hidden_and_fits_any_name() {
        let of = |name: &[u8], inode| conflict_name(&FileName::new(name).unwrap(), InodeId(inode));
        assert_eq!(of(b"log.txt", 42).as_bytes(), b".log.txt.conflict-42");
        assert_eq!(of(&[0xff; NAME_BYTES_MAX], u64::MAX).as_bytes().len(), NAME_BYTES_MAX);
        let shortened = of("é".repeat(127).as_bytes(), 7);
        assert!(str::from_utf8(shortened.as_bytes()).unwrap().ends_with("é.conflict-7"));
        assert!(is_conflict_name(shortened.as_bytes()));
        for other in ["log.conflict-7", ".log.conflict-", ".conflict-7", ".log.conflict-7x", "7"] {
            assert!(!is_conflict_name(other.as_bytes()), "{other}");
        }
    }
}
