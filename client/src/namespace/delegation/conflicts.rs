//! Resolves the creates whose names another client has taken since their delegation was revoked.
//!
//! The shard gives such an inode its conflict name. A directory is then merged into the other one.
//! Anything else keeps the conflict name, and its syncs fail.
//!
//! Invariants: no entry is replaced, and only an empty directory is removed. A successor can repeat
//! the resolution after any step.

use std::sync::Arc;

use pando_metaclient::Meta;
use pando_types::command::{AttrChange, Rename, RenameMode};
use pando_types::delegation::{LocalChange, conflict_name};
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::request::{DirectoryEntry, ReadDir};
use pando_types::{Attr, Errno, ErrorKind, FileKind, FileName, FsError, InodeId, Reply};

use super::lost_changes::{Affected, LostChanges};
use super::merged_directories::MergedDirectories;
use super::taken_names::TakenNames;

const READ_AND_SEARCH: u32 = 0o5;
const WRITE_AND_SEARCH: u32 = 0o3;

/// The conflicts in the deliveries of one delegation.
#[derive(Default)]
pub(super) struct NameConflicts {
    entries: Vec<MisplacedEntry>,
    /// The inodes that were created from the first conflict on.
    created: Vec<InodeId>,
}

/// An entry that is not where its program has created it.
struct MisplacedEntry {
    inode: InodeId,
    parent: InodeId,
    name: FileName,
    wanted_parent: InodeId,
    wanted_name: FileName,
}

impl NameConflicts {
    /// Adds an answered delivery. `replies` may lack those of the changes without a conflict.
    pub(super) fn add<'a>(&mut self, changes: impl Iterator<Item = &'a LocalChange>, replies: &[Reply]) {
        let displaced = Vec::from_iter(replies.iter().filter_map(|reply| match reply {
            Reply::Inode(attr) => Some(attr.inode),
            _ => None,
        }));
        for change in changes {
            let LocalChange::CreateGuarded { create, inode } = change else { continue };
            if displaced.contains(inode) {
                self.entries.push(MisplacedEntry {
                    inode: *inode,
                    parent: create.parent,
                    name: conflict_name(&create.name, *inode),
                    wanted_parent: create.parent,
                    wanted_name: create.name.clone(),
                });
            }
            if !self.is_empty() {
                self.created.push(*inode);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

/// Moves misplaced entries with ordinary requests, because the other directory can be in any shard.
#[derive(Clone)]
pub(super) struct ConflictResolver {
    /// Acts for no user.
    pub(super) meta: Meta,
    pub(super) lost: Arc<LostChanges>,
    pub(super) merged: Arc<MergedDirectories>,
    pub(super) taken: Arc<TakenNames>,
}

impl ConflictResolver {
    /// Call it once all names of the delegation are delivered, and before their callers go on.
    pub(super) async fn resolve(&self, conflicts: NameConflicts) {
        for entry in conflicts.entries {
            if let Err(error) = self.resolve_tree(entry).await {
                tracing::error!(%error, "cannot resolve a conflict of names; see the entries `.NAME.conflict-INODE`");
                // It is not known which of them are in their places.
                return self.lost.record(conflicts.created.into_iter().map(Affected::Created), &name_taken());
            }
        }
    }

    async fn resolve_tree(&self, top: MisplacedEntry) -> Result<(), FsError> {
        let mut pending = vec![top];
        let mut emptied = Vec::new();
        while let Some(entry) = pending.pop() {
            // A later change has removed or renamed it, or a predecessor has moved it.
            let Some(own) = self.find(entry.parent, &entry.name).await? else { continue };
            if own.inode != entry.inode || self.try_move(&entry, entry.wanted_name.clone()).await? {
                continue;
            }
            match self.find(entry.wanted_parent, &entry.wanted_name).await? {
                Some(other) if can_merge(&own, &other) => {
                    self.restrict(&other, &own).await?;
                    pending.extend(self.list(own.inode).await?.into_iter().map(|child| MisplacedEntry {
                        inode: child.inode,
                        parent: own.inode,
                        name: child.name.clone(),
                        wanted_parent: other.inode,
                        wanted_name: child.name,
                    }));
                    emptied.push((entry, other.inode));
                }
                _ => self.set_aside(&entry, own.kind).await?,
            }
        }
        // Subdirectories come after their parents.
        for (directory, other) in emptied.into_iter().rev() {
            self.remove_merged(&directory, other).await?;
        }
        Ok(())
    }

    /// Keeps those out of `other` who could not have entered `own`, which was created earlier.
    async fn restrict(&self, other: &Attr, own: &Attr) -> Result<(), FsError> {
        let excluded = excluded_classes(own, other);
        if excluded != 0 {
            let change = AttrChange { mode: Some(other.mode & !excluded), ..AttrChange::default() };
            self.meta.setattr(other.inode, change, None).await?;
        }
        Ok(())
    }

    /// Leaves an entry under its conflict name, and makes the syncs of its whole tree fail.
    async fn set_aside(&self, entry: &MisplacedEntry, kind: FileKind) -> Result<(), FsError> {
        let error = name_taken();
        self.lost.record([Affected::Created(entry.inode), Affected::ParentOfCreated(entry.wanted_parent)], &error);
        let mut directories = Vec::from_iter((kind == FileKind::Directory).then_some(entry.inode));
        while let Some(directory) = directories.pop() {
            let children = self.list(directory).await?;
            self.lost.record(children.iter().map(|child| Affected::Created(child.inode)), &error);
            let subdirectories = children.iter().filter(|child| child.kind == FileKind::Directory);
            directories.extend(subdirectories.map(|child| child.inode));
        }
        self.taken.insert(entry.wanted_parent, &entry.wanted_name, entry.inode);
        let kept_as = conflict_name(&entry.wanted_name, entry.inode);
        tracing::error!(name = %entry.wanted_name, %kept_as, "{}", error.detail);
        if entry.parent != entry.wanted_parent {
            self.try_move(entry, kept_as).await?;
        }
        Ok(())
    }

    async fn remove_merged(&self, directory: &MisplacedEntry, other: InodeId) -> Result<(), FsError> {
        // First, because a successor finds no trace of a removed directory.
        self.merged.insert(directory.inode, other);
        match self.meta.rmdir(directory.parent, &directory.name).await {
            Ok(()) => {
                tracing::warn!(name = %directory.wanted_name, "merged a new directory with that of another client");
                Ok(())
            }
            Err(error) if error.kind == ErrorKind::User => {
                self.merged.remove(directory.inode);
                self.set_aside(directory, FileKind::Directory).await
            }
            Err(error) => Err(error),
        }
    }

    /// Moves an entry to a free name in the wanted directory. Returns false if that is refused.
    async fn try_move(&self, entry: &MisplacedEntry, new_name: FileName) -> Result<bool, FsError> {
        let rename = Rename {
            parent: entry.parent,
            name: entry.name.clone(),
            new_parent: entry.wanted_parent,
            new_name,
            mode: RenameMode::NoReplace,
            unheld: None,
        };
        match self.meta.rename(rename).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind == ErrorKind::User => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn find(&self, parent: InodeId, name: &FileName) -> Result<Option<Attr>, FsError> {
        match self.meta.lookup(parent, name).await {
            Ok(attr) => Ok(Some(attr)),
            Err(error) if error.errno == Errno::ENOENT => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// All entries of a directory that the deliveries have made, so one outbox limits their number.
    async fn list(&self, directory: InodeId) -> Result<Vec<DirectoryEntry>, FsError> {
        let mut entries: Vec<DirectoryEntry> = Vec::new();
        loop {
            let after = entries.last().map(|entry| entry.name.clone());
            let request = ReadDir { after, plus: false, limit: DIR_ENTRIES_PER_PAGE_MAX as u32 };
            let page = self.meta.list(directory, request).await?;
            entries.extend(page.entries);
            if page.end {
                return Ok(entries);
            }
        }
    }
}

/// A merge must not put files where their user may not write, or show them to other users. Only
/// the directory of the same owner can be restricted for that.
fn can_merge(own: &Attr, other: &Attr) -> bool {
    if own.kind != FileKind::Directory || other.kind != FileKind::Directory {
        return false;
    }
    let may_create = own.uid == 0 || rights_of_stranger(other, own.gid) & WRITE_AND_SEARCH == WRITE_AND_SEARCH;
    let may_see = other.uid == 0 || rights_of_stranger(own, other.gid) & READ_AND_SEARCH == READ_AND_SEARCH;
    own.uid == other.uid || may_create && may_see && excluded_classes(own, other) == 0
}

/// The permission bits of a user who is not the owner, and is in this group.
fn rights_of_stranger(directory: &Attr, gid: u32) -> u32 {
    if directory.gid == gid { directory.mode >> 3 & 0o7 } else { directory.mode & 0o7 }
}

/// The mode bits of the group and of all others, if they see more in `other` than in `own`.
fn excluded_classes(own: &Attr, other: &Attr) -> u32 {
    let mut excluded = 0;
    if other.mode >> 3 & READ_AND_SEARCH & !rights_of_stranger(own, other.gid) != 0 {
        excluded |= 0o070;
    }
    if other.mode & READ_AND_SEARCH & !own.mode != 0 {
        excluded |= 0o007;
    }
    excluded
}

fn name_taken() -> FsError {
    let detail = "another client has created the same name while this one was cut off; \
                  this client's entry is kept as `.NAME.conflict-INODE`";
    FsError { detail: detail.into(), ..FsError::user(Errno::EIO) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::testing;

    fn directory(uid: u32, gid: u32, mode: u32) -> Attr {
        Attr { kind: FileKind::Directory, uid, gid, mode, ..testing::attr(InodeId(1)) }
    }

    #[test]
    fn directories_of_one_owner_merge_and_the_more_private_mode_wins() {
        let other = directory(1, 1, 0o775);
        for (gid, mode, excluded) in [(1, 0o755, 0), (1, 0o750, 0o007), (2, 0o750, 0o077), (1, 0o700, 0o077)] {
            assert!(can_merge(&directory(1, gid, mode), &other));
            assert_eq!(excluded_classes(&directory(1, gid, mode), &other), excluded);
        }
    }

    #[test]
    fn directories_of_two_users_merge_only_if_no_user_gains_access() {
        assert!(can_merge(&directory(1, 1, 0o777), &directory(2, 2, 0o777)));
        assert!(can_merge(&directory(1, 9, 0o2770), &directory(2, 9, 0o2770)));
        assert!(can_merge(&directory(0, 0, 0o755), &directory(2, 2, 0o755)));
        assert!(!can_merge(&directory(0, 0, 0o700), &directory(2, 2, 0o700)));
        assert!(!can_merge(&directory(1, 9, 0o775), &directory(2, 9, 0o755)));
        assert!(!can_merge(&directory(1, 9, 0o770), &directory(2, 9, 0o775)));
        assert!(!can_merge(&directory(1, 1, 0o700), &directory(2, 2, 0o703)));
    }
}
