//! The model's rules: when a command is refused, and what it changes otherwise.
//!
//! Not here: the order of checks. A command with several reasons for a refusal may get any of them.

use pando_engine::View;
use pando_types::command::{CloneFiles, CloneRange, NewNode, Rename, RenameMode};
use pando_types::project::Amount;
use pando_types::{Command, Errno, FileName, Generation, InodeId, ProjectId, Reply};

use super::projects::project_of;
use super::tree::{Bytes, Directory, TakenSnapshot, Tree, overwrite, range, stored_bytes};
use super::{Breach, Run};

/// Whether a command needs a directory of a removed tree.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Removal {
    None,
    /// The way up leaves the deciding shard, so the metadata server has to refuse the command.
    InOtherShard,
    /// The engine has to refuse the command.
    InDecidingShard,
}

/// What a command adds to a project.
pub struct Growth {
    /// The project that has paid so far.
    pub from: ProjectId,
    pub to: ProjectId,
    pub amount: Amount,
}

/// The name of a command's variant.
pub fn kind(command: &Command) -> String {
    format!("{command:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

/// The errno of a refused command, or of the only file of a commit.
pub fn refusal(reply: &Reply) -> Option<Errno> {
    match reply {
        Reply::Refused(errno) => Some(*errno),
        Reply::Committed(results) => results[0].as_ref().err().copied(),
        _ => None,
    }
}

fn applicable<const N: usize>(reasons: [(bool, Errno); N]) -> Vec<Errno> {
    reasons.into_iter().filter(|(applies, _)| *applies).map(|(_, errno)| errno).collect()
}

impl Run {
    /// This does not use `Command::attached_directories`, because that list is under test.
    pub(super) fn removal(&self, command: &Command) -> Removal {
        let directories = match command {
            Command::Create(create) => vec![create.parent],
            Command::Rename(rename) => vec![rename.parent, rename.new_parent],
            Command::CloneFiles(clone) => vec![clone.parent],
            Command::Link { parent, .. } => vec![*parent],
            Command::Adopt { directory }
            | Command::ReserveInodes { directory, .. }
            | Command::CreateSnapshot { directory, .. } => vec![*directory],
            _ => Vec::new(),
        };
        let shard = self.deciding_shard(command);
        let mut removal = Removal::None;
        for directory in directories.into_iter().filter(|directory| self.tree.is_removed(*directory)) {
            let is_local = self.tree.way_up(directory).all(|at| self.owner(at) == shard);
            removal = removal.max(if is_local { Removal::InDecidingShard } else { Removal::InOtherShard });
        }
        removal
    }

    /// The reasons to refuse a command, other than quotas and removed trees.
    pub(super) fn conflicts(&self, view: &impl View, command: &Command) -> Vec<Errno> {
        let tree = &self.tree;
        match command {
            Command::Create(new) => applicable([(tree.entry(new.parent, &new.name).is_some(), Errno::EEXIST)]),
            Command::Link { inode, parent, name } => applicable([
                (tree.entry(*parent, name).is_some(), Errno::EEXIST),
                (tree.links(*inode).is_empty(), Errno::ENOENT),
                (self.are_apart(view, *inode, *parent), Errno::EXDEV),
            ]),
            Command::Unlink { parent, name, .. } => applicable([(tree.entry(*parent, name).is_none(), Errno::ENOENT)]),
            Command::Rmdir { parent, name } => self.rmdir_conflicts(tree.entry(*parent, name).unwrap()),
            Command::Rename(rename) => self.rename_conflicts(view, rename),
            Command::Detach { directory, .. } => applicable([
                (self.snapshots.iter().any(|taken| tree.is_within(taken.directory, *directory)), Errno::ENOTEMPTY),
                (self.tenant_roots().iter().any(|root| tree.is_within(*root, *directory)), Errno::EBUSY),
            ]),
            Command::Commit(commit) | Command::CommitLogged(commit, _) => {
                applicable([(!tree.files.contains_key(&commit.files[0].inode), Errno::ENOENT)])
            }
            Command::CloneRange(clone) | Command::ClonePast { range: clone, .. } => applicable([
                (clone.from.slot() != clone.to.slot(), Errno::EXDEV),
                (clone.from == clone.to && matches!(command, Command::CloneRange(_)), Errno::EINVAL),
                (self.new_content(command).is_none(), Errno::EINVAL),
            ]),
            Command::CloneFiles(CloneFiles { parent, files, .. }) => applicable([
                (files.iter().any(|(_, source)| source.slot() != parent.slot()), Errno::EXDEV),
                (files.iter().any(|(name, _)| tree.entry(*parent, name).is_some()), Errno::EEXIST),
            ]),
            Command::CreateSnapshot { directory, name } => {
                applicable([(self.snapshot_index(*directory, name).is_some(), Errno::EEXIST)])
            }
            Command::DeleteSnapshot { directory, name } => {
                applicable([(self.snapshot_index(*directory, name).is_none(), Errno::ENOENT)])
            }
            Command::Adopt { directory } => applicable([(self.delegations.contains_key(directory), Errno::EBUSY)]),
            Command::Repack(repack) => applicable([(repack.segment.id.session != self.client, Errno::ESTALE)]),
            _ => Vec::new(),
        }
    }

    fn rmdir_conflicts(&self, directory: InodeId) -> Vec<Errno> {
        applicable([
            (!self.tree.directories[&directory].entries.is_empty(), Errno::ENOTEMPTY),
            (self.snapshots.iter().any(|taken| taken.directory == directory), Errno::ENOTEMPTY),
            (self.tenant_roots().contains(&directory), Errno::EBUSY),
        ])
    }

    fn rename_conflicts(&self, view: &impl View, rename: &Rename) -> Vec<Errno> {
        let tree = &self.tree;
        let Some(source) = tree.entry(rename.parent, &rename.name) else { return vec![Errno::ENOENT] };
        let target = tree.entry(rename.new_parent, &rename.new_name);
        if target.is_some() && rename.mode == RenameMode::NoReplace {
            return vec![Errno::EEXIST];
        }
        if target == Some(source) {
            return Vec::new();
        }
        let moves_directory = tree.is_directory(source);
        let crosses = self.are_apart(view, rename.parent, rename.new_parent);
        let mut conflicts = applicable([
            (tree.is_within(rename.new_parent, source), Errno::EINVAL),
            (crosses && tree.links(source).len() > 1 && self.are_apart(view, source, rename.new_parent), Errno::EXDEV),
        ]);
        match target {
            Some(target) if tree.is_directory(target) => {
                conflicts.extend(self.rmdir_conflicts(target));
                conflicts.extend(applicable([(!moves_directory, Errno::EISDIR)]));
            }
            Some(_) if moves_directory => conflicts.push(Errno::ENOTDIR),
            _ => {}
        }
        conflicts
    }

    /// The breach that it is if a command succeeds despite these conflicts.
    pub(super) fn breach(command: &Command, conflicts: &[Errno]) -> Option<Breach> {
        match (command, conflicts.first()) {
            (_, None) => None,
            (Command::Detach { .. }, Some(&Errno::ENOTEMPTY)) => Some(Breach::SnapshotDetached),
            (Command::Detach { .. }, Some(_)) => Some(Breach::TenantDetached),
            _ => panic!("{command:?} has succeeded despite {conflicts:?}"),
        }
    }

    fn snapshot_index(&self, directory: InodeId, name: &FileName) -> Option<usize> {
        self.snapshots.iter().position(|taken| taken.directory == directory && taken.name == *name)
    }

    fn tree_at(&self, generation: Generation) -> &Tree {
        &self.snapshots.iter().find(|taken| taken.generation == generation).unwrap().tree
    }

    /// The file that a command writes, with its content afterwards.
    fn new_content(&self, command: &Command) -> Option<(InodeId, Bytes)> {
        match command {
            Command::Commit(commit) | Command::CommitLogged(commit, _) => {
                let file = &commit.files[0];
                let mut content = self.tree.files.get(&file.inode)?.clone();
                if let Some(cut) = file.cut {
                    content.truncate(cut as usize);
                }
                for extent in file.content.extents() {
                    let bytes = range(&self.store[&extent.segment], extent.segment_offset, extent.length)?;
                    overwrite(&mut content, extent.offset, bytes);
                }
                Some((file.inode, content))
            }
            Command::CloneRange(clone) => self.cloned_content(&self.tree, clone),
            Command::ClonePast { generation, range } => self.cloned_content(self.tree_at(*generation), range),
            _ => None,
        }
    }

    fn cloned_content(&self, source: &Tree, clone: &CloneRange) -> Option<(InodeId, Bytes)> {
        let bytes = range(&source.files[&clone.from], clone.from_offset, clone.length)?;
        let mut content = self.tree.files[&clone.to].clone();
        overwrite(&mut content, clone.to_offset, bytes);
        Some((clone.to, content))
    }

    pub(super) fn growth(&self, view: &impl View, command: &Command) -> Option<Growth> {
        let mut from = ProjectId::NONE;
        let mut amount = Amount::ZERO;
        let target = match command {
            Command::Create(create) => {
                amount.inodes = 1;
                create.parent
            }
            Command::CloneFiles(clone) => {
                for (_, source) in &clone.files {
                    amount += self.tree_at(clone.generation).charge(*source);
                }
                clone.parent
            }
            Command::Rename(rename) => {
                let source = self.tree.entry(rename.parent, &rename.name)?;
                from = project_of(view, source);
                amount = self.tree.charge(source);
                rename.new_parent
            }
            _ => {
                let (file, content) = self.new_content(command)?;
                amount.bytes = stored_bytes(&content).saturating_sub(self.tree.charge(file).bytes);
                file
            }
        };
        Some(Growth { from, to: project_of(view, target), amount })
    }

    /// Applies a successful command to the model. Returns the files that have lost a name.
    pub(super) fn apply(&mut self, command: &Command, reply: &Reply) -> Vec<InodeId> {
        match (command, reply) {
            (Command::Create(create), Reply::Inode(attr)) => match create.node {
                NewNode::Directory { .. } => {
                    self.tree.directories.insert(attr.inode, Directory::default());
                    self.tree.add_name(create.parent, &create.name, attr.inode);
                }
                _ => self.add_file(create.parent, &create.name, attr.inode, Bytes::new()),
            },
            (Command::Link { inode, parent, name }, Reply::Inode(_)) => {
                self.once_linked.insert(*inode);
                self.tree.add_name(*parent, name, *inode);
            }
            (Command::Unlink { parent, name, unheld }, _) => return self.remove_entry(*parent, name, *unheld),
            (Command::Rmdir { parent, name }, Reply::Done) => return self.remove_entry(*parent, name, None),
            (Command::Rename(rename), _) => return self.apply_rename(rename),
            (Command::Detach { parent, name, .. }, Reply::Done) => _ = self.tree.remove_name(*parent, name),
            (Command::Purge { directory }, Reply::Reclaimed { inodes }) => {
                return self.apply_purge(*directory, *inodes);
            }
            (
                Command::Commit(_) | Command::CommitLogged(..) | Command::CloneRange(_) | Command::ClonePast { .. },
                _,
            ) => {
                let (file, content) = self.new_content(command).unwrap();
                self.tree.files.insert(file, content);
            }
            (Command::CloneFiles(clone), Reply::Cloned(first)) => {
                for (id, (name, source)) in (first.0..).zip(&clone.files) {
                    let content = self.tree_at(clone.generation).files[source].clone();
                    self.add_file(clone.parent, name, InodeId(id), content);
                }
            }
            (Command::CreateSnapshot { directory, name }, Reply::Snapshot(generation)) => {
                let tree = self.tree.clone();
                let taken = TakenSnapshot { directory: *directory, name: name.clone(), generation: *generation, tree };
                self.snapshots.push(taken);
                self.spread_snapshots();
            }
            (Command::DeleteSnapshot { directory, name }, Reply::Done) => {
                self.snapshots.remove(self.snapshot_index(*directory, name).unwrap());
                self.spread_snapshots();
            }
            (Command::ReleaseOrphans { inodes }, Reply::Done) => self.open.retain(|file| !inodes.contains(file)),
            (Command::Adopt { .. }, Reply::Adopted(..))
            | (Command::ReserveInodes { .. }, Reply::Reserved { .. })
            | (Command::Repack(_), Reply::Done) => {}
            _ => panic!("{command:?} has got {reply:?}"),
        }
        Vec::new()
    }

    pub(super) fn add_file(&mut self, parent: InodeId, name: &FileName, file: InodeId, content: Bytes) {
        assert!(self.tree.files.insert(file, content).is_none(), "inode {file} is given out twice");
        self.tree.add_name(parent, name, file);
    }

    fn remove_entry(&mut self, parent: InodeId, name: &FileName, unheld: Option<InodeId>) -> Vec<InodeId> {
        let inode = self.tree.remove_name(parent, name);
        if self.tree.directories.remove(&inode).is_some() {
            return Vec::new();
        }
        if unheld != Some(inode) && self.tree.links(inode).is_empty() {
            self.open.insert(inode);
        }
        vec![inode]
    }

    fn apply_rename(&mut self, rename: &Rename) -> Vec<InodeId> {
        let source = self.tree.entry(rename.parent, &rename.name).unwrap();
        let unlinked = match self.tree.entry(rename.new_parent, &rename.new_name) {
            Some(target) if target == source => return Vec::new(),
            Some(_) => self.remove_entry(rename.new_parent, &rename.new_name, rename.unheld),
            None => Vec::new(),
        };
        self.tree.remove_name(rename.parent, &rename.name);
        self.tree.add_name(rename.new_parent, &rename.new_name, source);
        unlinked
    }
}
