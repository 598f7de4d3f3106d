//! The store on disk: one RocksDB for all shards of a node.
//!
//! Its WAL is off: the Raft log is the WAL, and each batch carries the applied mark. Flushes are
//! atomic, so the disk always holds a prefix of the batches. After a failed write RocksDB accepts
//! no other until it is opened again.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::OnceLock;

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BottommostLevelCompaction, Cache, CompactOptions, DB, DBCompressionType,
    ErrorKind, FlushOptions, LogLevel, Options, ReadOptions, Snapshot, WriteBatch, WriteOptions,
};

use super::{Batch, BatchWrite, Kv, KvError, Record, ScanVisitor, View};

/// Bytes per data block: small, since hot reads are single records.
const BLOCK_BYTES: usize = 4 << 10;
/// The size of a memtable on a large disk. Up to three exist at a time.
pub const MEMTABLE_BYTES_MAX: usize = 64 << 20;
/// The size of a memtable's Bloom filter: about ten bits for each of the smallest records.
const MEMTABLE_FILTER_SHARE: f64 = 0.02;
/// The size of the first level, in memtables.
const LEVEL_MEMTABLES: u64 = 4;
/// Most table files open at once.
const OPEN_FILES_MAX: i32 = 4096;

/// Runs work that waits for the disk, in a way that does not hold up the caller's other work.
pub type RunBlocking = fn(&dyn Fn() -> Result<(), KvError>) -> Result<(), KvError>;

pub struct RocksKv {
    db: DB,
    without_waiting: WriteOptions,
    run_blocking: RunBlocking,
    failure: OnceLock<String>,
}

impl RocksKv {
    /// Opens or creates the store in `dir`, with a block cache of `cache_bytes`.
    pub fn open(dir: &Path, cache_bytes: usize) -> Result<RocksKv, KvError> {
        RocksKv::open_on_small_disk(dir, cache_bytes, MEMTABLE_BYTES_MAX)
    }

    /// Like `open`, with smaller memtables. The disk needs free space for a little more than ten.
    pub fn open_on_small_disk(dir: &Path, cache_bytes: usize, memtable_bytes: usize) -> Result<RocksKv, KvError> {
        let mut options = options(cache_bytes);
        options.set_write_buffer_size(memtable_bytes);
        options.set_target_file_size_base(memtable_bytes as u64);
        options.set_max_bytes_for_level_base(LEVEL_MEMTABLES * memtable_bytes as u64);
        let db = DB::open(&options, dir)?;
        let mut without_waiting = write_options();
        without_waiting.set_no_slowdown(true);
        Ok(RocksKv { db, without_waiting, run_blocking: |work| work(), failure: OnceLock::new() })
    }

    /// Runs flushes and stalled writes through `run_blocking`.
    pub fn blocking_through(self, run_blocking: RunBlocking) -> RocksKv {
        RocksKv { run_blocking, ..self }
    }

    /// The write error after which the store must be opened again, if there was one.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    fn record_failure(&self, error: rocksdb::Error) -> KvError {
        self.failure.get_or_init(|| error.to_string());
        error.into()
    }

    /// Compacts everything, bottom level included; for benches and after mass deletions.
    pub fn compact(&self) {
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &options);
    }
}

fn options(cache_bytes: usize) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(cache_bytes));
    table.set_block_size(BLOCK_BYTES);
    table.set_format_version(6);
    table.set_bloom_filter(10.0, false);
    table.set_whole_key_filtering(true);
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_metadata_block_size(BLOCK_BYTES);
    table.set_cache_index_and_filter_blocks(true);
    table.set_cache_index_and_filter_blocks_with_high_priority(true);
    table.set_pin_top_level_index_and_filter(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);

    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_block_based_table_factory(&table);
    options.set_atomic_flush(true);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_bottommost_compression_type(DBCompressionType::Zstd);
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_max_write_buffer_number(3);
    // Each create looks for a name that is absent, and most reads of a large state miss here.
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_SHARE);
    options.set_max_background_jobs(2);
    options.set_bytes_per_sync(1 << 20);
    options.set_max_open_files(OPEN_FILES_MAX);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(8 << 20);
    options.set_log_level(LogLevel::Warn);
    options
}

fn write_options() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    options
}

fn changes(batch: &Batch) -> WriteBatch {
    let mut changes = WriteBatch::default();
    for change in &batch.0 {
        match change {
            BatchWrite::Put(key, value) => changes.put(key, value),
            BatchWrite::Delete(key) => changes.delete(key),
            BatchWrite::DeleteRange(from, to) if from < to => changes.delete_range(from, to),
            BatchWrite::DeleteRange(..) => {}
        }
    }
    changes
}

impl Kv for RocksKv {
    type View<'a> = RocksView<'a>;

    fn view(&self) -> RocksView<'_> {
        RocksView { db: &self.db, snapshot: self.db.snapshot() }
    }

    fn write(&self, batch: Batch) -> Result<(), KvError> {
        match self.db.write_opt(changes(&batch), &self.without_waiting) {
            Err(error) if error.kind() == ErrorKind::Incomplete => (self.run_blocking)(&|| {
                self.db.write_opt(changes(&batch), &write_options()).map_err(|e| self.record_failure(e))
            }),
            written => written.map_err(|error| self.record_failure(error)),
        }
    }

    fn flush(&self) -> Result<(), KvError> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        (self.run_blocking)(&|| self.db.flush_opt(&options).map_err(|error| self.record_failure(error)))
    }
}

/// A view of a [`RocksKv`].
pub struct RocksView<'a> {
    db: &'a DB,
    snapshot: Snapshot<'a>,
}

impl RocksView<'_> {
    fn visit_range(
        &self,
        from: &[u8],
        to: &[u8],
        fill_cache: bool,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), KvError> {
        if from >= to {
            return Ok(());
        }
        let mut options = self.range(from, to);
        options.fill_cache(fill_cache);
        let mut cursor = self.db.raw_iterator_opt(options);
        cursor.seek(from);
        while let Some((key, value)) = cursor.item() {
            if let ControlFlow::Break(()) = visit(key, value) {
                return Ok(());
            }
            cursor.next();
        }
        Ok(cursor.status()?)
    }

    fn range(&self, from: &[u8], to: &[u8]) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options.set_iterate_lower_bound(from);
        options.set_iterate_upper_bound(to);
        options
    }
}

impl View for RocksView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        Ok(self.snapshot.get_pinned(key)?.map(|value| value.to_vec()))
    }

    fn multi_get(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>, KvError> {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        self.db.multi_get_opt(keys, &options).into_iter().map(|value| value.map_err(KvError::from)).collect()
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), KvError> {
        self.visit_range(from, to, true, visit)
    }

    fn scan_uncached(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), KvError> {
        self.visit_range(from, to, false, visit)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Record>, KvError> {
        if from >= to {
            return Ok(None);
        }
        let mut cursor = self.db.raw_iterator_opt(self.range(from, to));
        cursor.seek_to_last();
        match cursor.item() {
            Some((key, value)) => Ok(Some((key.to_vec(), value.to_vec()))),
            None => Ok(cursor.status().map(|()| None)?),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn a_stalled_write_runs_as_blocking_work_and_is_not_lost() {
        static STALLED: AtomicBool = AtomicBool::new(false);
        let dir = tempfile::tempdir().unwrap();
        let kv = RocksKv::open_on_small_disk(dir.path(), 4 << 20, 64 << 10).unwrap().blocking_through(|work| {
            STALLED.store(true, Ordering::Relaxed);
            work()
        });
        let mut written = 0u32;
        while !STALLED.load(Ordering::Relaxed) {
            assert!(written < 20_000, "no write has stalled");
            let mut batch = Batch::default();
            batch.put(written.to_be_bytes().to_vec(), vec![1; 64 << 10]);
            kv.write(batch).unwrap();
            written += 1;
        }
        assert_eq!(kv.failure(), None);
        assert!((0..written).all(|key| kv.view().get(&key.to_be_bytes()).unwrap().is_some()));
    }
}
