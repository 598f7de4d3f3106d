//! Who may enter `E/.snap/NAME` when the snapshot was made of a directory above E.
//!
//! That path skips the directories between the two. The user needs the search permission that they
//! gave at the time of the snapshot, or opening E later would reveal its once protected content.

use pando_metaclient::SnapshotAncestor;
use pando_types::caller::User;
use pando_types::{Attr, Errno, InodeId};

use super::{is_owner_or_root, require, with_gids};

/// The skipped directories that not everybody could search. `ancestors` are those of E, nearest
/// first. Directories above the front end's `root` do not count, as in the live tree, so there is
/// nothing to check if E is the root.
pub fn closed_ancestors(ancestors: &[SnapshotAncestor], root: InodeId) -> Vec<SnapshotAncestor> {
    let up_to_root = ancestors.split_inclusive(|ancestor| ancestor.inode == root).next().unwrap_or_default();
    up_to_root.iter().filter(|ancestor| !ancestor.is_open_to_all()).cloned().collect()
}

/// Fails with EACCES unless the user owned `snapshot` (E as it was), or could search all `closed`
/// directories.
pub fn check_snapshot_entry(user: &User, snapshot: &Attr, closed: &[SnapshotAncestor]) -> Result<(), Errno> {
    let could_search = |gids: &[u32]| closed.iter().all(|ancestor| ancestor.permits_search(user.uid, gids));
    require(is_owner_or_root(user, snapshot) || with_gids(user, could_search), Errno::EACCES)
}
