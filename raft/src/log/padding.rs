//! Keeps a new WAL file a little longer than its records, so that most fsyncs write no inode.
//!
//! RocksDB recycles WAL files for the same reason, but has none to recycle after a start. Recovery
//! treats the padding like the old tail of a recycled file: it stops there. Zeros would not do,
//! because recovery skips them, and could then accept records behind a page that a power cut lost.
//!
//! Invariant: padding is only added at the end of a file, and never while RocksDB may write to it.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};

/// As a record's header, this is a length that fits in no block.
pub(super) const PADDING_BYTE: u8 = 0xff;
/// Larger writes get larger units of the page cache, which make each later fsync slower.
const PAGE: [u8; 4096] = [PADDING_BYTE; 4096];
/// The padding that is added at once: for about 200 single changes.
const STEP_BYTES: usize = 64 << 10;
/// At least the header of a record in the WAL.
const RECORD_HEADER_BYTES: usize = 16;

/// The padding of one database.
pub(super) struct Padding {
    dir: PathBuf,
    /// At most the padding that no record has replaced yet.
    left_bytes: AtomicUsize,
    writing: RwLock<()>,
    files: Mutex<NewFiles>,
}

struct NewFiles {
    current: Option<PathBuf>,
    /// How many more files get padding, including the current one.
    count: usize,
}

impl Padding {
    /// Pads the first `files` WAL files that are written in `dir`.
    pub fn new(dir: &Path, files: usize) -> Padding {
        let files = Mutex::new(NewFiles { current: None, count: files });
        Padding { dir: dir.to_owned(), left_bytes: AtomicUsize::new(0), writing: RwLock::default(), files }
    }

    /// Hold the guard during a write of `bytes` bytes to the database.
    pub fn before_write(&self, bytes: usize) -> RwLockReadGuard<'_, ()> {
        let subtract = |left: usize| Some(left.saturating_sub(bytes + RECORD_HEADER_BYTES));
        let _ = self.left_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
        self.writing.read()
    }

    /// Adds padding if it is used up. Only the thread that flushes the WAL may call this.
    pub fn extend(&self) {
        let mut files = self.files.lock();
        if files.count == 0 || self.left_bytes.load(Ordering::Relaxed) > 0 {
            return;
        }
        // A stalled write must not delay the fsync.
        let Some(_no_writes) = self.writing.try_write() else { return };
        self.left_bytes.store(STEP_BYTES, Ordering::Relaxed);
        if let Err(error) = self.append(&mut files) {
            tracing::debug!(%error, "the raft log gets no more padding");
            files.count = 0;
        }
    }

    fn append(&self, files: &mut NewFiles) -> io::Result<()> {
        let newest = newest_wal(&self.dir)?;
        if files.current.replace(newest.clone()).is_some_and(|before| before != newest) {
            files.count -= 1;
        }
        if files.count == 0 {
            return Ok(());
        }
        let mut file = File::options().append(true).open(newest)?;
        (0..STEP_BYTES / PAGE.len()).try_for_each(|_| file.write_all(&PAGE))
    }
}

/// The WAL file that RocksDB writes to.
pub(super) fn newest_wal(dir: &Path) -> io::Result<PathBuf> {
    let number = |path: &Path| path.file_name()?.to_str()?.strip_suffix(".log")?.parse::<u64>().ok();
    let paths = std::fs::read_dir(dir)?.flatten().map(|entry| entry.path());
    let newest = paths.filter_map(|path| Some((number(&path)?, path))).max();
    newest.map(|(_, path)| path).ok_or_else(|| io::ErrorKind::NotFound.into())
}
