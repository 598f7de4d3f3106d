//! Refuses databases on a second mount if their processes coordinate through a mapped file.
//!
//! Each kernel has its own copy of a mapped page, so SQLite in WAL mode and LMDB would lose
//! transactions without an error. Both hold a shared lock on one byte of that file while they use
//! it. Invariant: the first mount with that lock is not refused while it has the lock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use dashmap::DashMap;
use pando_client::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_client::{HandleId, OpenMode};
use pando_types::file_lock::{Flavour, Lock};
use pando_types::{Errno, FileName, FileRange, FsError, InodeId, SessionId};
use serde::{Deserialize, Serialize};

use super::request::KernelRequestHeader;
use super::{KernelRequest, Vfs};

/// The byte of `NAME-shm` that each connection of SQLite locks.
const SQLITE_BYTE: u64 = 128;
/// The byte of `lock.mdb` or `NAME-lock` that each process of LMDB locks.
const LMDB_BYTE: u64 = 0;
/// With that lock, a process gets one at this offset plus the version at which its mount has opened
/// the database. LMDB's other locks are at process ids, far below.
const VERSION_LOCKS_START: u64 = 1 << 62;
/// How often a second mount looks for a commit. That needs no request while a lease lasts.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The LMDB databases that programs on this mount have open, by their data files.
#[derive(Default)]
pub(super) struct OpenDatabases {
    open: DashMap<InodeId, (OpenDatabase, StateRecord)>,
    is_watched: AtomicBool,
}

#[derive(Clone, Serialize, Deserialize)]
struct OpenDatabase {
    data_file: InodeId,
    lock_file: InodeId,
    /// The version of the data file when this mount opened the database.
    version: u64,
    /// Set if another mount had it open then.
    other_host: Option<String>,
}

impl Saved for OpenDatabase {
    const KIND: StateKind = StateKind::OpenDatabase;
}

impl OpenDatabases {
    pub(super) fn inherit(&self, state: &MountState) -> Result<(), FsError> {
        for (database, record) in state.inherit::<OpenDatabase>()? {
            self.open.insert(database.data_file, (database, record));
        }
        Ok(())
    }
}

impl Vfs {
    /// Starts [`watch_databases`] once there is a database.
    pub(super) fn start_watching_databases(self: &Arc<Self>) {
        if !self.databases.open.is_empty() && !self.databases.is_watched.swap(true, Ordering::AcqRel) {
            self.client.workers().spawn("database-watch", watch_databases(Arc::downgrade(self)));
        }
    }
}

/// A reader whose pages are all cached makes no request, and would miss every commit unawares. So
/// the pages of a changed database are dropped, and its next read is refused.
async fn watch_databases(fs: Weak<Vfs>) {
    let mut handles = BTreeMap::new();
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        let Some(fs) = fs.upgrade() else { return };
        let request = fs.request(KernelRequestHeader::default());
        let mut databases = Vec::from_iter(fs.databases.open.iter().map(|entry| entry.0.clone()));
        databases.retain(|database| database.other_host.is_some() && request.is_in_use(database));
        let mut unneeded = std::mem::take(&mut handles);
        for OpenDatabase { data_file, version, .. } in databases {
            let mode = OpenMode { read: true, direct: true, ..OpenMode::default() };
            let handle = match unneeded.remove(&data_file) {
                Some(handle) => Ok(handle),
                None => fs.client.open_unnoted(data_file, mode).await.map(|opened| opened.handle),
            };
            // The next round tries again.
            let Ok(handle) = handle else { continue };
            handles.insert(data_file, handle);
            request.refresh(data_file, handle.0, FileRange::ALL).await.ok();
            if fs.client.handle_attr(handle).is_ok_and(|attr| attr.version != version) {
                fs.kernel_cache.drop_pages(data_file, 0).await;
            }
        }
        for handle in unneeded.into_values() {
            fs.client.release(handle).await;
        }
    }
}

fn is_on_byte(lock: &Lock, byte: u64) -> bool {
    lock.flavour == Flavour::Range && lock.start == byte && lock.end == byte
}

impl KernelRequest {
    /// Whether this would be the mount's first lock on the file, and is on that one byte.
    fn is_first_lock_on(&self, inode: InodeId, wanted: &Lock, byte: u64) -> bool {
        is_on_byte(wanted, byte) && !self.client.locks().has_any(inode)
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

    /// Whether this may be the lock with which the mount's first program joins an LMDB database.
    pub(super) fn may_join_lmdb(&self, inode: InodeId, wanted: &Lock) -> bool {
        !wanted.exclusive && self.is_first_lock_on(inode, wanted, LMDB_BYTE)
    }

    /// Whether this may be the lock with which the first program shares its database with others.
    pub(super) fn may_own_lmdb(&self, inode: InodeId, wanted: &Lock) -> bool {
        !wanted.exclusive && is_on_byte(wanted, LMDB_BYTE) && self.client.locks().has_exclusive_at(inode, LMDB_BYTE)
    }

    /// After either lock: records the database, and who else has it open if this mount `joins`.
    pub(super) async fn note_lmdb(&self, lock_file: InodeId, wanted: Lock, joins: bool) -> Result<(), FsError> {
        let path = self.client.last_known_path(lock_file);
        let data_name = match path.rsplit('/').next().unwrap_or_default() {
            "lock.mdb" => Some("data.mdb"),
            name => name.strip_suffix("-lock"),
        };
        let Some((name, parent)) = data_name.zip(self.fs.inodes.parent(lock_file)) else { return Ok(()) };
        let Ok(name) = FileName::new(name.as_bytes()) else { return Ok(()) };
        let data = match self.client.lookup(parent, &name).await {
            Err(error) if error.errno == Errno::ENOENT => return Ok(()),
            found => found?,
        };
        let other_host = if joins { self.other_host(lock_file, wanted).await? } else { None };
        if let Some(host) = &other_host {
            tracing::info!(
                file = path,
                host,
                "another mount has this LMDB database open; it works here only unchanged"
            );
        }
        let databases = &self.fs.databases.open;
        databases.retain(|_, (database, _)| self.is_in_use(database));
        // The programs that have lost their locks still rely on the version of their open.
        if !self.client.locks().has_lost(lock_file) || !databases.contains_key(&data.inode) {
            let database = OpenDatabase { data_file: data.inode, lock_file, version: data.version, other_host };
            let record = self.client.mount_state().add(|| database.clone());
            databases.insert(data.inode, (database, record));
        }
        self.fs.start_watching_databases();
        Ok(())
    }

    /// After a process has taken a lock: the one that goes with it, if it is opening a database.
    /// EIO if that has changed since another mount opened it. The number of the last commit is
    /// then only in the other mount's mapping of the lock file.
    pub(super) async fn version_lock(&self, lock_file: InodeId, taken: Lock) -> Result<Option<Lock>, FsError> {
        if taken.exclusive || !is_on_byte(&taken, LMDB_BYTE) {
            return Ok(None);
        }
        let found = self.fs.databases.open.iter().find(|open| open.0.lock_file == lock_file).map(|open| open.0.clone());
        let Some(database) = found else { return Ok(None) };
        let byte = VERSION_LOCKS_START + database.version;
        let earlier = Lock { start: VERSION_LOCKS_START - 1, end: byte - 1, ..taken };
        if database.other_host.is_some() && Box::pin(self.other_host(lock_file, earlier)).await?.is_some() {
            return Err(self.refuse_lmdb(database));
        }
        Ok(Some(Lock { start: byte, end: byte, ..taken }))
    }

    /// Forgets the last use of a database, once a program has the database to itself.
    pub(super) fn note_lmdb_owner(&self, lock_file: InodeId, taken: &Lock) {
        if taken.exclusive && is_on_byte(taken, LMDB_BYTE) && !self.client.locks().has_lost(lock_file) {
            self.fs.databases.open.retain(|_, (database, _)| database.lock_file != lock_file);
        }
    }

    fn is_in_use(&self, database: &OpenDatabase) -> bool {
        self.client.locks().has_any(database.lock_file) || self.client.locks().has_lost(database.lock_file)
    }

    /// The database of a data file, if another mount may write it.
    fn foreign_database(&self, data_file: InodeId) -> Option<OpenDatabase> {
        // Each read and write asks, and most mounts never have a database.
        if !self.fs.databases.is_watched.load(Ordering::Acquire) {
            return None;
        }
        let database = self.fs.databases.open.get(&data_file)?.0.clone();
        let locks = self.client.locks();
        let is_second = database.other_host.is_some() && locks.has_any(database.lock_file);
        (is_second || locks.has_lost(database.lock_file)).then_some(database)
    }

    /// After an outage, only the shard knows whether another mount has opened the database.
    async fn reclaim_database(&self, data_file: InodeId) -> Result<Option<OpenDatabase>, FsError> {
        let Some(database) = self.foreign_database(data_file) else { return Ok(None) };
        Box::pin(self.client.locks().reclaim(database.lock_file)).await?;
        Ok(self.foreign_database(data_file))
    }

    pub(super) fn is_foreign_database(&self, inode: InodeId) -> bool {
        self.foreign_database(inode).is_some()
    }

    /// EIO for a write to such a database.
    pub(super) async fn check_sole_writer(&self, inode: InodeId) -> Result<(), FsError> {
        self.reclaim_database(inode).await?.map_or(Ok(()), |database| Err(self.refuse_lmdb(database)))
    }

    /// After a read: EIO if such a database has changed. Its writer does not see this mount's
    /// readers, and reuses their pages.
    pub(super) async fn check_unchanged_database(&self, inode: InodeId, handle: HandleId) -> Result<(), FsError> {
        match self.reclaim_database(inode).await? {
            Some(database) if self.client.handle_attr(handle)?.version != database.version => {
                Err(self.refuse_lmdb(database))
            }
            _ => Ok(()),
        }
    }

    fn refuse_lmdb(&self, database: OpenDatabase) -> FsError {
        let file = self.client.last_known_path(database.data_file);
        match database.other_host {
            Some(host) => tracing::error!(file, host, "an LMDB database that is written works only on its first mount"),
            None => tracing::error!(file, "this mount has lost its lock on an LMDB database; open the database again"),
        }
        FsError::unavailable(format!("another mount may write the LMDB database {file}"))
    }
}
