//! Plays a client that adopts directories, and delivers its changes in them later.
//!
//! The changes are chosen when they are delivered, and are dated back. Invariant: a create with a
//! paid id is refused only if its name is taken, or if it was made after its tree was removed.

use std::ops::Range;

use pando_types::command::{NewNode, Rename, RenameMode};
use pando_types::delegation::{Delivered, Delivery, LocalChange};
use pando_types::{Command, Errno, InodeId, ProjectId, Reply, Timestamp};

use super::clients::create;
use super::projects::project_of;
use super::rules::{Removal, refusal};
use super::tree::{Bytes, NamedInode};
use super::{Breach, Run};

pub struct Delegation {
    /// The time of the adoption, when the directory was not in a removed tree.
    since: Timestamp,
    /// The reserved inode ids that are not used yet.
    pub ids: Range<u64>,
    /// The project that has paid for them. `None` after a revocation.
    payer: Option<ProjectId>,
}

/// The command that has the same effect as a delivered change.
fn as_command(change: &LocalChange) -> Command {
    match change.clone() {
        LocalChange::Create { create, .. } | LocalChange::CreateGuarded { create, .. } => Command::Create(create),
        LocalChange::Commit(commit) => Command::Commit(commit),
        LocalChange::CommitLogged(commit, object) => Command::CommitLogged(commit, object),
        LocalChange::CommitGuarded(commit, object, guards) => Command::CommitGuarded(commit, object, guards),
        LocalChange::Remove { parent, name, inode } | LocalChange::RemoveGuarded { parent, name, inode, .. } => {
            Command::Unlink { parent, name, unheld: Some(inode) }
        }
        LocalChange::Rename { rename, .. } => Command::Rename(rename),
        LocalChange::SetAttr { inode, change } => Command::SetAttr { inode, change, size: None },
    }
}

impl Run {
    pub(super) fn adopt(&mut self) {
        let directory = self.random_directory();
        let Some(Reply::Adopted(..)) = self.request_if_attached(self.holder, Command::Adopt { directory }) else {
            return;
        };
        let count = 1 + self.below(6) as u32;
        let ids = match self.perform(self.holder, &Command::ReserveInodes { directory, count }) {
            Reply::Reserved { first, count } => first.0..first.0 + u64::from(count),
            _ => 0..0,
        };
        let payer = Some(project_of(&self.view(), directory));
        self.delegations.insert(directory, Delegation { since: self.now(), ids, payer });
        // Delegations are short, so a random removal seldom meets one.
        if self.one_in(2) {
            self.detach_above(&[directory]);
        }
    }

    pub(super) fn deliver(&mut self) {
        let mut directories: Vec<InodeId> = self.delegations.keys().copied().collect();
        // The purge will recall these soon.
        if directories.iter().any(|directory| self.tree.is_removed(*directory)) {
            directories.retain(|directory| self.tree.is_removed(*directory));
        }
        if let Some(directory) = self.pick(&directories) {
            let changes = self.random_changes(directory);
            let last = self.one_in(5);
            self.send_delivery(Delivery { directory, changes, last });
        }
    }

    /// Ends a delegation. Sometimes the holder answers only after a revocation.
    pub(super) fn recall(&mut self, directory: InodeId, has_changes: bool) {
        self.count("recall");
        if self.one_in(4) {
            let revoke = Command::Revoke { directory, holder: self.holder };
            assert_eq!(self.lead(self.owner(directory), revoke), Reply::Done);
            self.delegations.get_mut(&directory).unwrap().payer = None;
        }
        let changes = if has_changes { self.random_changes(directory) } else { Vec::new() };
        self.send_delivery(Delivery { directory, changes, last: true });
    }

    fn random_changes(&mut self, directory: InodeId) -> Vec<Delivered> {
        let mut changes = Vec::new();
        let is_local_file =
            |named: &NamedInode| named.inode.slot() == directory.slot() && self.tree.files.contains_key(&named.inode);
        let files: Vec<NamedInode> = self.tree.names_in(directory).filter(is_local_file).collect();
        if let Some(NamedInode { parent, name, inode }) = self.pick(&files) {
            changes.push(match self.below(3) {
                0 => LocalChange::Remove { parent, name, inode },
                1 => LocalChange::Commit(self.random_commit(self.holder, inode)),
                _ => {
                    let new_name = self.random_name();
                    let mode = RenameMode::NoReplace;
                    let rename = Rename { parent, name, new_parent: parent, new_name, mode, unheld: None };
                    LocalChange::Rename { rename, inode }
                }
            });
        }
        for _ in 0..self.below(3) {
            let Some(inode) = self.delegations.get_mut(&directory).unwrap().ids.next().map(InodeId) else { break };
            changes.push(LocalChange::Create { create: create(directory, self.random_name(), NewNode::File), inode });
            if self.one_in(2) {
                changes.push(LocalChange::Commit(self.random_commit(self.holder, inode)));
            }
        }
        let time = if self.one_in(2) { self.delegations[&directory].since } else { self.now() };
        changes.into_iter().map(|change| Delivered { time, change }).collect()
    }

    fn send_delivery(&mut self, delivery: Delivery) {
        let answer = self.send(self.holder, &Command::Deliver(Box::new(delivery.clone())));
        let Reply::Delivered(replies) = &answer.reply else { panic!("{delivery:?} has got {:?}", answer.reply) };
        assert_eq!(replies.len(), delivery.changes.len());
        let charges = self.charges(&answer.before);
        let mut unlinked = Vec::new();
        for (delivered, reply) in delivery.changes.iter().zip(replies) {
            let command = as_command(&delivered.change);
            self.count_reply("delivered ", &command, reply);
            self.check_delivered(delivered, &command, reply);
            match &delivered.change {
                _ if refusal(reply).is_some() => {}
                LocalChange::Create { create, inode } | LocalChange::CreateGuarded { create, inode } => {
                    self.add_file(create.parent, &create.name, *inode, Bytes::new());
                }
                _ => unlinked.extend(self.apply(&command, reply)),
            }
        }
        self.check_last_links(&answer.before, &unlinked);
        self.check_limits(&charges);
        if delivery.last {
            self.delegations.remove(&delivery.directory);
        }
    }

    fn check_delivered(&mut self, delivered: &Delivered, command: &Command, reply: &Reply) {
        if self.is_late_rename_of_data(&delivered.change) {
            return assert_eq!(refusal(reply), Some(Errno::ESTALE), "{delivered:?}");
        }
        let conflicts = self.conflicts(&self.view(), command);
        let removal = if matches!(command, Command::Create(_)) { self.removal(command) } else { Removal::None };
        // A step removes a tree after its deliveries, so each removal is older than this step.
        let is_late = delivered.time == self.now();
        if let Some(errno) = refusal(reply) {
            let has_reason = conflicts.contains(&errno)
                || (errno == Errno::ENOENT && is_late && removal != Removal::None)
                || (errno == Errno::EINVAL && self.replaces_remote_inode(command))
                || (errno == Errno::EDQUOT && self.may_exceed_quota(&delivered.change));
            assert!(has_reason, "{delivered:?} has got {errno:?}, and the model has the reasons {conflicts:?}");
            return;
        }
        assert_eq!(conflicts, [], "{delivered:?} has succeeded");
        if removal == Removal::InDecidingShard && is_late {
            self.breaches.push(Breach::AcceptedInRemovedTree("Deliver".to_owned()));
        } else if removal != Removal::None {
            self.count("delivered into a removed tree");
        }
    }

    fn is_late_rename_of_data(&self, change: &LocalChange) -> bool {
        let LocalChange::Rename { rename, inode } = change else { return false };
        self.delegations[&rename.parent].payer.is_none() && !self.tree.files[inode].is_empty()
    }

    /// A delivery reads no other shard, so such a rename gets EINVAL instead of EEXIST.
    fn replaces_remote_inode(&self, command: &Command) -> bool {
        let Command::Rename(rename) = command else { return false };
        let target = self.tree.entry(rename.new_parent, &rename.new_name);
        target.is_some_and(|target| self.owner(target) != self.owner(rename.parent))
    }

    /// Whether a quota has to pay for a change. The state between two changes cannot be read, so
    /// this does not tell whether the quota was full.
    fn may_exceed_quota(&self, change: &LocalChange) -> bool {
        let (payer, target) = match change {
            LocalChange::Create { create, .. } | LocalChange::CreateGuarded { create, .. } => {
                (self.delegations[&create.parent].payer, create.parent)
            }
            LocalChange::Commit(commit)
            | LocalChange::CommitLogged(commit, _)
            | LocalChange::CommitGuarded(commit, ..) => (None, commit.files[0].inode),
            LocalChange::Rename { rename, inode } if self.once_linked.contains(inode) => (None, rename.parent),
            _ => return false,
        };
        !self.gaining_quotas(payer.unwrap_or(ProjectId::NONE), project_of(&self.view(), target)).is_empty()
    }
}
