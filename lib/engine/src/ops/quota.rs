//! Checks growth against the shard's allowances, and spends them.
//!
//! A command that needs more than the allowance is not refused: it gets `Short`, and its leader
//! asks for more. It is refused once it comes back with proof that the whole quota is too small.
//! Not here: counting usage (`txn.rs`), handing out allowances (`projects.rs`).
//! Invariant: all checked growth is taken from the allowance of every quota that pays for it.

use std::collections::BTreeMap;

use pando_types::command::NearQuota;
use pando_types::project::{Amount, Shortage};
use pando_types::{Errno, OpId, ProjectId, Reply};

use super::OpError;
use crate::error::EngineError;
use crate::kv::View;
use crate::txn::Txn;

/// Inodes or bytes that a project gains.
#[derive(Clone, Copy)]
pub(super) struct Growth {
    /// The project that has paid for them so far, if any.
    pub from: ProjectId,
    pub to: ProjectId,
    pub amount: Amount,
}

impl Growth {
    /// New inodes or bytes.
    pub fn new(to: ProjectId, amount: Amount) -> Growth {
        Growth { from: ProjectId::NONE, to, amount }
    }

    /// The projects whose quotas must allow it.
    fn quotas<V: View>(self, txn: &Txn<'_, V>) -> Vec<ProjectId> {
        if self.to == ProjectId::NONE || self.from == self.to || self.amount == Amount::ZERO {
            return Vec::new();
        }
        let projects = txn.projects();
        let (mut payers, paid) = (projects.payers(self.to), projects.payers(self.from));
        payers.retain(|id| !paid.contains(id) && projects.get(*id).is_some_and(|row| row.quota.in_force().is_some()));
        payers
    }

    /// The smallest allowance among its quotas.
    pub fn allowance<V: View>(self, txn: &mut Txn<'_, V>) -> Result<Amount, EngineError> {
        let mut least = Amount::MAX;
        for project in self.quotas(txn) {
            least = least.zip(allowance(txn, project)?, u64::min);
        }
        Ok(least)
    }

    /// EDQUOT or `Short` unless it fits. Changes nothing.
    pub fn require<V: View>(self, txn: &mut Txn<'_, V>) -> Result<AllowedGrowth, OpError> {
        let mut shortage = None;
        let quotas = self.quotas(txn);
        for &project in &quotas {
            if self.amount.fits_in(allowance(txn, project)?) {
                continue;
            }
            if known_free(txn, project).is_some_and(|free| !self.amount.fits_in(free)) {
                return Err(Errno::EDQUOT.into());
            }
            shortage.get_or_insert(Shortage { project, most: self.amount, least: self.amount });
        }
        shortage.map_or(Ok(AllowedGrowth { quotas, amount: self.amount }), |shortage| Err(OpError::Short(shortage)))
    }

    /// Takes it from the allowances. The caller has checked that it fits.
    pub fn spend<V: View>(self, txn: &mut Txn<'_, V>) -> Result<(), EngineError> {
        AllowedGrowth { quotas: self.quotas(txn), amount: self.amount }.spend(txn)
    }
}

/// Growth that fits into the allowances of its quotas.
pub(super) struct AllowedGrowth {
    quotas: Vec<ProjectId>,
    amount: Amount,
}

impl AllowedGrowth {
    pub fn spend<V: View>(self, txn: &mut Txn<'_, V>) -> Result<(), EngineError> {
        for project in self.quotas {
            debug_assert!(
                self.amount.fits_in(allowance(txn, project)?),
                "project {project} grows beyond its allowance"
            );
            let account = txn.account(project)?;
            account.allowance = account.allowance - self.amount;
        }
        Ok(())
    }
}

/// The growth of a command whose parts succeed or fail one by one. Such a command cannot stop
/// halfway, so it begins only if the shard can tell for every part whether it fits.
#[derive(Default)]
pub(super) struct Needs(BTreeMap<ProjectId, Shortage>);

impl Needs {
    pub fn add<V: View>(&mut self, txn: &Txn<'_, V>, growth: Growth) {
        for project in growth.quotas(txn) {
            let need = self.0.entry(project).or_insert(Shortage { project, most: Amount::ZERO, least: Amount::ZERO });
            need.most += growth.amount;
            need.least = need.least.zip(growth.amount, |a, b| if a == 0 || b == 0 { a.max(b) } else { a.min(b) });
        }
    }

    /// `Short` unless each allowance covers the whole command, or all that its quota has left.
    pub fn require<V: View>(&self, txn: &mut Txn<'_, V>) -> Result<(), OpError> {
        for need in self.0.values() {
            let usable = |free: Amount| free.zip(need.least, |free, least| if free < least { 0 } else { free });
            let required =
                known_free(txn, need.project).map_or(need.most, |free| usable(free).zip(need.most, u64::min));
            if !required.fits_in(allowance(txn, need.project)?) {
                return Err(OpError::Short(*need));
            }
        }
        Ok(())
    }
}

/// Executes a command again, with what its leader has learned about quotas and moves.
pub(super) fn execute_near<V: View>(txn: &mut Txn<'_, V>, op: OpId, near: &NearQuota) -> Result<Reply, EngineError> {
    txn.quotas_left.clone_from(&near.left);
    let reply = super::execute(txn, op, &near.command);
    txn.quotas_left.clear();
    Ok(match (reply?, near.move_refusal) {
        (Reply::NeedsMove { .. }, Some(errno)) => Reply::Refused(errno),
        (reply, _) => reply,
    })
}

/// The shard's allowance of a quota. It is unlimited where the quota has no limit.
fn allowance<V: View>(txn: &mut Txn<'_, V>, project: ProjectId) -> Result<Amount, EngineError> {
    let row = txn.projects().get(project);
    let Some((epoch, limit)) = row.and_then(|row| Some((row.epoch, row.quota.in_force()?))) else {
        return Ok(Amount::MAX);
    };
    let account = txn.account(project)?;
    let granted = if account.round.epoch == epoch { account.allowance } else { Amount::ZERO };
    Ok(granted.zip(limit, |granted, limit| if limit == u64::MAX { limit } else { granted }))
}

fn known_free<V: View>(txn: &Txn<'_, V>, project: ProjectId) -> Option<Amount> {
    txn.quotas_left.iter().find(|left| left.project == project).map(|left| left.free)
}
