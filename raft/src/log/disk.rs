//! The storage below the log: ordered keys, atomic batches, and an asynchronous sync.
//!
//! A server uses RocksDB (`log/rocks.rs`), and the simulation a disk with faults. Not here: the
//! meaning of records (`log/records.rs`).
//! Implementations guarantee: batches reach the disk in order, each whole or not at all. After a
//! successful sync, all writes from before the sync survive a crash.

use std::io;
use std::ops::ControlFlow;

/// The callback that receives the result of a sync.
pub type Synced = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The callback of [`LogDisk::scan`] for each key and value. `Break` ends the scan.
pub type VisitRecord<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A key with its value.
pub type DiskRecord = (Vec<u8>, Vec<u8>);

/// Holds the log of a node.
pub trait LogDisk: Send + Sync + 'static {
    /// Makes the changes of a batch in order, atomically. Readable when this returns, durable after
    /// a later sync.
    fn write(&self, batch: DiskBatch) -> io::Result<()>;

    /// Like [`LogDisk::write`], but writes nothing and returns false if the write would block.
    fn try_write(&self, _batch: &DiskBatch) -> io::Result<bool> {
        Ok(false)
    }

    /// The value of a key.
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Visits the keys of `[from, to)` in ascending order.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut VisitRecord<'_>) -> io::Result<()>;

    /// The greatest key of `[from, to)` with its value.
    fn last(&self, from: &[u8], to: &[u8]) -> io::Result<Option<DiskRecord>>;

    /// Makes all earlier writes durable, then calls `done`. After a failure nothing more is written
    /// or synced.
    fn sync_then(&self, done: Synced);
}

/// One change of a [`DiskBatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskChange {
    /// The key gets this value.
    Put(Vec<u8>, Vec<u8>),
    /// Deletes all keys of `[from, to)`.
    DeleteRange(Vec<u8>, Vec<u8>),
}

/// Changes that happen together.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DiskBatch(pub Vec<DiskChange>);

impl DiskBatch {
    /// Sets a value.
    pub(crate) fn put(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.0.push(DiskChange::Put(key.into(), value.into()));
    }

    /// Removes every key of `[from, to)`.
    pub(crate) fn delete_range(&mut self, from: impl Into<Vec<u8>>, to: impl Into<Vec<u8>>) {
        self.0.push(DiskChange::DeleteRange(from.into(), to.into()));
    }
}
