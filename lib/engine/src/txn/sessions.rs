//! The sessions and stored replies in a transaction, for deduplication.
//!
//! Invariant: a session's final replies in `[acked, acked + SESSION_WINDOW_OPS)` are stored. No
//! others are needed. They outlast a session that expires (`ops/session.rs`).

use std::collections::BTreeMap;

use pando_types::caller::TenantId;
use pando_types::holdings::Declaration;
use pando_types::limits::SESSION_WINDOW_OPS;
use pando_types::{Format, OpId, Reply, SessionId, codec};

use super::Txn;
use crate::error::{Corrupt, EngineError};
use crate::keys::op_result::{self, OpResults};
use crate::keys::session::{self, Session};
use crate::keys::{PREFIX_BYTES, after};
use crate::kv::View;

/// A session id has 32 bits for its number, below the shard or the tenant.
const SESSIONS_MAX: u64 = 1 << 32;

#[derive(Default)]
pub(super) struct Cache {
    sessions: BTreeMap<SessionId, Dirty<Option<Session>>>,
    results: BTreeMap<(SessionId, u64), Dirty<OpResults>>,
}

struct Dirty<T> {
    value: T,
    dirty: bool,
}

/// The result of looking up an op id.
pub(crate) enum Dedup {
    /// The operation has not been applied.
    New,
    /// The operation was applied with this reply.
    Applied(Reply),
    /// The session has ended, or the sequence is outside its window.
    Stale,
}

impl<V: View> Txn<'_, V> {
    /// Opens a session; `None` when the shard has given out all ids.
    pub fn open_session(&mut self, tenant: TenantId, mount_id: u64) -> Option<SessionId> {
        if self.state.sessions + 1 >= SESSIONS_MAX {
            return None;
        }
        self.state.sessions += 1;
        let upper = if tenant >= TenantId::FIRST { tenant.0 } else { self.shard.0 };
        let id = SessionId((u64::from(upper) << 32) | self.state.sessions);
        let value = Some(Session { acked: 0, opened: self.now, mount_id, declaration: None });
        self.sessions.sessions.insert(id, Dirty { value, dirty: true });
        Some(id)
    }

    /// Leaves the next `count` session ids unused, but at most a 64th of those that are left.
    pub fn skip_sessions(&mut self, count: u64) {
        self.state.sessions += count.min(SESSIONS_MAX.saturating_sub(self.state.sessions) / 64);
    }

    /// Registers a session that another shard has opened.
    pub fn join_session(&mut self, id: SessionId) {
        let value = Some(Session { acked: 0, opened: self.now, mount_id: 0, declaration: None });
        self.sessions.sessions.insert(id, Dirty { value, dirty: true });
    }

    /// Records a declaration, unless a later one is recorded. Returns whether the session is open.
    pub fn declare(&mut self, id: SessionId, declaration: Declaration) -> Result<bool, EngineError> {
        let cached = self.session(id)?;
        let Some(session) = &mut cached.value else { return Ok(false) };
        if session.declaration.is_none_or(|recorded| recorded.number < declaration.number) {
            session.declaration = Some(declaration);
            cached.dirty = true;
        }
        Ok(true)
    }

    /// Whether a session is open.
    pub fn session_alive(&mut self, id: SessionId) -> Result<bool, EngineError> {
        Ok(self.session(id)?.value.is_some())
    }

    /// The tenant's open session with this mount id.
    pub fn session_of_mount(&self, tenant: TenantId, mount_id: u64) -> Result<Option<SessionId>, EngineError> {
        let (cached, prefix) = (&self.sessions.sessions, session::prefix(self.shard));
        let is_wanted = |id: SessionId, mount: u64| mount == mount_id && TenantId::of(id) == tenant;
        let found = cached.iter().find(|(id, known)| known.value.is_some_and(|open| is_wanted(**id, open.mount_id)));
        if let Some((id, _)) = found {
            return Ok(Some(*id));
        }
        let parse =
            |key: &[u8], value: &[u8]| Ok((session::parse(&key[PREFIX_BYTES..])?, Session::decode(value)?.mount_id));
        let stored = self.scan(&prefix, &after(&prefix), usize::MAX, parse)?;
        Ok(stored.into_iter().find(|(id, mount)| is_wanted(*id, *mount) && !cached.contains_key(id)).map(|(id, _)| id))
    }

    /// Whether more than one session is open.
    pub fn has_several_sessions(&self) -> Result<bool, EngineError> {
        let (cached, prefix) = (&self.sessions.sessions, session::prefix(self.shard));
        if cached.values().filter(|session| session.value.is_some()).nth(1).is_some() {
            return Ok(true);
        }
        // The cache may override up to `cached.len()` of the stored sessions.
        let limit = cached.len() + 2;
        let stored = self.scan(&prefix, &after(&prefix), limit, |key, _| session::parse(&key[PREFIX_BYTES..]))?;
        let open = cached.values().filter(|session| session.value.is_some()).count();
        Ok(open + stored.iter().filter(|id| !cached.contains_key(id)).count() > 1)
    }

    /// Deletes a session, but not its replies. `None` if it was not open.
    pub fn remove_session(&mut self, id: SessionId) -> Result<Option<Session>, EngineError> {
        let cached = self.session(id)?;
        let removed = cached.value.take();
        cached.dirty |= removed.is_some();
        Ok(removed)
    }

    /// Deletes the replies of a session that has ended.
    pub fn delete_replies(&mut self, id: SessionId) -> Result<(), EngineError> {
        self.sessions.results.retain(|(session, _), _| *session != id);
        let prefix = op_result::prefix(self.shard, id);
        let staged =
            self.scan(&prefix, &after(&prefix), usize::MAX, |key, _| op_result::parse(&key[PREFIX_BYTES..]))?;
        for (_, record) in staged {
            self.delete(op_result::key(self.shard, id, record));
        }
        Ok(())
    }

    /// Whether this shard knows that the client no longer waits for an operation, of any shard.
    pub fn is_acknowledged(&mut self, op: OpId) -> Result<bool, EngineError> {
        Ok(self.session(op.session)?.value.is_some_and(|session| op.sequence < session.acked))
    }

    /// Drops the replies that the client has acknowledged, and looks up the operation.
    pub fn deduplicate(&mut self, op: OpId, acked: u64) -> Result<Dedup, EngineError> {
        let Some(session) = self.session(op.session)?.value else { return Ok(Dedup::Stale) };
        let acked = acked.max(session.acked);
        if op.sequence < acked || op.sequence - acked >= SESSION_WINDOW_OPS {
            return Ok(Dedup::Stale);
        }
        if acked > session.acked {
            self.forget_results(op.session, session.acked, acked);
            let value = Some(Session { acked, ..session });
            self.sessions.sessions.insert(op.session, Dirty { value, dirty: true });
        }
        Ok(self.stored_reply(op)?.map_or(Dedup::New, Dedup::Applied))
    }

    pub fn stored_reply(&mut self, op: OpId) -> Result<Option<Reply>, EngineError> {
        let results = self.results(op.session, op_result::record_of(op.sequence))?;
        let Some(reply) = results.value.0.get(&op_result::index_of(op.sequence)) else { return Ok(None) };
        let damaged = |error| Corrupt(format!("reply of session {} operation {}: {error}", op.session, op.sequence));
        Ok(Some(codec::decode(Format::StoredReply, reply).map_err(damaged)?))
    }

    /// Stores the reply of a new operation.
    pub fn record(&mut self, op: OpId, reply: &Reply) -> Result<(), EngineError> {
        let Some(session) = self.session(op.session)?.value else { return Ok(()) };
        let record = op_result::record_of(op.sequence);
        let first = record * op_result::OPS_PER_RECORD;
        let stored = codec::encode(Format::StoredReply.at(self.level), reply);
        let results = self.results(op.session, record)?;
        results.value.0.retain(|index, _| first + u64::from(*index) >= session.acked);
        results.value.0.insert(op_result::index_of(op.sequence), stored);
        results.dirty = true;
        Ok(())
    }

    fn forget_results(&mut self, id: SessionId, from: u64, to: u64) {
        // No reply is stored beyond the old window, however large `to` is.
        let last = op_result::record_of(from.saturating_add(SESSION_WINDOW_OPS)) + 1;
        for record in op_result::record_of(from)..op_result::record_of(to).min(last) {
            self.sessions.results.remove(&(id, record));
            self.delete(op_result::key(self.shard, id, record));
        }
    }

    fn session(&mut self, id: SessionId) -> Result<&mut Dirty<Option<Session>>, EngineError> {
        if !self.sessions.sessions.contains_key(&id) {
            let stored = self.get(&session::key(self.shard, id))?;
            let value = stored.map(|value| Session::decode(&value)).transpose()?;
            self.sessions.sessions.insert(id, Dirty { value, dirty: false });
        }
        Ok(self.sessions.sessions.get_mut(&id).expect("it was just inserted"))
    }

    fn results(&mut self, id: SessionId, record: u64) -> Result<&mut Dirty<OpResults>, EngineError> {
        if !self.sessions.results.contains_key(&(id, record)) {
            let stored = self.get(&op_result::key(self.shard, id, record))?;
            let value = stored.map_or(Ok(OpResults::default()), |value| OpResults::decode(&value))?;
            self.sessions.results.insert((id, record), Dirty { value, dirty: false });
        }
        Ok(self.sessions.results.get_mut(&(id, record)).expect("it was just inserted"))
    }

    /// Stages the changed sessions and replies, and empties their cache.
    pub fn stage_sessions(&mut self) {
        let cache = std::mem::take(&mut self.sessions);
        for (id, session) in cache.sessions.into_iter().filter(|(_, session)| session.dirty) {
            self.staged.insert(session::key(self.shard, id), session.value.map(|session| session.encode()));
        }
        for ((id, record), results) in cache.results.into_iter().filter(|(_, results)| results.dirty) {
            self.staged.insert(op_result::key(self.shard, id, record), Some(results.value.encode()));
        }
    }
}
