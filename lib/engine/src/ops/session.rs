//! Sessions: opened and closed by the leader.
//!
//! Invariant: an ended session never returns, so its kept replies say for good what it has applied.

use pando_types::caller::TenantId;
use pando_types::holdings::{Declaration, Holdings};
use pando_types::kept_files::KeptFiles;
use pando_types::limits::STORE_FOLDERS;
use pando_types::{Errno, FeatureLevel, InodeId, OpId, Reply, SessionId};

use super::OpError;
use crate::effect::Effect;
use crate::error::EngineError;
use crate::keys::ended_session::{self, EndedSession};
use crate::keys::kept_files;
use crate::kv::View;
use crate::txn::Txn;

/// Opens a session, and ends the tenant's previous one with the same mount id, unless that is 0.
/// ENOSPC when the shard has given out all session ids.
pub(super) fn open<V: View>(txn: &mut Txn<'_, V>, tenant: TenantId, mount_id: u64) -> Result<Reply, OpError> {
    if mount_id != 0
        && let Some(earlier) = txn.session_of_mount(tenant, mount_id)?
    {
        expire(txn, earlier)?;
    }
    let id = txn.open_session(tenant, mount_id).ok_or(Errno::ENOSPC)?;
    txn.effect(Effect::SessionOpened(id));
    Ok(Reply::Session(id))
}

/// Opens a session, and ends the previous session of the same mount. EINVAL for the mount id 0.
pub(super) fn reopen<V: View>(txn: &mut Txn<'_, V>, mount_id: u64) -> Result<Reply, OpError> {
    if mount_id == 0 {
        return Err(Errno::EINVAL.into());
    }
    open(txn, TenantId::DEFAULT, mount_id)
}

/// Leaves session ids unused.
pub(super) fn skip<V: View>(txn: &mut Txn<'_, V>, count: u32) -> Reply {
    txn.skip_sessions(count.into());
    Reply::Done
}

/// Registers a session that another shard has opened. The reply is ESTALE if it has ended here.
pub(super) fn join<V: View>(txn: &mut Txn<'_, V>, session: SessionId) -> Result<Reply, OpError> {
    if session == SessionId::LEADER {
        return Err(Errno::EINVAL.into());
    }
    if !txn.session_alive(session)? {
        if txn.level() >= FeatureLevel::ENDED_SESSIONS && txn.get(&ended_session::key(txn.shard(), session))?.is_some()
        {
            return Ok(Reply::Refused(Errno::ESTALE));
        }
        txn.join_session(session);
        txn.effect(Effect::SessionOpened(session));
    }
    Ok(Reply::Done)
}

/// Records what a session may hold. ESTALE if it has ended.
pub(super) fn declare<V: View>(
    txn: &mut Txn<'_, V>,
    session: SessionId,
    declaration: Declaration,
) -> Result<Reply, OpError> {
    if txn.declare(session, declaration)? { Ok(Reply::Done) } else { Err(Errno::ESTALE.into()) }
}

/// Records the files that are kept for a session's client, or deletes that record.
pub(super) fn keep_files<V: View>(
    txn: &mut Txn<'_, V>,
    session: SessionId,
    files: Option<&KeptFiles>,
) -> Result<Reply, OpError> {
    let Some(files) = files else {
        forget_files(txn, session)?;
        return Ok(Reply::Done);
    };
    let key = kept_files::key(txn.shard(), session);
    // A late command must not undo the release of an ended session's files.
    if txn.session_alive(session)? || txn.get(&key)?.is_some() {
        txn.put(key, kept_files::encode(files));
    }
    Ok(Reply::Done)
}

fn forget_files<V: View>(txn: &mut Txn<'_, V>, session: SessionId) -> Result<(), EngineError> {
    let key = kept_files::key(txn.shard(), session);
    if txn.level() >= FeatureLevel::KEPT_FILES && txn.get(&key)?.is_some() {
        txn.delete(key);
    }
    Ok(())
}

/// Ends a session whose client waits for no reply. If it has expired, nothing is kept for it now.
pub(super) fn close<V: View>(txn: &mut Txn<'_, V>, session: SessionId) -> Result<Reply, OpError> {
    forget_files(txn, session)?;
    if let Some(expired) = find_ended(txn, session)?.filter(|ended| ended.replies_from.is_some()) {
        txn.delete_replies(session)?;
        txn.put(ended_session::key(txn.shard(), session), EndedSession { replies_from: None, ..expired }.encode());
    }
    end(txn, session, false)
}

/// Ends a session whose client may come back, and ask what has become of its last changes.
pub(super) fn expire<V: View>(txn: &mut Txn<'_, V>, session: SessionId) -> Result<Reply, OpError> {
    let keeps_replies = txn.level() >= FeatureLevel::KEPT_REPLIES;
    end(txn, session, keeps_replies)
}

/// The session's orphan records stay, and [`crate::read::free_orphans`] finds them.
fn end<V: View>(txn: &mut Txn<'_, V>, session: SessionId, keeps_replies: bool) -> Result<Reply, OpError> {
    let Some(removed) = txn.remove_session(session)? else { return Ok(Reply::Done) };
    let mut ended = EndedSession { time: txn.now(), swept_folders: 0, replies_from: None };
    if keeps_replies {
        ended.replies_from = Some(removed.acked);
    } else {
        txn.delete_replies(session)?;
    }
    if removed.holdings() == Holdings::Away {
        forget_files(txn, session)?;
    }
    if txn.level() >= FeatureLevel::ENDED_SESSIONS {
        txn.put(ended_session::key(txn.shard(), session), ended.encode());
    }
    txn.effect(Effect::SessionClosed(session));
    Ok(Reply::Done)
}

/// Answers a cancellation that is in the window of no open session.
pub(super) fn kept_reply<V: View>(txn: &mut Txn<'_, V>, op: OpId, home: InodeId) -> Result<Reply, EngineError> {
    // After a split, the other shard may have applied the change.
    if !txn.owns(home.slot()) {
        return Ok(Reply::Elsewhere);
    }
    let replies_from = find_ended(txn, op.session)?.and_then(|ended| ended.replies_from);
    if replies_from.is_none_or(|first| op.sequence < first) {
        return Ok(Reply::Stale);
    }
    Ok(txn.stored_reply(op)?.unwrap_or(Reply::Refused(Errno::ECANCELED)))
}

/// Whether a session is open, or has expired so recently that its client may come back.
pub(super) fn may_return<V: View>(txn: &mut Txn<'_, V>, session: SessionId) -> Result<bool, EngineError> {
    Ok(txn.session_alive(session)? || find_ended(txn, session)?.is_some_and(|ended| ended.keeps_replies(txn.now())))
}

fn find_ended<V: View>(txn: &Txn<'_, V>, session: SessionId) -> Result<Option<EndedSession>, EngineError> {
    let value = txn.get(&ended_session::key(txn.shard(), session))?;
    Ok(value.map(|value| EndedSession::decode(&value)).transpose()?)
}

/// Records the progress of the search for leaks, or forgets ended sessions whose replies are due.
pub(super) fn sweep<V: View>(txn: &mut Txn<'_, V>, sessions: &[SessionId], folders: u16) -> Result<Reply, OpError> {
    for session in sessions {
        let Some(ended) = find_ended(txn, *session)? else { continue };
        let key = ended_session::key(txn.shard(), *session);
        if folders < STORE_FOLDERS || ended.keeps_replies(txn.now()) {
            txn.put(key, EndedSession { swept_folders: folders, ..ended }.encode());
            continue;
        }
        txn.delete(key);
        forget_files(txn, *session)?;
        if ended.replies_from.is_some() {
            txn.delete_replies(*session)?;
        }
    }
    Ok(Reply::Done)
}
