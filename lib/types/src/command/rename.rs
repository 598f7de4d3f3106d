//! The arguments of a rename.

use serde::{Deserialize, Serialize};

use crate::ids::InodeId;
use crate::name::FileName;

/// See [`super::Command::Rename`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rename {
    /// Directory of the old name.
    pub parent: InodeId,
    pub name: FileName,
    /// Directory of the new name.
    pub new_parent: InodeId,
    pub new_name: FileName,
    /// What to do with an existing new name.
    pub mode: RenameMode,
    /// As in [`super::Command::Unlink`]. Clients send `None`, so that a replaced file stays
    /// readable for a moment for a process that has just looked it up.
    pub unheld: Option<InodeId>,
}

/// What a rename does with an existing target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace it, by POSIX rules.
    Replace,
    /// EEXIST (`RENAME_NOREPLACE`).
    NoReplace,
    /// Swap the two, which must both exist (`RENAME_EXCHANGE`).
    Exchange,
}
