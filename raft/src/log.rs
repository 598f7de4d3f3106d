//! The log store of a node. All groups share one database and its fsyncs.
//!
//! [`LogDb`] is the database, and [`GroupLog`] is one group's view of it for openraft. [`Reader`]
//! reads entries. [`LogDisk`] is the storage below: RocksDB on a server. `log/records.rs` has the
//! formats. Not here: when to purge.
//!
//! Invariants:
//! - a group's entries are consecutive, and records reach the disk in the order of their writes;
//! - an append is reported durable only after an fsync that began after its write;
//! - after a failed write or fsync, every call fails until the directory is opened again.

mod disk;
mod failure;
mod group_log;
mod identity;
mod padding;
mod reader;
mod recent;
pub(crate) mod records;
mod rocks;
mod stall;
mod sync;
mod synced_mark;

use std::io;
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub use disk::{DiskBatch, DiskChange, DiskRecord, LogDisk, Synced, VisitRecord};
pub(crate) use failure::LogFailure;
pub(crate) use group_log::{Durable, GroupLog};
use openraft::type_config::TypeConfigExt as _;
use pando_tasks::run_blocking;
use pando_types::ShardId;
pub(crate) use reader::Reader;
use records::{Kind, decode_entry, decode_log_id, group_of, index_of, key};
use rocks::RocksDisk;
use stall::SyncStall;

use crate::error::RaftError;
use crate::options::RaftOptions;
use crate::raft_types::{Flushed, LogId, RaftEntry, Types};

/// Above every key.
const KEYS_END: [u8; 5] = [u8::MAX; 5];

/// The log database of a node.
pub(crate) struct LogDb {
    disk: Arc<dyn LogDisk>,
    failure: Arc<LogFailure>,
    stall: Arc<SyncStall>,
}

impl LogDb {
    /// Opens or creates the database in `dir`. A torn tail, which no fsync has confirmed, is
    /// dropped. If more is missing, the error is [`RaftError::Damaged`] and nothing is changed.
    pub fn open(dir: &Path, options: &RaftOptions) -> Result<LogDb, RaftError> {
        let error = |e: io::Error| match e.kind() {
            io::ErrorKind::InvalidData => {
                RaftError::Damaged(format!("the raft log in {} is damaged ({e})", dir.display()))
            }
            _ => RaftError::Log { dir: dir.display().to_string(), detail: e.to_string() },
        };
        Ok(LogDb::on(dir, Arc::new(RocksDisk::open(dir, options).map_err(error)?)))
    }

    /// The log on this disk. `name` identifies it in error messages.
    pub fn on(name: &Path, disk: Arc<dyn LogDisk>) -> LogDb {
        LogDb { disk, failure: Arc::new(LogFailure::new(name)), stall: Arc::default() }
    }

    pub fn sync_stall(&self) -> Duration {
        self.stall.time()
    }

    /// The record of the log's first failure.
    pub fn failure(&self) -> &LogFailure {
        &self.failure
    }

    /// Writes without waiting for the disk; readable when this returns.
    fn write(&self, batch: DiskBatch) -> io::Result<()> {
        self.failure.check()?;
        if self.disk.try_write(&batch).map_err(|e| self.failure.record(&e))? {
            return Ok(());
        }
        run_blocking(|| self.disk.write(batch)).map_err(|e| self.failure.record(&e))
    }

    /// Reports to `waiter` once everything written before is on disk.
    fn sync_then(&self, waiter: Flushed) {
        let failure = self.failure.clone();
        let stall = self.stall.clone();
        stall.begin();
        self.disk.sync_then(Box::new(move |synced| {
            stall.end();
            // After a failure every waiter gets the error, even if its own sync succeeds.
            let result = failure.check().and_then(|()| synced.map_err(|e| failure.record(&e)));
            waiter.io_completed(result);
        }));
    }

    /// Waits until everything written before is on disk.
    pub async fn sync(&self) -> io::Result<()> {
        let (tx, rx) = Types::oneshot();
        self.sync_then(Flushed::signal(tx));
        rx.await.unwrap_or_else(|_| Err(self.failure.stopped()))
    }

    fn get<T>(&self, key: &[u8], decode: impl Fn(&[u8]) -> Result<T, String>) -> io::Result<Option<T>> {
        self.failure.check()?;
        let value = self.disk.get(key).map_err(|e| self.failure.record(&e))?;
        value.map(|value| decode(&value).map_err(|e| self.failure.corrupt(&e))).transpose()
    }

    /// The existing entries of `range`, in order, up to `bytes_max` in total. The first entry is
    /// returned even if it is larger.
    pub fn entries(&self, group: ShardId, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<RaftEntry>> {
        self.failure.check()?;
        let (from, to) = (key(group, Kind::Entry, range.start), key(group, Kind::Entry, range.end));
        let mut entries: Vec<RaftEntry> = Vec::new();
        let (mut bytes, mut damage) = (0, None);
        let scanned = self.disk.scan(&from, &to, &mut |key, value| {
            bytes += value.len();
            if bytes > bytes_max && !entries.is_empty() {
                return ControlFlow::Break(());
            }
            match next_entry(group, entries.last(), key, value) {
                Ok(entry) => entries.push(entry),
                Err(what) => damage = Some(what),
            }
            if damage.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        scanned.map_err(|e| self.failure.record(&e))?;
        damage.map_or(Ok(entries), |what| Err(self.failure.corrupt(&what)))
    }

    /// The group's last entry, if it has any.
    pub fn last_entry(&self, group: ShardId) -> io::Result<Option<LogId>> {
        self.failure.check()?;
        let (from, to) = (key(group, Kind::Entry, 0), key(group, Kind::End, 0));
        let Some((key, value)) = self.disk.last(&from, &to).map_err(|e| self.failure.record(&e))? else {
            return Ok(None);
        };
        let entry = index_of(&key).and_then(|index| decode_entry(index, &value));
        entry.map(|entry| Some(entry.log_id)).map_err(|e| self.failure.corrupt(&e))
    }

    /// The groups that have any record, including the identity of an erased log.
    fn known_groups(&self) -> io::Result<Vec<ShardId>> {
        self.failure.check()?;
        let mut groups = Vec::new();
        let mut from = Vec::new();
        loop {
            let mut found = None;
            let scanned = self.disk.scan(&from, &KEYS_END, &mut |key, _| {
                found = Some(group_of(key));
                ControlFlow::Break(())
            });
            scanned.map_err(|e| self.failure.record(&e))?;
            let Some(group) = found.transpose().map_err(|e| self.failure.corrupt(&e))? else { return Ok(groups) };
            groups.push(group);
            let Some(next) = group.0.checked_add(1) else { return Ok(groups) };
            from = next.to_be_bytes().to_vec();
        }
    }

    pub fn purged(&self, group: ShardId) -> io::Result<Option<LogId>> {
        self.get(&key(group, Kind::Purged, 0), decode_log_id)
    }
}

/// Decodes an entry, and checks that it follows `before`.
fn next_entry(group: ShardId, before: Option<&RaftEntry>, key: &[u8], value: &[u8]) -> Result<RaftEntry, String> {
    let entry = decode_entry(index_of(key)?, value)?;
    match before {
        Some(last) if last.log_id.index + 1 != entry.log_id.index => {
            Err(format!("entry {} of shard {group} is missing", last.log_id.index + 1))
        }
        _ => Ok(entry),
    }
}

#[cfg(test)]
#[path = "log/log_test.rs"]
mod tests;
