//! Grants and releases file locks (flock and fcntl) in a shard.
//!
//! Most files are locked by one client only. That client becomes the file's home and manages its
//! locks until another client asks for one.
//! Not here: recalls and waiting (metaserver), and conflict rules (`pando_types::file_lock`).
//! Invariant: an ended session holds no locks.

use pando_types::caller::TenantId;
use pando_types::file_lock::{Lock, LockChange, LockReply, LockTable};
use pando_types::limits::LOCKS_PER_FILE_MAX;
use pando_types::{Errno, FeatureLevel, FileKind, InodeId, Reply, SessionId};

use super::OpError;
use crate::error::EngineError;
use crate::keys::file_lock::{self, FileLocks, ReclaimedLocks};
use crate::kv::View;
use crate::txn::Txn;

/// EPERM for the leader's session; ENOENT; EINVAL for a non-regular file or an invalid lock; ENOLCK
/// for too many locks; ESTALE.
pub(super) fn change<V: View>(
    txn: &mut Txn<'_, V>,
    session: SessionId,
    id: InodeId,
    change: &LockChange,
) -> Result<Reply, OpError> {
    if session == SessionId::LEADER {
        return Err(Errno::EPERM.into());
    }
    if txn.head(id)?.ok_or(Errno::ENOENT)?.kind != FileKind::File {
        return Err(Errno::EINVAL.into());
    }
    let known = load(txn, id)?;
    match change {
        LockChange::Take(lock)
        | LockChange::TakeAtShard(lock)
        | LockChange::Share(lock)
        | LockChange::Release(lock)
            if !lock.is_valid() =>
        {
            Err(Errno::EINVAL.into())
        }
        LockChange::Take(lock) | LockChange::TakeAtShard(lock) | LockChange::Share(lock) => {
            take(txn, id, known, lock.of(session), change)
        }
        LockChange::Release(lock) => {
            if let Some(FileLocks::Shared(mut table)) = known
                && table.release(&lock.of(session))
            {
                put(txn, id, table)?;
            }
            Ok(Reply::Done)
        }
        LockChange::Reclaim(earlier) => reclaim(txn, id, *earlier, session),
        LockChange::HandBack(locks) => {
            let table = LockTable::of(locks.iter().map(|lock| lock.of(session)).collect()).ok_or(Errno::EINVAL)?;
            match known {
                Some(FileLocks::Home(home)) if home == session => put(txn, id, table),
                Some(FileLocks::Shared(shared)) if blanket_of(txn, &shared, session).is_some() => {
                    let others = shared.locks().iter().filter(|held| held.owner.session != session);
                    let all = others.chain(table.locks()).copied().collect();
                    put(txn, id, LockTable::of(all).ok_or(Errno::EINVAL)?)
                }
                _ => Err(Errno::ESTALE.into()),
            }
        }
    }
}

/// Every change of a record drops the ended sessions from it. So one that still names `earlier`
/// proves that no other client has had a lock since.
///
/// A client repeats a reclaim whose answer it has lost, perhaps in a still newer session.
fn reclaim<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    earlier: SessionId,
    session: SessionId,
) -> Result<Reply, OpError> {
    let value = txn.get(&file_lock::key(id))?.ok_or(Errno::ESTALE)?;
    let is_untouched = match FileLocks::decode(&value)? {
        FileLocks::Home(home) => home == earlier,
        FileLocks::Shared(table) => table.belongs_to(earlier),
    };
    let is_repeated =
        ReclaimedLocks::decode(&value)?.is_some_and(|last| last.earlier == earlier && last.home <= session);
    let is_own = (is_untouched || is_repeated) && TenantId::of(earlier) == TenantId::of(session);
    if !is_own || !super::session::may_return(txn, earlier)? {
        return Err(Errno::ESTALE.into());
    }
    txn.put(file_lock::key(id), ReclaimedLocks { home: session, earlier }.encode());
    Ok(Reply::Lock(LockReply::Home { session, locks: None }))
}

fn blanket_of<V: View>(txn: &Txn<'_, V>, table: &LockTable, session: SessionId) -> Option<Lock> {
    table.blanket_of(session).copied().filter(|_| txn.level() >= FeatureLevel::LOCK_QUEUES)
}

fn take<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    known: Option<FileLocks>,
    lock: Lock,
    change: &LockChange,
) -> Result<Reply, OpError> {
    let session = lock.owner.session;
    let mut table = match known {
        Some(FileLocks::Home(holder)) if holder != session => return Ok(Reply::Lock(LockReply::Held(holder))),
        Some(FileLocks::Home(_)) => return Ok(Reply::Lock(LockReply::Home { session, locks: None })),
        Some(FileLocks::Shared(table)) => table,
        None => LockTable::default(),
    };
    // The blanket lock is the only record of the client's locks, until it hands them back.
    if let Some(blanket) = blanket_of(txn, &table, session) {
        return Ok(Reply::Lock(LockReply::Sharing(session, blanket.flavour)));
    }
    let is_shared_by_others = |held: &Lock| !held.exclusive && held.owner.session != session;
    if matches!(change, LockChange::Share(_)) && !lock.exclusive && table.locks().iter().all(is_shared_by_others) {
        table.take(lock.blanket());
        put(txn, id, table)?;
        return Ok(Reply::Lock(LockReply::Sharing(session, lock.flavour)));
    }
    if matches!(change, LockChange::Take(_)) && table.belongs_to(session) {
        txn.put(file_lock::key(id), FileLocks::Home(session).encode());
        return Ok(Reply::Lock(LockReply::Home { session, locks: Some(table.locks().to_vec()) }));
    }
    if let Some(blocker) = table.blocker(&lock) {
        return Ok(Reply::Lock(LockReply::Blocked(blocker)));
    }
    table.take(lock);
    put(txn, id, table)?;
    Ok(Reply::Lock(LockReply::Taken(session)))
}

fn put<V: View>(txn: &mut Txn<'_, V>, id: InodeId, table: LockTable) -> Result<Reply, OpError> {
    if table.locks().len() > LOCKS_PER_FILE_MAX {
        return Err(Errno::ENOLCK.into());
    }
    match table.is_empty() {
        true => txn.delete(file_lock::key(id)),
        false => txn.put(file_lock::key(id), FileLocks::Shared(table).encode()),
    }
    Ok(Reply::Done)
}

fn load<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Option<FileLocks>, EngineError> {
    let Some(value) = txn.get(&file_lock::key(id))? else { return Ok(None) };
    FileLocks::decode(&value)?.without_ended_sessions(|session| txn.session_alive(session))
}

/// Deletes the locks of an inode that is being removed.
pub(super) fn forget<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<(), EngineError> {
    if txn.get(&file_lock::key(id))?.is_some() {
        txn.delete(file_lock::key(id));
    }
    Ok(())
}
