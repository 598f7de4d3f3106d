//! Charges a delegation's inode ids when they are reserved, so that its creates cannot be refused.
//!
//! Invariant: the charge ends with the delegation.

use pando_types::project::Amount;
use pando_types::{Errno, InodeId, ProjectId};

use super::OpError;
use super::quota::Growth;
use crate::error::EngineError;
use crate::keys::reservation::{self, Reservation};
use crate::kv::View;
use crate::txn::Txn;

/// A reservation takes at most the allowance divided by this, so that other directories get some.
const ALLOWANCE_SHARE: u64 = 8;
/// Fewer ids are not worth the recall that they may cause.
const COUNT_MIN: u64 = 16;

/// How many of `count` ids a directory of `project` may reserve. EDQUOT if the allowance is low:
/// the client then sends its creates one by one, and those ask for more.
pub(super) fn affordable<V: View>(txn: &mut Txn<'_, V>, project: ProjectId, count: u32) -> Result<u32, OpError> {
    let share = Growth::new(project, Amount::inodes(1)).allowance(txn)?.inodes / ALLOWANCE_SHARE;
    if share < COUNT_MIN.min(count.into()) { Err(Errno::EDQUOT.into()) } else { Ok(share.min(count.into()) as u32) }
}

pub(super) fn load<V: View>(txn: &Txn<'_, V>, directory: InodeId) -> Result<Reservation, EngineError> {
    if txn.projects().is_empty() {
        return Ok(Reservation::default());
    }
    let stored = txn.get(&reservation::key(directory))?;
    Ok(stored.map(|value| Reservation::decode(&value)).transpose()?.unwrap_or_default())
}

/// Charges newly reserved ids. Ids that another project has paid for are no longer covered.
pub(super) fn add<V: View>(
    txn: &mut Txn<'_, V>,
    directory: InodeId,
    project: ProjectId,
    count: u32,
) -> Result<(), EngineError> {
    Growth::new(project, Amount::inodes(count.into())).spend(txn)?;
    let old = load(txn, directory)?;
    let kept = if old.project == project { old.count } else { 0 };
    let count = if project == ProjectId::NONE { 0 } else { kept + u64::from(count) };
    store(txn, directory, Reservation { project, count })
}

pub(super) fn end<V: View>(txn: &mut Txn<'_, V>, directory: InodeId) -> Result<(), EngineError> {
    store(txn, directory, Reservation::default())
}

/// Replaces a directory's reservation, in its record and in the accounts.
pub(super) fn store<V: View>(txn: &mut Txn<'_, V>, directory: InodeId, new: Reservation) -> Result<(), EngineError> {
    let old = load(txn, directory)?;
    // Both accounts get their anchor.
    txn.book(old.project, directory, Default::default())?;
    txn.book(new.project, directory, Default::default())?;
    txn.tally(old.project, |tally| tally.reserved = tally.reserved.saturating_sub_unsigned(old.count))?;
    txn.tally(new.project, |tally| tally.reserved = tally.reserved.saturating_add_unsigned(new.count))?;
    if new.count > 0 {
        txn.put(reservation::key(directory), new.encode());
    } else if old.count > 0 {
        txn.delete(reservation::key(directory));
    }
    Ok(())
}

impl Reservation {
    /// Uses one id. Returns the project that has paid for it, if any.
    pub(super) fn take(&mut self) -> ProjectId {
        let payer = if self.count > 0 { self.project } else { ProjectId::NONE };
        self.count = self.count.saturating_sub(1);
        payer
    }
}
