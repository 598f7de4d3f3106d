//! Keeps the copies right under this client's own changes, which recall none of its leases.
//!
//! Invariant: no copy of an inode is current that was read before the end of its last change.

use std::collections::HashMap;

use pando_types::command::Touches;
use pando_types::delegation::LocalChange;
use pando_types::request::{CopyBody, InodeCopy};
use pando_types::{Attr, Command, FileKind, InodeId, Reply};
use parking_lot::Mutex;

use super::{CopyKey, CopyTable, Cover, Fetched};

/// Stands for every empty directory. A command that removes or replaces one has only its name.
const EMPTY_DIRECTORIES: InodeId = InodeId(0);
/// With more ended changes, all are forgotten, and the answers on their way are not used.
const ENDED_MAX: usize = 4096;

/// A moment between this client's changes.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChangeMark(u64);

/// The changes that a request for copies may overlap.
#[derive(Default)]
pub(super) struct ChangeLog {
    running: HashMap<InodeId, usize>,
    ended: HashMap<InodeId, ChangeMark>,
    now: ChangeMark,
    forgotten: ChangeMark,
}

impl ChangeLog {
    pub(super) fn is_running(&self, inode: InodeId) -> bool {
        self.running.contains_key(&inode)
    }

    /// Whether one running change, which began at `begun`, is all that has touched an inode since.
    fn is_changed_once(&self, inode: InodeId, begun: ChangeMark) -> bool {
        self.forgotten <= begun
            && self.running.get(&inode) == Some(&1)
            && self.ended.get(&inode).is_none_or(|ended| *ended <= begun)
    }

    /// Whether no change has touched a copy since its request was sent at `mark`.
    pub(super) fn leaves_current(&self, copy: &InodeCopy, mark: ChangeMark) -> bool {
        let is_unchanged =
            |inode| !self.running.contains_key(&inode) && self.ended.get(&inode).is_none_or(|ended| *ended <= mark);
        let is_empty = copy.attr.kind == FileKind::Directory && copy.attr.size == 0;
        let entries = if let CopyBody::Entries { entries, .. } = &copy.body { &entries[..] } else { &[] };
        self.forgotten <= mark
            && is_unchanged(copy.attr.inode)
            && (!is_empty || is_unchanged(EMPTY_DIRECTORIES))
            && entries.iter().filter(|entry| entry.is_covered()).all(|entry| is_unchanged(entry.inode))
    }
}

impl CopyTable {
    /// Read it before a request for copies.
    pub(crate) fn change_mark(&self) -> ChangeMark {
        self.changes.now
    }

    fn begin_change(&mut self, inode: InodeId) {
        *self.changes.running.entry(inode).or_default() += 1;
        if inode == EMPTY_DIRECTORIES {
            std::mem::take(&mut self.empty).into_iter().for_each(|empty| self.uncover(CopyKey::live(empty)));
        }
        let Some(known) = self.inodes.get_mut(&CopyKey::live(inode)) else { return };
        known.backoff.fail();
        if known.kind != FileKind::Directory
            && let Some(parent) = known.parent
            && let Some(parent) = self.inodes.get_mut(&CopyKey::live(parent))
        {
            parent.backoff.fail();
        }
        self.uncover(CopyKey::live(inode));
    }
}

/// A change in progress. It ends when this is dropped.
pub(crate) struct OwnChange<'a> {
    table: &'a Mutex<CopyTable>,
    inodes: Vec<InodeId>,
    begun: ChangeMark,
}

impl<'a> OwnChange<'a> {
    fn of_inodes(table: &'a Mutex<CopyTable>, inodes: Vec<InodeId>) -> OwnChange<'a> {
        let mut locked = table.lock();
        inodes.iter().for_each(|inode| locked.begin_change(*inode));
        OwnChange { table, inodes, begun: locked.change_mark() }
    }

    pub(crate) fn begin(table: &'a Mutex<CopyTable>, command: &Command) -> OwnChange<'a> {
        let change = OwnChange::of_inodes(table, changed_by(command));
        // No filter begins while the change runs.
        table.lock().filters.note_command(command, &change.inodes);
        if let Command::DeleteSnapshot { .. } | Command::DeleteSnapshotAtHome { .. } = command {
            table.lock().snapshots.clear();
        }
        change
    }

    pub(crate) fn of_inode(table: &'a Mutex<CopyTable>, inode: InodeId) -> OwnChange<'a> {
        let change = OwnChange::of_inodes(table, vec![inode]);
        table.lock().filters.drop_filter(inode);
        change
    }

    /// Whether the attributes of a command's directories were read after their last change, and so
    /// will probably be read after this one.
    pub(crate) fn wants_directories(&self, command: &Command) -> bool {
        let mut is_wanted = false;
        for directory in command.parent_directories() {
            if let Some(known) = self.table.lock().inodes.get_mut(&CopyKey::live(directory)) {
                is_wanted |= std::mem::take(&mut known.is_attr_wanted);
            }
        }
        is_wanted
    }

    /// Keeps attributes that came with the reply. `fetched` is from before the command was sent.
    pub(crate) fn keep_directories(&self, directories: &[Attr], fetched: Fetched) {
        let mut table = self.table.lock();
        for attr in directories {
            let key = CopyKey::live(attr.inode);
            // An empty directory can be removed by a command that does not name its inode.
            let is_kept = attr.size > 0 && self.inodes.contains(&attr.inode) && table.inodes.contains_key(&key);
            if is_kept && table.changes.is_changed_once(attr.inode, self.begun) {
                let known = table.set_attr(key, attr, fetched.at);
                known.is_plain = false;
                known.cover = Cover::Own(fetched);
            }
        }
    }

    /// Adds the inodes that the command has found under its names.
    pub(crate) fn add_reply(&mut self, reply: &Reply) {
        match reply {
            Reply::Unlinked { inode, .. } => self.add(vec![*inode]),
            Reply::Renamed { inode, replaced, .. } => self.add([*inode].into_iter().chain(*replaced).collect()),
            _ => {}
        }
    }

    fn add(&mut self, inodes: Vec<InodeId>) {
        let mut table = self.table.lock();
        inodes.iter().for_each(|inode| table.begin_change(*inode));
        self.inodes.extend(inodes);
    }
}

impl Drop for OwnChange<'_> {
    fn drop(&mut self) {
        let log = &mut self.table.lock().changes;
        if log.ended.len() >= ENDED_MAX {
            log.ended.clear();
            log.forgotten = log.now;
        }
        log.now.0 += 1;
        for inode in &self.inodes {
            if let Some(count @ 2..) = log.running.remove(inode) {
                log.running.insert(*inode, count - 1);
            }
            log.ended.insert(*inode, log.now);
        }
    }
}

fn changed_by(command: &Command) -> Vec<InodeId> {
    let mut inodes = match command.facts().touches {
        Touches::Nothing | Touches::Wanted(_) => Vec::new(),
        Touches::Directory(inode) | Touches::Inode(inode) => vec![inode],
        Touches::DirectoryAndInode(directory, inode) => vec![directory, inode],
        Touches::Subdirectory { parent, source, .. } => [EMPTY_DIRECTORIES, parent].into_iter().chain(source).collect(),
        Touches::Committed(files) => files.iter().map(|file| file.inode).collect(),
        Touches::Delivered(delivery) => delivery.changes.iter().flat_map(|one| changed_locally(&one.change)).collect(),
    };
    if let Command::Detach { directory, .. } = command {
        inodes.push(*directory);
    }
    inodes.dedup();
    inodes
}

fn changed_locally(change: &LocalChange) -> Vec<InodeId> {
    match change {
        LocalChange::Create { create, .. } | LocalChange::CreateGuarded { create, .. } => vec![create.parent],
        LocalChange::SetAttr { inode, .. } => vec![*inode],
        LocalChange::Remove { parent, inode, .. } | LocalChange::RemoveGuarded { parent, inode, .. } => {
            vec![*parent, *inode]
        }
        LocalChange::Rename { rename, inode } => vec![rename.parent, rename.new_parent, *inode, EMPTY_DIRECTORIES],
        LocalChange::Commit(commit) | LocalChange::CommitLogged(commit, _) | LocalChange::CommitGuarded(commit, ..) => {
            commit.files.iter().map(|file| file.inode).collect()
        }
    }
}

#[cfg(test)]
#[path = "changes_test.rs"]
mod tests;
