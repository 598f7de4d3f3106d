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
/// Most table files open at once.
const OPEN_FILES_MAX: i32 = 4096;
/// Stepping over this many records costs about as much as one point read.
const STEPS_MAX: u64 = 8;
/// Opening a cursor costs about as much as this many point reads.
const CURSOR_KEYS_MIN: usize = 8;

/// Runs work that waits for the disk, in a way that does not hold up the caller's other work.
pub type RunBlocking = fn(&dyn Fn() -> Result<(), KvError>) -> Result<(), KvError>;

#[derive(Debug, Clone, Copy)]
pub struct RocksSizes {
    pub cache_bytes: usize,
    /// The disk needs free space for a little more than ten memtables.
    pub memtable_bytes: usize,
    pub background_jobs: usize,
}

pub struct RocksKv {
    db: DB,
    without_waiting: WriteOptions,
    run_blocking: RunBlocking,
    failure: OnceLock<String>,
}

impl RocksKv {
    /// Opens or creates the store in `dir`, with a block cache of `cache_bytes`.
    pub fn open(dir: &Path, cache_bytes: usize) -> Result<RocksKv, KvError> {
        RocksKv::open_with(dir, RocksSizes { cache_bytes, memtable_bytes: MEMTABLE_BYTES_MAX, background_jobs: 2 })
    }

    pub fn open_with(dir: &Path, sizes: RocksSizes) -> Result<RocksKv, KvError> {
        let RocksSizes { cache_bytes, memtable_bytes, background_jobs } = sizes;
        let mut options = options(cache_bytes);
        options.set_max_background_jobs(background_jobs as i32);
        options.set_write_buffer_size(memtable_bytes);
        options.set_target_file_size_base(memtable_bytes as u64);
        // Every fourth flush rewrites the whole first level, however little was flushed. Records
        // compress so well that one memtable's size is more than four full flushes.
        options.set_max_bytes_for_level_base(memtable_bytes as u64);
        let db = DB::open(&options, dir)?;
        let mut without_waiting = write_options();
        without_waiting.set_no_slowdown(true);
        Ok(RocksKv { db, without_waiting, run_blocking: |work| work(), failure: OnceLock::new() })
    }

    /// Runs flushes and stalled writes through `run_blocking`.
    pub fn blocking_through(self, run_blocking: RunBlocking) -> RocksKv {
        RocksKv { run_blocking, ..self }
    }

    /// About how many bytes of table files the keys of `[from, to)` take.
    pub fn approximate_bytes(&self, from: &[u8], to: &[u8]) -> u64 {
        self.db.get_approximate_sizes(&[rocksdb::Range::new(from, to)]).into_iter().sum()
    }

    /// The write error after which the store must be opened again, if there was one.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    fn record_failure(&self, error: rocksdb::Error) -> KvError {
        self.failure.get_or_init(|| error.to_string());
        error.into()
    }

    /// Whether a flush or a compaction runs or is due.
    pub fn is_compacting(&self) -> bool {
        ["num-running-flushes", "mem-table-flush-pending", "num-running-compactions", "compaction-pending"]
            .iter()
            .any(|name| self.db.property_int_value(format!("rocksdb.{name}").as_str()).ok().flatten() > Some(0))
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
        RocksView { db: &self.db, point_reads: OnceLock::new(), snapshot: self.db.snapshot() }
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
    /// Shared by all its reads, because building the options takes an allocation.
    point_reads: OnceLock<ReadOptions>,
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

    /// Reads keys that are in ascending order with one cursor. Each has the place of its value.
    fn read_run(&self, run: &[(&[u8], usize)], values: &mut [Option<Vec<u8>>]) -> Result<(), KvError> {
        let [(first, _), .., (last, _)] = *run else { unreachable!("a run has several keys") };
        let mut cursor = self.db.raw_iterator_opt(self.range(first, &[last, &[0]].concat()));
        cursor.seek(first);
        for &(key, place) in run {
            let mut steps = 0;
            while cursor.key().is_some_and(|found| found < key) {
                if steps < STEPS_MAX {
                    cursor.next();
                } else {
                    cursor.seek(key);
                }
                steps += 1;
            }
            if cursor.key() == Some(key) {
                values[place] = cursor.value().map(<[u8]>::to_vec);
            }
        }
        Ok(cursor.status()?)
    }

    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options
    }

    fn range(&self, from: &[u8], to: &[u8]) -> ReadOptions {
        let mut options = self.options();
        options.set_iterate_lower_bound(from);
        options.set_iterate_upper_bound(to);
        options
    }
}

/// Whether two keys differ only in the number that they end with, and by little.
fn are_near(key: &[u8], other: &[u8]) -> bool {
    let Some((prefix, number)) = key.split_last_chunk() else { return false };
    let Some((other_prefix, other_number)) = other.split_last_chunk() else { return false };
    prefix == other_prefix && u64::from_be_bytes(*number).abs_diff(u64::from_be_bytes(*other_number)) <= STEPS_MAX
}

impl View for RocksView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        let options = self.point_reads.get_or_init(|| self.options());
        Ok(self.db.get_pinned_opt(key, options)?.map(|value| value.to_vec()))
    }

    /// The files of a directory mostly have ids near each other. A cursor reads them without a
    /// search in each level for each key.
    fn multi_get(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>, KvError> {
        let mut sorted: Vec<(&[u8], usize)> = keys.iter().map(Vec::as_slice).zip(0..).collect();
        sorted.sort_unstable();
        let mut values = vec![None; keys.len()];
        let mut apart = Vec::new();
        for run in sorted.chunk_by(|(key, _), (next, _)| are_near(key, next)) {
            if run.len() < CURSOR_KEYS_MIN {
                apart.extend_from_slice(run);
            } else {
                self.read_run(run, &mut values)?;
            }
        }
        let found = self.snapshot.multi_get(apart.iter().map(|(key, _)| key));
        for ((_, place), value) in apart.into_iter().zip(found) {
            values[place] = value?;
        }
        Ok(values)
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
        let sizes = RocksSizes { cache_bytes: 4 << 20, memtable_bytes: 64 << 10, background_jobs: 2 };
        let kv = RocksKv::open_with(dir.path(), sizes).unwrap().blocking_through(|work| {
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

    #[test]
    fn many_keys_at_once_have_the_values_of_single_reads() {
        let dir = tempfile::tempdir().unwrap();
        let kv = RocksKv::open(dir.path(), 4 << 20).unwrap();
        let key = |number: u64| number.to_be_bytes().to_vec();
        let put = |number: u64, round: u8| BatchWrite::Put(key(number), vec![number as u8, round]);
        kv.write(Batch((0..900).map(|number| put(number, 1)).collect())).unwrap();
        // More records between two neighbours than a cursor steps over.
        let between = (0..30).map(|suffix| BatchWrite::Put([key(50), vec![suffix]].concat(), vec![]));
        kv.write(Batch(between.collect())).unwrap();
        kv.flush().unwrap();
        kv.write(Batch((0..900).step_by(5).map(|number| put(number, 2)).collect())).unwrap();
        kv.write(Batch((0..900).step_by(7).map(|number| BatchWrite::Delete(key(number))).collect())).unwrap();
        let view = kv.view();
        kv.write(Batch((0..1000).map(|number| put(number, 3)).collect())).unwrap();

        let numbers = (0..300).rev().chain([51, 51, 400, 450]).chain((600..1000).step_by(3));
        let keys: Vec<_> = numbers.map(key).chain([vec![1]]).collect();
        let expected: Vec<_> = keys.iter().map(|key| view.get(key).unwrap()).collect();
        assert_eq!(view.multi_get(&keys).unwrap(), expected);
    }
}
