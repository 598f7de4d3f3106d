//! Stage: which sessions have segments that are not in the store yet, and where.

use pando_types::limits::{LOST_SESSIONS_MAX, STAGED_PLACE_BYTES_MAX, STAGED_SESSIONS_MAX};
use pando_types::staging::{folder_id, is_lost, lost_location};
use pando_types::{Errno, FeatureLevel, Reply, SessionId, ShardId};

use super::OpError;
use crate::keys::{after, staged};
use crate::kv::View;
use crate::txn::Txn;

/// EINVAL outside shard 0, or if the folder is an empty string or too long. ENOSPC for too many
/// sessions. To make space, the oldest record of a loss is deleted.
pub(super) fn set<V: View>(txn: &mut Txn<'_, V>, session: SessionId, folder: Option<&str>) -> Result<Reply, OpError> {
    let is_valid = folder.is_none_or(|folder| (1..=STAGED_PLACE_BYTES_MAX).contains(&folder.len()));
    if txn.shard() != ShardId(0) || !is_valid {
        return Err(Errno::EINVAL.into());
    }
    let key = staged::key(session);
    let Some(folder) = folder else {
        txn.delete(key);
        return Ok(Reply::Done);
    };
    let prefix = staged::prefix();
    let parse = |found: &[u8], value: &[u8]| Ok((found.to_vec(), is_lost(&staged::decode(value)?)));
    let mut others = txn.scan(&prefix, &after(&prefix), STAGED_SESSIONS_MAX, parse)?;
    others.retain(|(found, _)| *found != key);
    let is_full = others.len() == STAGED_SESSIONS_MAX;
    others.retain(|(_, is_lost)| *is_lost && txn.level() >= FeatureLevel::LOST_SESSIONS);
    // Records that wait for their audit must not push out those of real losses.
    let has_own_limit = is_lost(folder) && txn.level() < FeatureLevel::STAGING_AUDITS;
    if is_full || (has_own_limit && others.len() >= LOST_SESSIONS_MAX) {
        let (oldest_lost, _) = others.into_iter().next().ok_or(Errno::ENOSPC)?;
        txn.delete(oldest_lost);
    }
    txn.put(key, staged::encode(folder));
    Ok(Reply::Done)
}

/// As [`set`], on behalf of one staging folder. EPERM if the record belongs to another folder.
pub(super) fn report<V: View>(
    txn: &mut Txn<'_, V>,
    session: SessionId,
    folder: &str,
    is_stored: bool,
) -> Result<Reply, OpError> {
    let recorded = txn.get(&staged::key(session))?.map(|value| staged::decode(&value)).transpose()?;
    if recorded.as_ref().is_some_and(|recorded| folder_id(recorded) != folder_id(folder)) {
        return Err(Errno::EPERM.into());
    }
    // Only a session itself knows all its segments. The word of another one leads to an audit.
    if is_stored && recorded.is_some() && session != txn.client && txn.level() >= FeatureLevel::STAGING_AUDITS {
        return set(txn, session, Some(&lost_location(folder)));
    }
    set(txn, session, (!is_stored).then_some(folder))
}
