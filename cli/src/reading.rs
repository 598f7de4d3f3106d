//! Does something with each of many files, a few at once: reads it, or waits for the store.
//!
//! Invariants: paths are taken in the order in which they come, a few of them at a time; memory does not grow with their number; one that
//! cannot be read does not stop the others.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use crate::{escape, output, size};

/// Paths that are found before they are read.
const QUEUE_MAX: usize = 1024;
/// Bytes that a read asks for: the most that a mount takes at once.
const READ_BYTES: usize = 1 << 20;
/// How often a person is told how far it is.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The same where stderr is no terminal and each report takes a line.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Files that are named when they cannot be read; the others are counted.
const NAMED_MAX: u64 = 10;

/// How often a file that is not in the store yet is looked at again.
const STORED_INTERVAL: Duration = Duration::from_millis(100);

/// What was done.
#[derive(Debug, Default)]
pub struct Total {
    /// Files with which it was done.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Files with which it failed.
    pub failed: u64,
}

/// What is done with a file.
#[derive(Debug, Clone, Copy)]
pub enum Act {
    /// It is read.
    Read {
        /// One that is gone by then is left out.
        may_be_gone: bool,
    },
    /// It is read from where it is stored, and by nobody's cache.
    ReadStored,
    /// It is waited for until its bytes are in the store, at most until then.
    AwaitStored(Instant),
}

#[derive(Default)]
struct Shared {
    files: AtomicU64,
    bytes: AtomicU64,
    failed: AtomicU64,
}

/// Does it with what `find` sends, so many at once; `find` ends when nobody takes any more.
pub fn for_all(
    act: Act,
    threads: usize,
    find: impl FnOnce(&mpsc::SyncSender<PathBuf>) -> io::Result<()> + Send,
) -> io::Result<Total> {
    let (send, queue) = mpsc::sync_channel(QUEUE_MAX);
    let (queue, shared) = (Mutex::new(queue), Shared::default());
    let found = std::thread::scope(|scope| {
        let readers: Vec<_> = (0..threads).map(|_| scope.spawn(|| take_queue(&queue, act, &shared))).collect();
        let finder = scope.spawn(move || find(&send));
        show_progress(&shared, || readers.iter().all(|reader| reader.is_finished()));
        finder.join().expect("finding paths does not panic")
    });
    found?;
    Ok(Total { files: shared.files.into_inner(), bytes: shared.bytes.into_inner(), failed: shared.failed.into_inner() })
}

/// Reports the counts on stderr until the work is done.
fn show_progress(shared: &Shared, is_done: impl Fn() -> bool) {
    let is_terminal = io::stderr().is_terminal();
    let interval = if is_terminal { PROGRESS_INTERVAL } else { PROGRESS_LINE_INTERVAL };
    let begun = Instant::now();
    let mut told = begun;
    while !is_done() {
        std::thread::sleep(Duration::from_millis(5));
        if told.elapsed() < interval {
            continue;
        }
        told = Instant::now();
        let [files, bytes, failed] = [&shared.files, &shared.bytes, &shared.failed].map(|n| n.load(Ordering::Relaxed));
        let rate = size::show((bytes as f64 / begun.elapsed().as_secs_f64()) as u64);
        let counts = format!("so far {files} files, {}, {rate}/s, {failed} failed", size::show(bytes));
        if is_terminal {
            eprint!("{counts}    \r");
        } else {
            output::report(&counts);
        }
    }
    if is_terminal && told > begun {
        eprintln!();
    }
}

fn take_queue(queue: &Mutex<mpsc::Receiver<PathBuf>>, act: Act, shared: &Shared) {
    let mut buffer = vec![0; READ_BYTES];
    let may_be_gone = matches!(act, Act::Read { may_be_gone: true } | Act::AwaitStored(_));
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).recv();
    while let Ok(path) = next() {
        let done = match act {
            Act::Read { .. } => read(&path, 0, &mut buffer, &shared.bytes),
            Act::ReadStored => read(&path, nix::libc::O_DIRECT, &mut buffer, &shared.bytes),
            Act::AwaitStored(until) => await_stored(&path, until, &shared.bytes),
        };
        match done {
            Ok(()) => _ = shared.files.fetch_add(1, Ordering::Relaxed),
            Err(error) if may_be_gone && error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                if shared.failed.fetch_add(1, Ordering::Relaxed) < NAMED_MAX {
                    output::report(&format!("{}: {error}", escape::name(&path)));
                }
            }
        }
    }
}

fn read(path: &Path, flags: i32, buffer: &mut [u8], bytes: &AtomicU64) -> io::Result<()> {
    // Opening a pipe would wait for a writer.
    let flags = flags | nix::libc::O_NONBLOCK;
    let mut file: File = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a file"));
    }
    loop {
        match file.read(buffer)? {
            0 => return Ok(()),
            count => _ = bytes.fetch_add(count as u64, Ordering::Relaxed),
        }
    }
}

fn await_stored(path: &Path, until: Instant, bytes: &AtomicU64) -> io::Result<()> {
    let file = File::open(path)?;
    file.sync_all()?;
    let mut digits = [0; 64];
    loop {
        // The mount tells how many bytes are on a staging disk, and not in the store.
        let length = match rustix::fs::fgetxattr(&file, "pando.staged", &mut digits) {
            Ok(length) => length,
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NODATA) => {
                return Err(io::Error::other("it is not in a mount of Pando"));
            }
            Err(error) => return Err(error.into()),
        };
        let text = str::from_utf8(&digits[..length]).unwrap_or_default();
        if let Some((_, lost)) = text.split_once(", ") {
            let lost = lost.trim_end_matches(" lost");
            return Err(io::Error::other(format!("{lost} bytes of it are lost with the disk that they were on")));
        }
        match text {
            "0" => break,
            left if Instant::now() > until => {
                let why = format!("{left} bytes are still on a staging disk; `pando status` tells where");
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            }
            _ => std::thread::sleep(STORED_INTERVAL),
        }
    }
    bytes.fetch_add(file.metadata()?.len(), Ordering::Relaxed);
    Ok(())
}

/// Sends the regular files below a path in the order of their directories; symbolic links are not followed, but the path itself is.
///
/// A directory that cannot be listed is sent too, since it fails like a file that cannot be read; what is gone meanwhile is left out.
pub fn walk(path: &Path, found: &mpsc::SyncSender<PathBuf>) -> io::Result<()> {
    let kind = fs::metadata(path)?.file_type();
    if kind.is_file() {
        let _ = found.send(path.into());
    }
    if !kind.is_dir() {
        return Ok(());
    }
    // One open directory per level; names are read as they are needed.
    let mut levels = vec![fs::read_dir(path)?];
    while let Some(level) = levels.last_mut() {
        let Some(entry) = level.next() else {
            levels.pop();
            continue;
        };
        let entry = entry?;
        let (path, kind) = (entry.path(), entry.file_type()?);
        let below = if kind.is_dir() { Some(fs::read_dir(&path)) } else { None };
        match below {
            Some(Ok(level)) => levels.push(level),
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => {}
            None if !kind.is_file() => {}
            _ if found.send(path).is_err() => return Ok(()),
            _ => {}
        }
    }
    Ok(())
}

/// Says on stderr how many failures were not named when they happened.
pub fn complain(total: &Total) {
    if total.failed > NAMED_MAX {
        output::report(&format!("and {} more files", total.failed - NAMED_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_gone_when_its_turn_comes_is_no_failure_unless_it_was_named() {
        for (may_be_gone, failed) in [(true, 0), (false, 1)] {
            let find = |found: &mpsc::SyncSender<PathBuf>| {
                found.send("/no/such/file".into()).expect("somebody reads");
                Ok(())
            };
            let total = for_all(Act::Read { may_be_gone }, 2, find).expect("it was found");
            assert_eq!((total.files, total.failed), (0, failed));
        }
    }
}
