//! Refuses databases on a second mount if their processes coordinate through a mapped file.
//!
//! Each kernel has its own copy of a mapped page, so SQLite in WAL mode and LMDB would lose
//! transactions without an error. Both hold a shared lock on one byte of that file while they use
//! it. Invariant: the first mount with that lock is never refused.

use dashmap::DashMap;
use pando_types::file_lock::{Flavour, Lock};
use pando_types::{Errno, FileName, FsError, InodeId, SessionId};

use super::KernelRequest;

/// The byte of `NAME-shm` that each connection of SQLite locks.
const SQLITE_BYTE: u64 = 128;
/// The byte of `lock.mdb` or `NAME-lock` that each process of LMDB locks.
const LMDB_BYTE: u64 = 0;

/// The data files of LMDB that this mount may only read.
#[derive(Default)]
pub(super) struct RefusedWriters(DashMap<InodeId, OtherUser>);

#[derive(Clone)]
struct OtherUser {
    lock_file: InodeId,
    host: String,
}

impl RefusedWriters {
    pub(super) fn contains(&self, data_file: InodeId) -> bool {
        self.0.contains_key(&data_file)
    }
}

impl KernelRequest {
    /// Whether this would be the mount's first lock on the file, and is on that one byte.
    fn is_first_lock_on(&self, inode: InodeId, wanted: &Lock, byte: u64) -> bool {
        wanted.flavour == Flavour::Range
            && wanted.start == byte
            && wanted.end == byte
            && !self.client.locks().has_any(inode)
    }

    /// The host of another mount that has a lock on the same byte.
    async fn other_host(&self, inode: InodeId, wanted: Lock) -> Result<Option<String>, FsError> {
        let locks = self.client.locks();
        let blocker = locks.blocker(inode, Lock { exclusive: true, ..wanted }).await?;
        let Some(held) = blocker.filter(|held| held.owner.session != SessionId::LEADER) else { return Ok(None) };
        Ok(Some(locks.host_of(inode, held).await.unwrap_or_else(|| "unknown".into())))
    }

    /// ENOLCK if SQLite asks about the index of a write-ahead log that another mount uses. Even a
    /// reader could delete that log when it closes the database.
    pub(super) async fn check_sqlite(&self, inode: InodeId, wanted: Lock) -> Result<(), FsError> {
        if !self.is_first_lock_on(inode, &wanted, SQLITE_BYTE) {
            return Ok(());
        }
        let Some(host) = Box::pin(self.other_host(inode, wanted)).await? else { return Ok(()) };
        let path = self.client.last_known_path(inode);
        let Some(file) = path.strip_suffix("-shm") else { return Ok(()) };
        tracing::error!(file, host, "SQLite in WAL mode works on one mount only; use `PRAGMA journal_mode=DELETE`");
        Err(Errno::ENOLCK.into())
    }

    /// Whether this may be LMDB's lock after it has found other users of its database.
    pub(super) fn may_join_lmdb(&self, inode: InodeId, wanted: &Lock) -> bool {
        !wanted.exclusive && self.is_first_lock_on(inode, wanted, LMDB_BYTE)
    }

    /// After such a lock: lets this mount only read the database, if another mount came first.
    pub(super) async fn note_lmdb_user(&self, lock_file: InodeId, wanted: Lock) -> Result<(), FsError> {
        let path = self.client.last_known_path(lock_file);
        let data_name = match path.rsplit('/').next().unwrap_or_default() {
            "lock.mdb" => Some("data.mdb"),
            name => name.strip_suffix("-lock"),
        };
        let Some((name, parent)) = data_name.zip(self.fs.inodes.parent(lock_file)) else { return Ok(()) };
        let Ok(name) = FileName::new(name.as_bytes()) else { return Ok(()) };
        let data_file = match self.client.lookup(parent, &name).await {
            Err(error) if error.errno == Errno::ENOENT => return Ok(()),
            found => found?.inode,
        };
        let refused = &self.fs.refused_writers.0;
        refused.retain(|_, other| other.lock_file != lock_file && self.client.locks().has_any(other.lock_file));
        if let Some(host) = self.other_host(lock_file, wanted).await? {
            refused.insert(data_file, OtherUser { lock_file, host });
        }
        Ok(())
    }

    /// Forgets another mount's use of a database, once a program has the database to itself.
    pub(super) fn note_lmdb_owner(&self, lock_file: InodeId, taken: &Lock) {
        if taken.exclusive && taken.flavour == Flavour::Range && taken.start == LMDB_BYTE && taken.end == LMDB_BYTE {
            self.fs.refused_writers.0.retain(|_, other| other.lock_file != lock_file);
        }
    }

    /// EIO for a write to an LMDB database that another mount has opened first.
    pub(super) fn check_sole_writer(&self, inode: InodeId) -> Result<(), FsError> {
        let refused = &self.fs.refused_writers.0;
        let Some(OtherUser { lock_file, host }) = refused.get(&inode).map(|other| other.clone()) else { return Ok(()) };
        if !self.client.locks().has_any(lock_file) {
            refused.remove(&inode);
            return Ok(());
        }
        let file = self.client.last_known_path(inode);
        tracing::error!(file, host, "only the first mount that opens an LMDB database can write it");
        Err(FsError::unavailable(format!("the LMDB database {file} was opened on {host} first")))
    }
}
