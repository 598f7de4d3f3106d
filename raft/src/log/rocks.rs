//! The log's disk on a server: one RocksDB, whose WAL is the log.
//!
//! Not here: what is written (`log.rs`), the threads that sync (`log/sync.rs`).

use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use rocksdb::{
    DB, DBCompressionType, Direction, ErrorKind, IteratorMode, Options, ReadOptions, WriteBatch, WriteOptions,
};

use super::disk::{DiskBatch, DiskChange, DiskRecord, LogDisk, Synced, VisitRecord};
use super::padding::Padding;
use super::sync::{LogFiles, Syncer};
use super::synced_mark::SyncedMark;
use crate::options::RaftOptions;

/// The number of WAL files that are kept for reuse.
const RECYCLED_FILES: usize = 2;
/// With smaller buffers, two WAL files could fill during the fsync of an older file. RocksDB then
/// closes the older file and truncates it to its former length, although it may be in use again.
const RECYCLING_BUFFER_BYTES_MIN: usize = 16 << 20;

pub(super) struct RocksDisk {
    db: Arc<DB>,
    padding: Arc<Padding>,
    syncer: Syncer,
    without_waiting: WriteOptions,
}

impl RocksDisk {
    /// Opens or creates the database in `dir`. Damage is an error of kind `InvalidData`.
    pub fn open(dir: &Path, settings: &RaftOptions) -> io::Result<RocksDisk> {
        let mut options = options();
        options.set_write_buffer_size(settings.write_buffer_bytes);
        let recycles = settings.write_buffer_bytes >= RECYCLING_BUFFER_BYTES_MIN;
        if recycles {
            // An fsync of a file that is overwritten costs half of one that grows. Recovery of
            // recycled files stops at a gap in the sequence numbers. There is none: every write
            // goes through the WAL, and no file is ingested.
            options.set_recycle_log_file_num(RECYCLED_FILES);
        }
        if !settings.accept_loss {
            check_whole(dir, options.clone())?;
        }
        let db = Arc::new(DB::open(&options, dir).map_err(open_error)?);
        let mark = SyncedMark::open(dir, db.latest_sequence_number())?;
        let padding = Arc::new(Padding::new(dir, if recycles { RECYCLED_FILES } else { 0 }));
        let fault = settings.sync_fault.clone();
        let syncer = Syncer::start(LogFiles { db: db.clone(), mark, padding: padding.clone(), fault, failure: None })?;
        let mut without_waiting = WriteOptions::default();
        without_waiting.set_no_slowdown(true);
        Ok(RocksDisk { db, padding, syncer, without_waiting })
    }
}

/// Fails if recovery would drop a synced record. Read-only: real recovery deletes the WAL.
fn check_whole(dir: &Path, mut options: Options) -> io::Result<()> {
    let Some(synced) = SyncedMark::read(dir)? else { return Ok(()) };
    options.create_if_missing(false);
    let recovered = DB::open_for_read_only(&options, dir, false).map_err(open_error)?.latest_sequence_number();
    if recovered >= synced {
        return Ok(());
    }
    let detail = format!("its last {} synced records cannot be read", synced - recovered);
    Err(io::Error::new(io::ErrorKind::InvalidData, detail))
}

fn open_error(error: rocksdb::Error) -> io::Error {
    match error.kind() {
        ErrorKind::Corruption => io::Error::new(io::ErrorKind::InvalidData, error),
        _ => io::Error::other(error),
    }
}

fn changes(batch: &DiskBatch) -> WriteBatch {
    let mut changes = WriteBatch::default();
    for change in &batch.0 {
        match change {
            DiskChange::Put(key, value) => changes.put(key, value),
            DiskChange::DeleteRange(from, to) => changes.delete_range(from, to),
        }
    }
    changes
}

fn options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    // Only `flush_wal` writes and syncs the WAL. So a write is only a copy in memory, and one fsync
    // serves all groups.
    options.set_manual_wal_flush(true);
    options.set_max_write_buffer_number(4);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(8 << 20);
    options.set_max_background_jobs(2);
    options
}

fn range(from: &[u8], to: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(from);
    options.set_iterate_upper_bound(to);
    options
}

impl LogDisk for RocksDisk {
    fn write(&self, batch: DiskBatch) -> io::Result<()> {
        let changes = changes(&batch);
        let _writing = self.padding.before_write(changes.size_in_bytes());
        self.db.write(changes).map_err(io::Error::other)
    }

    fn try_write(&self, batch: &DiskBatch) -> io::Result<bool> {
        let changes = changes(batch);
        let _writing = self.padding.before_write(changes.size_in_bytes());
        match self.db.write_opt(changes, &self.without_waiting) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(false),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.db.get(key).map_err(io::Error::other)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut VisitRecord<'_>) -> io::Result<()> {
        for record in self.db.iterator_opt(IteratorMode::From(from, Direction::Forward), range(from, to)) {
            let (key, value) = record.map_err(io::Error::other)?;
            if let ControlFlow::Break(()) = visit(&key, &value) {
                break;
            }
        }
        Ok(())
    }

    fn last(&self, from: &[u8], to: &[u8]) -> io::Result<Option<DiskRecord>> {
        let record = self.db.iterator_opt(IteratorMode::End, range(from, to)).next().transpose();
        Ok(record.map_err(io::Error::other)?.map(|(key, value)| (key.into(), value.into())))
    }

    fn sync_then(&self, done: Synced) {
        self.syncer.submit(done);
    }
}
