//! Does something with each of many files, a few at once: reads it, or waits for the store.
//!
//! Invariants: paths are taken in the order in which they come, a few of them at a time; memory
//! does not grow with their number; one that cannot be read does not stop the others.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};

use crate::limits::PROGRESS_COUNT_DELAY;
use crate::progress::Progress;
use crate::{escape, human, output, size};

/// Paths that are found before they are read.
const QUEUE_MAX: usize = 1024;
/// Bytes that a read asks for: the most that a mount takes at once.
const READ_BYTES: usize = 1 << 20;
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

impl Shared {
    fn total(&self) -> Total {
        let [files, bytes, failed] = [&self.files, &self.bytes, &self.failed].map(|n| n.load(Ordering::Relaxed));
        Total { files, bytes, failed }
    }
}

/// Takes each path that is found; `false` ends the search.
pub type Visit<'a> = &'a mut dyn FnMut(PathBuf) -> bool;

/// Does it with all files of a tree, so many at once.
pub fn for_tree(act: Act, threads: usize, top: &Path) -> io::Result<Total> {
    for_all(act, threads, true, |found| walk(top, found))
}

/// Does it with what `find` finds, so many at once. If `find` is repeatable, a second run of it
/// counts the total for the progress line.
pub fn for_all(
    act: Act,
    threads: usize,
    is_repeatable: bool,
    find: impl Fn(Visit) -> io::Result<()> + Sync,
) -> io::Result<Total> {
    let (send, queue) = mpsc::sync_channel(QUEUE_MAX);
    let (queue, shared, find) = (Mutex::new(queue), Shared::default(), &find);
    let (expected, is_over) = (OnceLock::new(), AtomicBool::new(false));
    let found = std::thread::scope(|scope| {
        let readers: Vec<_> = (0..threads).map(|_| scope.spawn(|| take_queue(&queue, act, &shared))).collect();
        let finder = scope.spawn(move || find(&mut |path| send.send(path).is_ok()));
        let (begun, mut progress, mut must_count) = (Instant::now(), Progress::start(), is_repeatable);
        while !readers.iter().all(|reader| reader.is_finished()) {
            std::thread::sleep(Duration::from_millis(5));
            if must_count && begun.elapsed() > PROGRESS_COUNT_DELAY {
                must_count = false;
                scope.spawn(|| measure(find, &is_over).map(|total| expected.set(total)));
            }
            progress.tick(|seconds| progress_line(&shared.total(), expected.get(), seconds));
        }
        is_over.store(true, Ordering::Relaxed);
        finder.join().expect("finding paths does not panic")
    });
    found.map(|()| shared.total())
}

/// The bytes of all files in a tree, if all of it can be seen.
pub fn tree_bytes(top: &Path) -> Option<u64> {
    let total = measure(|found| walk(top, found), &AtomicBool::new(false)).ok()?;
    (total.failed == 0).then_some(total.bytes)
}

/// Counts files and their sizes without reading them.
fn measure(find: impl Fn(Visit) -> io::Result<()>, is_over: &AtomicBool) -> io::Result<Total> {
    let mut total = Total::default();
    find(&mut |path| {
        match fs::metadata(path) {
            Ok(found) if found.is_file() => {
                total.files += 1;
                total.bytes = total.bytes.saturating_add(found.len());
            }
            _ => total.failed += 1,
        }
        !is_over.load(Ordering::Relaxed)
    })?;
    Ok(total)
}

fn progress_line(done: &Total, expected: Option<&Total>, seconds: f64) -> String {
    let (bytes, rate) = (size::show(done.bytes), done.bytes as f64 / seconds);
    let mut line = match expected {
        Some(all) => {
            format!("{} of {}, {bytes} of {}", done.files, human::count(all.files, "file"), size::show(all.bytes))
        }
        None => format!("so far {}, {bytes}", human::count(done.files, "file")),
    };
    line += &format!(", {}/s", size::show(rate as u64));
    if let Some(all) = expected.filter(|all| (1..all.bytes).contains(&done.bytes)) {
        line += &format!(", {} left", human::span(((all.bytes - done.bytes) as f64 / rate).ceil() as u64));
    }
    if done.failed > 0 {
        line += &format!(", {} failed", done.failed);
    }
    line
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
            return Err(io::Error::other(format!(
                "{} lost with a staging disk",
                human::count_as(lost, "byte of it is", "bytes of it are")
            )));
        }
        match text {
            "0" => break,
            left if Instant::now() > until => {
                let why = format!(
                    "{} still on a staging disk; `pando status` tells where",
                    human::count_as(left, "byte is", "bytes are")
                );
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            }
            _ => std::thread::sleep(STORED_INTERVAL),
        }
    }
    bytes.fetch_add(file.metadata()?.len(), Ordering::Relaxed);
    Ok(())
}

/// Sends the regular files below a path in the order of their directories; symbolic links are not
/// followed, but the path itself is.
///
/// A directory that cannot be listed is sent too, since it fails like a file that cannot be read;
/// what is gone meanwhile is left out.
fn walk(path: &Path, found: Visit) -> io::Result<()> {
    let kind = fs::metadata(path)?.file_type();
    if kind.is_file() {
        found(path.into());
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
            _ if !found(path) => return Ok(()),
            _ => {}
        }
    }
    Ok(())
}

/// Says on stderr how many failures were not named when they happened.
pub fn complain(total: &Total) {
    if total.failed > NAMED_MAX {
        output::report(&format!("and {}", human::count(total.failed - NAMED_MAX, "more file")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_total_and_time_left_once_they_are_known() {
        let total = |files, mib: u64| Total { files, bytes: mib << 20, failed: 0 };
        assert_eq!(progress_line(&total(1, 10), None, 5.0), "so far 1 file, 10.0 MiB, 2.0 MiB/s");
        let line = |done| progress_line(&done, Some(&total(8, 370)), 5.0);
        assert_eq!(line(total(1, 10)), "1 of 8 files, 10.0 MiB of 370.0 MiB, 2.0 MiB/s, 3 min left");
        assert!(!line(total(0, 0)).contains("left") && !line(total(9, 400)).contains("left"));
    }

    #[test]
    fn what_is_gone_when_its_turn_comes_is_no_failure_unless_it_was_named() {
        for (may_be_gone, failed) in [(true, 0), (false, 1)] {
            let find = |found: Visit| {
                assert!(found("/no/such/file".into()));
                Ok(())
            };
            let total = for_all(Act::Read { may_be_gone }, 2, false, find).expect("it was found");
            assert_eq!((total.files, total.failed), (0, failed));
        }
    }
}
