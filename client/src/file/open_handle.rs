//! One handle of an open file, and the failures that it has reported.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use pando_types::{FileRange, FsError};

use crate::file::handle::{HandleId, OpenMode, ReadCaches};
use crate::file::open_file::OpenFile;
use crate::file::state::FileState;
use crate::use_counters::UseCounter;

pub(crate) struct FileHandle {
    pub(crate) id: HandleId,
    pub(crate) file: Arc<OpenFile>,
    pub(crate) mode: OpenMode,
    opened: Instant,
    /// See [`crate::Client::allow_cached_reads`].
    allows_cached_reads: AtomicBool,
    /// See [`crate::Client::note_direct_writer`].
    pub(crate) is_direct_writer: AtomicBool,
    /// The number of the last failure that was reported through this handle.
    reported: AtomicU64,
    /// Where its reads and writes are counted for Data Insight.
    pub(crate) uses: OnceLock<Arc<UseCounter>>,
    has_written: AtomicBool,
    /// See [`crate::Client::begin_append`]. It is 0 without a kernel.
    pub(crate) append_request: AtomicU64,
}

impl FileHandle {
    /// Failures from before the open are not reported through the new handle.
    pub(crate) fn new(id: HandleId, file: Arc<OpenFile>, mode: OpenMode) -> FileHandle {
        let reported = AtomicU64::new(file.query(FileState::failure_count));
        FileHandle {
            id,
            file,
            mode,
            opened: Instant::now(),
            allows_cached_reads: AtomicBool::new(false),
            is_direct_writer: AtomicBool::new(false),
            reported,
            uses: OnceLock::new(),
            has_written: AtomicBool::new(false),
            append_request: AtomicU64::new(0),
        }
    }

    pub(crate) fn allow_cached_reads(&self) {
        self.allows_cached_reads.store(true, Ordering::Relaxed);
    }

    pub(crate) fn read_caches(&self) -> ReadCaches {
        if !self.mode.direct {
            ReadCaches::All
        } else if self.allows_cached_reads.load(Ordering::Relaxed) {
            ReadCaches::Direct { opened: self.opened }
        } else {
            ReadCaches::Store { opened: self.opened }
        }
    }

    /// A program that reads back a file that it writes has not used the directory as an input.
    pub(crate) fn count_read(&self, bytes: usize) {
        if let Some(counter) = self.uses.get().filter(|_| !self.has_written.load(Ordering::Relaxed)) {
            counter.add_read(0, bytes as u64);
        }
    }

    pub(crate) fn count_write(&self) {
        if let Some(counter) = self.uses.get() {
            self.has_written.store(true, Ordering::Relaxed);
            counter.add_write();
        }
    }

    /// Records what a write through this handle does to mapped pages, before it is buffered.
    pub(crate) fn note_write(&self, state: &mut FileState, range: FileRange) {
        if self.is_direct_writer.load(Ordering::Relaxed) {
            state.note_direct_write(range);
        } else {
            state.note_cached_write(range);
        }
    }

    /// Returns the file's last failure, unless this handle has reported it already.
    pub(crate) fn report_failure(&self) -> Result<(), FsError> {
        self.file.query(|state| self.report_failure_of(state))
    }

    /// Like [`Self::report_failure`], within a step.
    pub(crate) fn report_failure_of(&self, state: &FileState) -> Result<(), FsError> {
        let count = state.failure_count();
        if self.reported.fetch_max(count, Ordering::Relaxed) < count { Err(state.last_failure()) } else { Ok(()) }
    }

    /// Passes `result` on. If it is an error, the file's failures so far count as reported.
    pub(crate) fn mark_reported<T>(&self, result: Result<T, FsError>) -> Result<T, FsError> {
        if result.is_err() {
            self.report_failure().ok();
        }
        result
    }
}
