//! Sessions: opened and closed by the leader.

use pando_types::caller::TenantId;
use pando_types::holdings::Declaration;
use pando_types::limits::STORE_FOLDERS;
use pando_types::{Errno, FeatureLevel, Reply, SessionId};

use super::OpError;
use crate::effect::Effect;
use crate::keys::ended_session::{self, EndedSession};
use crate::kv::View;
use crate::txn::Txn;

/// Opens a session, and ends the tenant's previous one with the same mount id, unless that is 0.
/// ENOSPC when the shard has given out all session ids.
pub(super) fn open<V: View>(txn: &mut Txn<'_, V>, tenant: TenantId, mount_id: u64) -> Result<Reply, OpError> {
    if mount_id != 0
        && let Some(earlier) = txn.session_of_mount(tenant, mount_id)?
    {
        close(txn, earlier)?;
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

/// Ends a session. Its orphan records stay, and [`crate::read::free_orphans`] finds them.
pub(super) fn close<V: View>(txn: &mut Txn<'_, V>, session: SessionId) -> Result<Reply, OpError> {
    if session == SessionId::LEADER || !txn.close_session(session)? {
        return Ok(Reply::Done);
    }
    if txn.level() >= FeatureLevel::ENDED_SESSIONS {
        txn.put(ended_session::key(txn.shard(), session), EndedSession { time: txn.now(), swept_folders: 0 }.encode());
    }
    txn.effect(Effect::SessionClosed(session));
    Ok(Reply::Done)
}

/// Records the progress of the search for leaks, or forgets ended sessions.
pub(super) fn sweep<V: View>(txn: &mut Txn<'_, V>, sessions: &[SessionId], folders: u16) -> Result<Reply, OpError> {
    for session in sessions {
        let key = ended_session::key(txn.shard(), *session);
        if folders >= STORE_FOLDERS {
            txn.delete(key);
        } else if let Some(value) = txn.get(&key)? {
            txn.put(key, EndedSession { swept_folders: folders, ..EndedSession::decode(&value)? }.encode());
        }
    }
    Ok(Reply::Done)
}
