//! What a shard keeps for clients whose sessions have expired, and that may only be cut off.

use pando_types::{InodeId, SessionId, ShardId, Timestamp};

use crate::error::ReadError;
use crate::keys::ended_session::{self, EndedSession};
use crate::keys::orphan::{self, LateRemoval, Orphan};
use crate::keys::session;
use crate::kv::View;

/// Whether a session is open, or has expired so recently that its client may come back.
pub fn may_return(view: &impl View, shard: ShardId, session: SessionId, now: Timestamp) -> Result<bool, ReadError> {
    if view.get(&session::key(shard, session))?.is_some() {
        return Ok(true);
    }
    let Some(value) = view.get(&ended_session::key(shard, session))? else { return Ok(false) };
    Ok(EndedSession::decode(&value)?.keeps_replies(now))
}

/// The session that has unlinked an orphan, and has not released it.
pub fn orphan_holder(view: &impl View, inode: InodeId) -> Result<Option<SessionId>, ReadError> {
    let Some(value) = view.get(&orphan::key(inode))? else { return Ok(None) };
    Ok(Some(Orphan::decode(&value)?.holder).filter(|holder| *holder != SessionId::LEADER))
}

/// The late removal of an orphan, if it can still be undone.
pub fn late_removal(view: &impl View, inode: InodeId) -> Result<Option<LateRemoval>, ReadError> {
    let Some(value) = view.get(&orphan::key(inode))? else { return Ok(None) };
    Ok(Orphan::decode(&value)?.late_removal.filter(|removal| removal.is_intact))
}
