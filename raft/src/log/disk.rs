//! Where the log's records lie: ordered keys, batches, and a sync beside which other work goes on.
//!
//! On a server this is RocksDB (`log/rocks.rs`), in a simulation a disk that forgets and fails. Not here: what the records
//! mean (`log/records.rs`). Invariants kept by implementors: batches reach the disk in the order of their writes, each whole
//! or not at all; whoever is told that a sync has succeeded finds everything written before he asked after any crash.

use std::io;
use std::ops::ControlFlow;

/// Called once with what came of a sync.
pub type Synced = Box<dyn FnOnce(io::Result<()>) + Send>;

/// What [`Disk::scan`] calls for each key and value; `Break` ends the scan.
pub type VisitRecord<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A key with its value.
pub type DiskRecord = (Vec<u8>, Vec<u8>);

/// Holds the log of a node.
pub trait Disk: Send + Sync + 'static {
    /// Makes the changes of a batch in order, atomically. Readable when this returns, durable after a later sync.
    fn write(&self, batch: DiskBatch) -> io::Result<()>;

    /// The same if it needs no waiting. False: nothing is written, and [`Disk::write`] may block.
    fn try_write(&self, _batch: &DiskBatch) -> io::Result<bool> {
        Ok(false)
    }

    /// The value of a key.
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Visits the keys of `[from, to)` in ascending order.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut VisitRecord<'_>) -> io::Result<()>;

    /// The greatest key of `[from, to)` with its value.
    fn last(&self, from: &[u8], to: &[u8]) -> io::Result<Option<DiskRecord>>;

    /// Makes everything written so far durable and then tells. After a failure nothing more is written or synced.
    fn sync_then(&self, done: Synced);
}

/// One change of a [`DiskBatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskChange {
    /// The key gets this value.
    Put(Vec<u8>, Vec<u8>),
    /// All keys of `[from, to)` go.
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
