//! What a shard keeps for clients whose sessions have expired, and that may only be cut off.

use pando_types::kept_files::KeptFiles;
use pando_types::{InodeId, SessionId, ShardId, SlotId, Timestamp};

use super::{all_holdings, collect};
use crate::error::ReadError;
use crate::keys::ended_session::{self, EndedSession};
use crate::keys::orphan::{self, LateRemoval, Orphan};
use crate::keys::{PREFIX_BYTES, after, counter, kept_files, session};
use crate::kv::View;

/// A client whose session has expired, and that may come back with open files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SilentClient {
    pub session: SessionId,
    pub expired: Timestamp,
    pub files: KeptFiles,
}

/// The files that are kept for a session's client. `None` if it does not wait through outages.
pub fn kept_files(view: &impl View, shard: ShardId, session: SessionId) -> Result<Option<KeptFiles>, ReadError> {
    let value = view.get(&kept_files::key(shard, session))?;
    Ok(value.map(|value| kept_files::decode(&value)).transpose()?)
}

/// All silent clients of a shard. Its cost grows with the open sessions too.
pub fn silent_clients(view: &impl View, shard: ShardId, now: Timestamp) -> Result<Vec<SilentClient>, ReadError> {
    let prefix = kept_files::prefix(shard);
    let records = collect(view, &prefix, &after(&prefix), usize::MAX, |key, value| {
        Ok((session::parse(&key[PREFIX_BYTES..])?, kept_files::decode(value)?))
    })?;
    if records.is_empty() {
        return Ok(Vec::new());
    }
    let open = all_holdings(view, shard)?;
    let mut silent = Vec::new();
    for (session, files) in records {
        if open.binary_search_by_key(&session, |(id, _)| *id).is_ok() {
            continue;
        }
        let Some(value) = view.get(&ended_session::key(shard, session))? else { continue };
        let ended = EndedSession::decode(&value)?;
        if ended.keeps_replies(now) {
            silent.push(SilentClient { session, expired: ended.time, files });
        }
    }
    Ok(silent)
}

/// All inode ids that a slot has given out or reserved so far are below this one.
pub fn next_inode(view: &impl View, slot: SlotId) -> Result<InodeId, ReadError> {
    let stored = view.get(&counter::key(slot))?;
    let sequence = stored.map_or(Ok(counter::first(slot)), |value| counter::decode(&value))?;
    // The sequence of a slot that is used up does not fit into an id.
    Ok(InodeId(InodeId::new(slot, 0).0.saturating_add(sequence)))
}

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
