//! The table of projects and the shard's accounts in a transaction.
//!
//! Not here: the rules of quotas (`ops/quota.rs`).
//! Invariant: an inode without a project costs no read and no write.

use std::collections::btree_map::Entry;
use std::sync::Arc;

use pando_types::project::{Balance, Tally};
use pando_types::{FeatureLevel, InodeId, ProjectId, Projects};

use super::Txn;
use crate::error::EngineError;
use crate::keys::account::{self, Account};
use crate::keys::projects;
use crate::kv::View;

impl<V: View> Txn<'_, V> {
    /// Sets the table of projects that the batch starts with.
    pub fn with_projects(self, projects: Arc<Projects>) -> Self {
        Txn { projects, ..self }
    }

    /// The shard's copy of the table of projects.
    pub fn projects(&self) -> &Arc<Projects> {
        &self.projects
    }

    /// Replaces the table, and closes the accounts of the projects that have left it.
    pub fn set_projects(&mut self, projects: Projects) {
        for gone in self.projects.rows.keys().filter(|id| projects.get(**id).is_none()) {
            self.accounts.insert(*gone, Account::default());
        }
        self.staged.insert(projects::key(self.shard), Some(projects::encode(&projects)));
        self.projects = Arc::new(projects);
    }

    /// A project's account, to be read or changed.
    pub fn account(&mut self, project: ProjectId) -> Result<&mut Account, EngineError> {
        match self.accounts.entry(project) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let stored = self.view.get(&account::key(self.shard, project))?;
                Ok(entry.insert(stored.map(|value| Account::decode(&value)).transpose()?.unwrap_or_default()))
            }
        }
    }

    /// Changes the figures of a project. Does nothing for a project that is not in the table.
    pub fn tally(&mut self, project: ProjectId, change: impl FnOnce(&mut Tally)) -> Result<(), EngineError> {
        if self.projects.get(project).is_some() {
            change(&mut self.account(project)?.tally);
        }
        Ok(())
    }

    /// Adds to the usage of a project, because of an inode in its tree.
    pub fn book(&mut self, project: ProjectId, inode: InodeId, change: Balance) -> Result<(), EngineError> {
        if self.projects.get(project).is_none() {
            return Ok(());
        }
        let is_anchor = self.level >= FeatureLevel::REACH && self.owns(inode.slot());
        let account = self.account(project)?;
        account.tally.used += change;
        if is_anchor {
            account.anchor = Some(inode.slot());
        }
        Ok(())
    }

    /// A transaction over this one, whose changes are thrown away. It can try a change of files.
    pub fn trial(&self) -> Txn<'_, Self> {
        let mut trial = Txn::new(self, self.shard, Some(self.state), self.slots.clone(), self.locks.clone());
        (trial.level, trial.now, trial.usages) = (self.level, self.now, self.usages.clone());
        trial.with_snapshots(self.snapshots.clone())
    }

    pub(super) fn stage_accounts(&mut self) {
        for (project, account) in std::mem::take(&mut self.accounts) {
            let value = (account != Account::default()).then(|| account.encode());
            self.staged.insert(account::key(self.shard, project), value);
        }
    }
}
