//! Applies an action to many files on several threads, for warm, flush and checkpoint verification.
//!
//! Invariants: files are started in the order in which they are found. Memory does not grow with
//! their number. A file that fails does not stop the others.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{DirEntryExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{OnceLock, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::limits::{WALK_QUEUE_MAX, WALK_SORTED_MAX};

const DIRECT_ALIGNMENT_BYTES: usize = 4096;

/// The size of one read: the largest request that a mount accepts.
const READ_BYTES: usize = 1 << 20;
/// Interval between progress events, and between checks whether the workers have finished.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The expected total needs a second walk, so it is counted only for work that lasts this long.
const COUNT_DELAY: Duration = Duration::from_millis(500);

/// The result of processing many files.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct FileCounts {
    /// The number of files that succeeded.
    pub files: u64,
    /// The number of bytes that were processed.
    pub bytes: u64,
    /// The number of files that failed.
    pub failed: u64,
}

/// An event while many files are processed.
#[derive(Debug)]
pub enum WalkEvent<'a> {
    /// Sent every few milliseconds. `expected` is the total, once it has been counted.
    Progress { done: FileCounts, expected: Option<FileCounts> },
    /// Sent once for each file that fails.
    Failed { path: &'a Path, error: io::Error },
}

/// Receives events, possibly from several threads at the same time.
pub type OnWalkEvent<'a> = &'a (dyn Fn(WalkEvent<'_>) + Sync);

/// Receives each path that is found. Returning `false` ends the search.
pub(crate) type VisitPath<'a> = &'a mut dyn FnMut(PathBuf) -> bool;

/// The settings of one run over many files.
pub(crate) struct FileWalk<'a> {
    pub threads: usize,
    /// Whether a file that does not exist is skipped instead of counted as failed.
    pub skip_missing: bool,
    /// Whether the search can run a second time, to count the expected total.
    pub is_repeatable: bool,
    pub on_event: OnWalkEvent<'a>,
}

impl FileWalk<'_> {
    /// Applies `action` to each path that `search` finds. Fails only if `search` fails.
    pub fn run(
        &self,
        search: impl Fn(VisitPath) -> io::Result<()> + Sync,
        action: impl Fn(&mut WalkWorker, &Path) -> io::Result<()> + Sync,
    ) -> io::Result<FileCounts> {
        let (sender, queue) = mpsc::sync_channel::<PathBuf>(WALK_QUEUE_MAX);
        let (queue, counters, search) = (Mutex::new(queue), Counters::default(), &search);
        let (expected, is_finished) = (OnceLock::new(), AtomicBool::new(false));
        let work = || {
            let mut worker = WalkWorker::new(&counters.bytes);
            let next = || queue.lock().recv();
            while let Ok(path) = next() {
                self.record(action(&mut worker, &path), &path, &counters);
            }
        };
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..self.threads.max(1)).map(|_| scope.spawn(work)).collect();
            let searcher = scope.spawn(move || search(&mut |path| sender.send(path).is_ok()));
            let (start, mut must_count) = (Instant::now(), self.is_repeatable);
            while !workers.iter().all(|worker| worker.is_finished()) {
                std::thread::sleep(POLL_INTERVAL);
                if must_count && start.elapsed() > COUNT_DELAY {
                    must_count = false;
                    scope.spawn(|| measure(search, &is_finished).map(|total| expected.set(total)));
                }
                (self.on_event)(WalkEvent::Progress { done: counters.load(), expected: expected.get().copied() });
            }
            is_finished.store(true, Ordering::Relaxed);
            searcher.join().expect("the search does not panic")
        })?;
        Ok(counters.load())
    }

    fn record(&self, result: io::Result<()>, path: &Path, counters: &Counters) {
        match result {
            Ok(()) => _ = counters.files.fetch_add(1, Ordering::Relaxed),
            Err(error) if self.skip_missing && error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                counters.failed.fetch_add(1, Ordering::Relaxed);
                (self.on_event)(WalkEvent::Failed { path, error });
            }
        }
    }
}

#[derive(Default)]
struct Counters {
    files: AtomicU64,
    bytes: AtomicU64,
    failed: AtomicU64,
}

impl Counters {
    fn load(&self) -> FileCounts {
        let [files, bytes, failed] = [&self.files, &self.bytes, &self.failed].map(|n| n.load(Ordering::Relaxed));
        FileCounts { files, bytes, failed }
    }
}

/// The read buffer of one thread, and the byte counter that all threads share.
pub(crate) struct WalkWorker<'a> {
    buffer: Vec<u8>,
    bytes: &'a AtomicU64,
}

impl WalkWorker<'_> {
    pub fn new(bytes: &AtomicU64) -> WalkWorker<'_> {
        WalkWorker { buffer: vec![0; READ_BYTES + DIRECT_ALIGNMENT_BYTES], bytes }
    }

    pub fn count_bytes(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Reads a whole file from where it is stored, bypassing the caches.
    pub fn read_direct(&mut self, path: &Path) -> io::Result<()> {
        self.read_all(open(path, nix::libc::O_DIRECT | nix::libc::O_SYNC)?)
    }

    /// Reads an open file to its end.
    pub fn read_all(&mut self, mut file: File) -> io::Result<()> {
        // Local file systems need an aligned buffer for O_DIRECT.
        let start = self.buffer.as_ptr().align_offset(DIRECT_ALIGNMENT_BYTES);
        let end = start + self.buffer.len() - DIRECT_ALIGNMENT_BYTES;
        loop {
            match file.read(&mut self.buffer[start..end])? {
                0 => return Ok(()),
                length => self.count_bytes(length as u64),
            }
        }
    }
}

/// Opens a regular file for reading.
pub(crate) fn open(path: &Path, flags: i32) -> io::Result<File> {
    // Without O_NONBLOCK, opening a pipe would wait for a writer.
    let file = OpenOptions::new().read(true).custom_flags(flags | nix::libc::O_NONBLOCK).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a file"));
    }
    Ok(file)
}

/// Counts files and their sizes without reading them, until `stop` is set.
pub(crate) fn measure(search: impl Fn(VisitPath) -> io::Result<()>, stop: &AtomicBool) -> io::Result<FileCounts> {
    let mut total = FileCounts::default();
    search(&mut |path| {
        match fs::metadata(path) {
            Ok(metadata) if metadata.is_file() => {
                total.files += 1;
                total.bytes = total.bytes.saturating_add(metadata.len());
            }
            _ => total.failed += 1,
        }
        !stop.load(Ordering::Relaxed)
    })?;
    Ok(total)
}

/// The entries of a directory, each batch in the order of their inode numbers. That is the order
/// in which they were written, so the files of one segment are read together.
struct OrderedEntries {
    listing: fs::ReadDir,
    /// The next entry is last.
    batch: Vec<fs::DirEntry>,
}

impl OrderedEntries {
    fn new(listing: fs::ReadDir) -> OrderedEntries {
        OrderedEntries { listing, batch: Vec::new() }
    }

    fn next(&mut self) -> io::Result<Option<fs::DirEntry>> {
        if self.batch.is_empty() {
            self.batch = self.listing.by_ref().take(WALK_SORTED_MAX).collect::<io::Result<_>>()?;
            self.batch.sort_unstable_by_key(|entry| std::cmp::Reverse(entry.ino()));
        }
        Ok(self.batch.pop())
    }
}

/// Visits the regular files below `top`. Follows no symbolic link except `top` itself.
///
/// A directory that cannot be listed is visited too, so that it is reported as a failure. A
/// directory that was deleted in the meantime is skipped.
pub(crate) fn search_tree(top: &Path, visit: VisitPath) -> io::Result<()> {
    let kind = fs::metadata(top)?.file_type();
    if kind.is_file() {
        visit(top.into());
    }
    if !kind.is_dir() {
        return Ok(());
    }
    // One open directory per level. Entries are read on demand.
    let mut levels = vec![OrderedEntries::new(fs::read_dir(top)?)];
    while let Some(level) = levels.last_mut() {
        let Some(entry) = level.next()? else {
            levels.pop();
            continue;
        };
        let (path, kind) = (entry.path(), entry.file_type()?);
        match kind.is_dir().then(|| fs::read_dir(&path)) {
            Some(Ok(level)) => levels.push(OrderedEntries::new(level)),
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => {}
            None if !kind.is_file() => {}
            _ if !visit(path) => return Ok(()),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_file_fails_unless_it_is_skipped() {
        for (skip_missing, failed) in [(true, 0), (false, 1)] {
            let search = |visit: VisitPath| {
                assert!(visit("/no/such/file".into()));
                Ok(())
            };
            let walk = FileWalk { threads: 2, skip_missing, is_repeatable: false, on_event: &|_| () };
            let counts = walk.run(search, |worker, path| worker.read_all(open(path, 0)?)).unwrap();
            assert_eq!((counts.files, counts.failed), (0, failed));
        }
    }
}
