//! The commands with which shard 0's leader spreads the table of projects and shares out quotas.
//!
//! Invariant: a late or repeated command never adds to an allowance.

use pando_types::project::{Amount, Round, Tally};
use pando_types::{Errno, ProjectId, Projects, Reply, ShardId};

use super::OpError;
use crate::kv::View;
use crate::txn::Txn;

/// Stores a newer table. In shard 0, which is its source, EAGAIN unless it has the next version.
pub(super) fn set<V: View>(txn: &mut Txn<'_, V>, projects: &Projects) -> Result<Reply, OpError> {
    let present = txn.projects().version;
    if txn.shard() == ShardId(0) && Some(projects.version) != present.checked_add(1) {
        return Err(Errno::EAGAIN.into());
    }
    if projects.version > present {
        txn.set_projects(projects.clone());
    }
    Ok(Reply::Done)
}

/// Ends the shard's allowance and reports its usage. EAGAIN for an outdated round.
pub(super) fn recall<V: View>(txn: &mut Txn<'_, V>, project: ProjectId, round: Round) -> Result<Reply, OpError> {
    let projects = txn.projects().clone();
    if projects.get(project).is_none_or(|row| row.epoch != round.epoch) || round < txn.account(project)?.round {
        return Err(Errno::EAGAIN.into());
    }
    let account = txn.account(project)?;
    if round > account.round {
        (account.round, account.is_granted, account.allowance) = (round, false, Amount::ZERO);
    }
    let mut sum = Tally::default();
    for inner in projects.rows.keys().filter(|inner| projects.payers(**inner).contains(&project)) {
        sum.add_usage(&txn.account(*inner)?.tally);
    }
    Ok(Reply::Tally(sum))
}

/// Sets the allowance, if this round has recalled it last and has not granted it yet.
pub(super) fn grant<V: View>(
    txn: &mut Txn<'_, V>,
    project: ProjectId,
    round: Round,
    allowance: Amount,
) -> Result<Reply, OpError> {
    if txn.projects().get(project).is_some() {
        let account = txn.account(project)?;
        if account.round == round && !account.is_granted {
            (account.is_granted, account.allowance) = (true, allowance);
        }
    }
    Ok(Reply::Done)
}
