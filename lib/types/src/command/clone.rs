//! The arguments of the commands that copy files by sharing their stored bytes.

use serde::{Deserialize, Serialize};

use crate::epoch::Generation;
use crate::ids::InodeId;
use crate::name::FileName;

/// See [`super::Command::CloneRange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneRange {
    /// The source file.
    pub from: InodeId,
    pub from_offset: u64,
    /// The destination file.
    pub to: InodeId,
    pub to_offset: u64,
    /// In bytes. The range must lie within the source file.
    pub length: u64,
}

/// See [`super::Command::CloneFiles`]. Each copy shares the stored bytes of its source and has the
/// same attributes, except the link count. Either all copies are made or none.
///
/// Errors: EEXIST, EISDIR, ENOENT (not in the snapshot), ESTALE (the snapshot is deleted), EXDEV (a
/// source is not in the slot of `parent`), E2BIG (more than
/// [`crate::limits::EXTENTS_PER_COMMIT_MAX`] extents), EIO (a source was damaged in the snapshot,
/// or has a lost segment).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneFiles {
    /// The destination directory.
    pub parent: InodeId,
    /// The generation of the snapshot.
    pub generation: Generation,
    /// The new names in ascending order, each with its source. At most
    /// [`crate::limits::FILES_PER_CLONE_MAX`].
    pub files: Vec<(FileName, InodeId)>,
}
