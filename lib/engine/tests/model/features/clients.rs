//! The random steps of a client. Each chooses its arguments from the model, also in removed trees.
//!
//! Not here: the expected replies (`rules.rs`), and delegated changes (`delegations.rs`).

use std::collections::BTreeMap;

use pando_types::command::{
    AttrChange, CloneFiles, CloneRange, Commit, CommitContent, Create, FileCommit, LoggedObject, NewNode, NewSegment,
    Rename, RenameMode,
};
use pando_types::{Command, Extent, FeatureLevel, FileName, InodeId, Reply, SegmentId, SessionId, SlotId};

use super::rules::Removal;
use super::tree::{Bytes, NamedInode};
use super::{Run, SLOTS};

/// More snapshots would keep almost every tree from being removed.
const SNAPSHOTS_MAX: usize = 4;
const OFFSET_MAX: u64 = 24;
const LENGTH_MAX: u64 = 16;

pub fn create(parent: InodeId, name: FileName, node: NewNode) -> Create {
    Create { parent, name, node, mode: 0o777, umask: 0, uid: 0, gid: 0 }
}

impl Run {
    fn request(&mut self, command: Command) -> Reply {
        self.perform(self.client, &command)
    }

    /// Sends a command, unless only the metadata server can tell that its tree is removed.
    pub(super) fn request_if_attached(&mut self, session: SessionId, command: Command) -> Option<Reply> {
        if self.removal(&command) == Removal::InOtherShard { None } else { Some(self.perform(session, &command)) }
    }

    /// Mostly a directory outside of removed trees.
    pub(super) fn random_directory(&mut self) -> InodeId {
        let is_removed = self.one_in(7);
        let all = self.tree.directories.keys().copied();
        let directories: Vec<InodeId> = all.filter(|id| self.tree.is_removed(*id) == is_removed).collect();
        self.pick(&directories).unwrap_or(InodeId::ROOT)
    }

    fn random_file(&mut self) -> Option<InodeId> {
        let files: Vec<InodeId> = self.tree.files.keys().copied().collect();
        self.pick(&files)
    }

    fn random_entry(&mut self, is_directory: bool) -> Option<NamedInode> {
        let names: Vec<NamedInode> =
            self.tree.names().filter(|named| self.tree.is_directory(named.inode) == is_directory).collect();
        self.pick(&names)
    }

    /// The name of an ancestor of one of these directories.
    fn random_entry_above(&mut self, directories: &[InodeId]) -> Option<NamedInode> {
        let ancestors: Vec<InodeId> = directories.iter().flat_map(|id| self.tree.way_up(*id).skip(1)).collect();
        let names: Vec<NamedInode> = self.tree.names().filter(|named| ancestors.contains(&named.inode)).collect();
        self.pick(&names)
    }

    /// A name of a file that also has a name with another tenant, or outside of its tenant.
    fn random_crossing_link(&mut self) -> Option<NamedInode> {
        let tree = &self.tree;
        let roots = self.tenant_roots();
        let tenant = |directory: InodeId| tree.way_up(directory).find(|at| roots.contains(at));
        let mut names: Vec<NamedInode> = tree.names().collect();
        names.retain(|named| tree.links(named.inode).into_iter().any(|other| tenant(other) != tenant(named.parent)));
        self.pick(&names)
    }

    /// Mostly one of the candidates that are in the slot of `near`.
    fn pick_near(&mut self, near: InodeId, mut candidates: Vec<InodeId>) -> Option<InodeId> {
        if !self.one_in(10) {
            candidates.retain(|inode| inode.slot() == near.slot());
        }
        self.pick(&candidates)
    }

    pub(super) fn make_directory(&mut self) {
        let parent = self.random_directory();
        let slot = if self.one_in(3) { SlotId(self.below(SLOTS.into()) as u32) } else { parent.slot() };
        let name = self.random_name();
        self.request(Command::Create(create(parent, name, NewNode::Directory { slot })));
    }

    pub(super) fn make_file(&mut self) {
        let parent = self.random_directory();
        let name = self.random_name();
        self.request(Command::Create(create(parent, name, NewNode::File)));
    }

    pub(super) fn upload(&mut self, session: SessionId, slot: SlotId, bytes: Bytes) -> NewSegment {
        let id = SegmentId::new(session, slot, self.next_number());
        let length = bytes.len() as u64;
        self.store.insert(id, bytes);
        NewSegment { id, length }
    }

    /// Stores new bytes, and returns the commit that writes some of them to a file.
    pub(super) fn random_commit(&mut self, session: SessionId, inode: InodeId) -> Commit {
        let length = 1 + self.below(LENGTH_MAX);
        let segment_offset = self.below(4);
        let bytes = (0..segment_offset + length).map(|_| self.next_number()).collect();
        let segment = self.upload(session, inode.slot(), bytes);
        let extent = Extent { offset: self.below(OFFSET_MAX), length, segment: segment.id, segment_offset };
        let file = FileCommit {
            inode,
            cut: if self.one_in(6) { Some(self.below(OFFSET_MAX)) } else { None },
            punch: Vec::new(),
            content: CommitContent::Extents(vec![extent]),
            size: 0,
            change: AttrChange::default(),
            changed: None,
            base: None,
            moved: false,
        };
        Commit { files: vec![file], segments: vec![segment] }
    }

    pub(super) fn write(&mut self) {
        if let Some(file) = self.random_file() {
            self.write_to(file);
        }
    }

    pub(super) fn write_to(&mut self, file: InodeId) {
        let mut commit = self.random_commit(self.client, file);
        if self.shards.level < FeatureLevel::LOGGED_SEGMENTS || self.one_in(2) {
            self.request(Command::Commit(commit));
            return;
        }
        let bytes = self.store.remove(&commit.segments[0].id).unwrap();
        let id = commit.segments[0].id.logged();
        commit.segments[0].id = id;
        let CommitContent::Extents(extents) = &mut commit.files[0].content else { unreachable!() };
        extents[0].segment = id;
        let object = LoggedObject(vec![0; bytes.len() + 1]);
        self.store.insert(id, bytes);
        self.logged.insert(id);
        self.request(Command::CommitLogged(commit, object));
    }

    pub(super) fn link(&mut self) {
        let Some(inode) = self.random_file() else { return };
        let mut parent = self.random_directory();
        // A second try, because most directories are in other projects.
        if self.are_apart(&self.view(), inode, parent) {
            parent = self.random_directory();
        }
        let name = self.random_name();
        self.request(Command::Link { inode, parent, name });
    }

    pub(super) fn rename(&mut self) {
        let is_directory = self.one_in(2);
        let Some(NamedInode { parent, name, .. }) = self.random_entry(is_directory) else { return };
        let new_parent = self.random_directory();
        let new_name = self.random_name();
        let mode = if self.one_in(5) { RenameMode::NoReplace } else { RenameMode::Replace };
        let unheld = if self.one_in(3) { None } else { self.tree.entry(new_parent, &new_name) };
        let rename = Rename { parent, name, new_parent, new_name, mode, unheld };
        self.request_if_attached(self.client, Command::Rename(rename));
    }

    pub(super) fn unlink(&mut self) {
        let entry = if self.one_in(2) { self.random_crossing_link() } else { None };
        let Some(NamedInode { parent, name, inode }) = entry.or_else(|| self.random_entry(false)) else { return };
        let unheld = if self.one_in(3) { None } else { Some(inode) };
        self.request(Command::Unlink { parent, name, unheld });
    }

    pub(super) fn rmdir(&mut self) {
        if let Some(NamedInode { parent, name, .. }) = self.random_entry(true) {
            self.request(Command::Rmdir { parent, name });
        }
    }

    pub(super) fn close_orphan(&mut self) {
        if let Some(file) = self.open.first() {
            self.request(Command::ReleaseOrphans { inodes: vec![*file] });
        }
    }

    pub(super) fn detach(&mut self) {
        if self.one_in(3) {
            self.detach_above(&self.kept_directories());
        } else if let Some(entry) = self.random_entry(true) {
            self.detach_entry(entry);
        }
    }

    /// Tries to remove a tree that contains one of these directories.
    pub(super) fn detach_above(&mut self, directories: &[InodeId]) {
        if let Some(entry) = self.random_entry_above(directories) {
            self.detach_entry(entry);
        }
    }

    /// The directories with a snapshot, and the roots of tenants.
    pub(super) fn kept_directories(&self) -> Vec<InodeId> {
        self.snapshots.iter().map(|taken| taken.directory).chain(self.tenant_roots()).collect()
    }

    fn detach_entry(&mut self, NamedInode { parent, name, inode }: NamedInode) {
        let mut inside = self.kept_directories();
        inside.retain(|kept| self.tree.is_within(*kept, inode));
        if !inside.is_empty() && inside.iter().all(|kept| *kept != inode && self.owner(*kept) != self.owner(parent)) {
            self.count("Detach refused for another shard");
        }
        self.request(Command::Detach { parent, name, directory: inode });
    }

    pub(super) fn take_snapshot(&mut self) {
        if self.snapshots.len() >= SNAPSHOTS_MAX {
            self.delete_snapshot();
        }
        let mut directory = self.random_directory();
        // A larger tree has more files to clone.
        if self.one_in(2) {
            let way_up: Vec<InodeId> = self.tree.way_up(directory).collect();
            directory = *self.shards.random.pick(&way_up);
        }
        let name = self.random_name();
        self.request_if_attached(self.client, Command::CreateSnapshot { directory, name });
    }

    fn random_snapshot(&mut self) -> Option<usize> {
        let indexes: Vec<usize> = (0..self.snapshots.len()).collect();
        self.pick(&indexes)
    }

    pub(super) fn delete_snapshot(&mut self) {
        let Some(index) = self.random_snapshot() else { return };
        let directory = self.snapshots[index].directory;
        let name = if self.one_in(8) { self.random_name() } else { self.snapshots[index].name.clone() };
        self.request(Command::DeleteSnapshot { directory, name });
    }

    /// Clones a range of a live file, or of a file in a snapshot.
    pub(super) fn clone_range(&mut self) {
        let Some(to) = self.random_file() else { return };
        let snapshot = if self.one_in(2) { self.random_snapshot() } else { None };
        let (tree, mut sources) = match snapshot {
            Some(index) => (&self.snapshots[index].tree, self.snapshots[index].files()),
            None => (&self.tree, self.tree.files.keys().copied().collect()),
        };
        let sizes: BTreeMap<InodeId, u64> = sources.iter().map(|id| (*id, tree.files[id].len() as u64)).collect();
        sources.retain(|id| sizes[id] > 0);
        let Some(from) = self.pick_near(to, sources) else { return };
        let from_offset = self.below(sizes[&from]);
        // Sometimes one byte too long.
        let length = 1 + self.below(sizes[&from] - from_offset + 1);
        let range = CloneRange { from, from_offset, to, to_offset: self.below(OFFSET_MAX), length };
        self.request(match snapshot {
            Some(index) => Command::ClonePast { generation: self.snapshots[index].generation, range },
            None => Command::CloneRange(range),
        });
    }

    pub(super) fn clone_files(&mut self) {
        let Some(index) = self.random_snapshot() else { return };
        let parent = self.random_directory();
        let mut files = BTreeMap::new();
        for _ in 0..=self.below(3) {
            if let Some(source) = self.pick_near(parent, self.snapshots[index].files()) {
                files.insert(self.random_name(), source);
            }
        }
        if !files.is_empty() {
            let generation = self.snapshots[index].generation;
            self.request(Command::CloneFiles(CloneFiles { parent, generation, files: files.into_iter().collect() }));
        }
    }
}
