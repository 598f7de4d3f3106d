//! Split: gives slots to a new shard without rewriting their records.
//!
//! The new shard gets a state, its slots, the feature level, the list of snapshots, and a copy of
//! all sessions and replies, because retries will go to it.
//! It gets the table of projects, and the accounts that are anchored in its slots.
//! Invariant: a slot has one owner.

use crate::keys::{
    account, after, detached, ended_session, interim_snapshots, kept_files, level, op_result, projects, session,
    snapshots,
};
use pando_types::{Errno, FeatureLevel, Reply, ShardId, SlotId};

use super::OpError;
use crate::effect::Effect;
use crate::error::EngineError;
use crate::keys::account::Account;
use crate::keys::shard::{self, ShardState};
use crate::keys::slots::{self, Slots};
use crate::keys::usage::SlotUsage;
use crate::kv::View;
use crate::txn::Txn;

/// EAGAIN while cross-shard changes are prepared here or names move to fragments. EINVAL if `new`
/// is this shard.
pub(super) fn split<V: View>(
    txn: &mut Txn<'_, V>,
    new: ShardId,
    runs: &[(SlotId, SlotId)],
    mark: &[u8],
) -> Result<Reply, OpError> {
    if new == txn.shard() {
        return Err(Errno::EINVAL.into());
    }
    let moved = txn.slots().intersection(&Slots::of(runs.iter().copied()));
    if moved.is_empty() || txn.get(&shard::state_key(new))?.is_some() {
        return Ok(Reply::Done);
    }
    if txn.locks().intents().next().is_some() || txn.locks().moving().next().is_some() {
        return Err(Errno::EAGAIN.into());
    }
    txn.stage_sessions();
    copy_sessions(txn, new)?;
    if txn.level() >= FeatureLevel::REACH {
        move_accounts(txn, new, &moved)?;
    }
    let SlotUsage { inodes, bytes } = subtract_usage(txn, &moved)?;
    txn.put(shard::state_key(new), ShardState { sessions: 0, inodes, bytes, ..txn.state() }.encode());
    if txn.level() > FeatureLevel::FIRST {
        txn.put(level::key(new), level::encode(txn.level()));
    }
    txn.put(slots::key(new), moved.encode());
    txn.put(snapshots::key(new), snapshots::encode(txn.snapshots()));
    if let Some(interim) = txn.get(&interim_snapshots::key(txn.shard()))? {
        txn.put(interim_snapshots::key(new), interim);
    }
    if txn.projects().version > 0 {
        txn.put(projects::key(new), projects::encode(txn.projects()));
    }
    txn.put(shard::applied_key(new), shard::encode_applied(mark));
    let left = txn.slots().without(&moved);
    txn.set_slots(left);
    if txn.detached_count > 0 {
        txn.detached_count = detached::count(txn, txn.slots()).map_err(EngineError::from)?;
    }
    txn.effect(Effect::Split(new));
    Ok(Reply::Done)
}

/// Also ends all allowances, because the project may need neither of the two shards.
fn move_accounts<V: View>(txn: &mut Txn<'_, V>, new: ShardId, moved: &Slots) -> Result<(), EngineError> {
    let first_slot = txn.slots().nth(0);
    for project in txn.projects().clone().rows.keys() {
        let own = txn.account(*project)?;
        if *own == Account::default() {
            continue;
        }
        *own = own.without_allowance();
        if own.anchor.or(first_slot).is_some_and(|anchor| moved.has(anchor)) {
            let value = own.encode();
            *own = Account { tally: Default::default(), anchor: None, ..*own };
            txn.put(account::key(new, *project), value);
        }
    }
    Ok(())
}

/// Copies all sessions and stored replies to the new shard.
fn copy_sessions<V: View>(txn: &mut Txn<'_, V>, new: ShardId) -> Result<(), EngineError> {
    let own = txn.shard();
    for (from, to) in [
        (session::prefix(own), session::prefix(new)),
        (op_result::shard_prefix(own), op_result::shard_prefix(new)),
        (ended_session::prefix(own), ended_session::prefix(new)),
        (kept_files::prefix(own), kept_files::prefix(new)),
    ] {
        let records = txn.scan(&from, &after(&from), usize::MAX, |key, value| Ok((key.to_vec(), value.to_vec())))?;
        for (key, value) in records {
            txn.put([&to, &key[from.len()..]].concat(), value);
        }
    }
    Ok(())
}

/// Subtracts the usage of these slots from the shard's totals, and returns its sum.
fn subtract_usage<V: View>(txn: &mut Txn<'_, V>, slots: &Slots) -> Result<SlotUsage, EngineError> {
    let mut sum = SlotUsage::default();
    for &(first, last) in slots.runs() {
        let mut next = first;
        while let Some(slot) = txn.next_slot(next, last)? {
            let SlotUsage { inodes, bytes } = txn.subtract_usage(slot)?;
            (sum.inodes, sum.bytes) = (sum.inodes + inodes, sum.bytes + bytes);
            if slot == last {
                break;
            }
            next = SlotId(slot.0 + 1);
        }
    }
    Ok(sum)
}
