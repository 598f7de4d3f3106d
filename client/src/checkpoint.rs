//! Checkpoints that many ranks write and that appear atomically, on any mounted file system.
//!
//! A checkpoint `DIR/NAME` is written into `DIR/.NAME.N/files`. Each rank reports that it is done
//! by creating a file in `DIR/.NAME.N/ranks`. The rank that finds all reports renames `files` to
//! `DIR/NAME`. N is the attempt number: a restarted job begins a new attempt, so files of its
//! earlier run do not get into the checkpoint.
//!
//! Not here: which rank writes which files.
//!
//! Invariants:
//! - `DIR/NAME` is either absent, or complete and from a single attempt.
//! - Only directories that this module created are deleted.
//! - Every call can be repeated after a crash.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use pando_types::input;
use pando_types::limits::SETTINGS_FILE_BYTES_MAX;
use pando_types::pando_attributes::PandoAttribute;
use rustix::fs::{XattrFlags, fsetxattr, getxattr};
use rustix::io::Errno;

use crate::unnoted;
use clock::FileClock;
use order::ORIGINAL_ATTRIBUTE;

mod clock;
#[doc(hidden)]
pub mod order;

/// The file that marks a checkpoint. It holds the number of ranks, and its mtime is the time of
/// publication.
pub const MARKER_FILE: &str = ".pando-checkpoint";
/// The file that marks the directory of an attempt. Its mtime is the start of the attempt.
const BEGUN: &str = "begun";
const FILES: &str = "files";
const RANKS: &str = "ranks";
/// The suffix of a checkpoint that is being deleted.
const DELETED: &str = "deleted";

/// A published checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// The directory of the checkpoint.
    pub path: PathBuf,
    /// The time of publication.
    pub time: SystemTime,
    /// How many ranks wrote it.
    pub ranks: u32,
}

/// A checkpoint that was begun but not published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Staged {
    /// The path that it gets when it is published.
    pub path: PathBuf,
    /// The number of ranks that are done.
    pub done: u32,
    /// The hidden directory of the attempt.
    directory: PathBuf,
}

/// The result of [`done`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// This many ranks are done, but not all.
    Waiting(u32),
    /// The checkpoint is visible at its path.
    Published,
}

/// Returns the directory to write the checkpoint `path` into. Every rank may call this.
///
/// `since` is the start time of this rank's program, if it is known. No rank begins a checkpoint
/// before all ranks have started, so an older attempt belongs to an earlier run and is ignored.
///
/// # Errors
/// `AlreadyExists` if `path` exists.
pub fn begin(path: &Path, since: Option<SystemTime>) -> io::Result<PathBuf> {
    if path.symlink_metadata().is_ok() {
        return Err(refused(ErrorKind::AlreadyExists, "this name exists already; choose another one"));
    }
    fs::create_dir_all(parent_of(path))?;
    let begun = attempts(path)?;
    let next = begun.last_key_value().map_or(1, |(last, _)| last + 1);
    let attempt = attempt(
        path,
        attempt_of_rank(&begun, since.map(|since| FileClock::read(parent_of(path)).span_since(since))).unwrap_or(next),
    )?;
    fs::create_dir_all(&attempt)?;
    match File::create_new(attempt.join(BEGUN)) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    let files = attempt.join(FILES);
    fs::create_dir_all(&files)?;
    Ok(files)
}

/// Reports that rank `rank` of `ranks` has closed all its files. The last report publishes the
/// checkpoint. For `since`, see [`begin`].
pub fn done(path: &Path, rank: u32, ranks: u32, since: Option<SystemTime>) -> io::Result<Progress> {
    if rank >= ranks {
        let reason = format!("there is no rank {rank} of {ranks}; they are counted from 0");
        return Err(refused(ErrorKind::InvalidInput, &reason));
    }
    let running = since.map(|since| FileClock::read(parent_of(path)).span_since(since));
    if let Ok(mark) = path.join(MARKER_FILE).metadata() {
        let is_older = running.is_some_and(|running| mark.modified().is_ok_and(|time| !running.contains(&time)));
        let reason = "an earlier run of this job published this checkpoint; it has no files of this run";
        return if is_older { Err(refused(ErrorKind::AlreadyExists, reason)) } else { Ok(Progress::Published) };
    }
    let Some(number) = attempt_of_rank(&attempts(path)?, running) else {
        let reason = match since {
            Some(_) => "the checkpoint was not begun since this job started; begin it in the same process or script",
            None => "the checkpoint was not begun",
        };
        return Err(refused(ErrorKind::NotFound, reason));
    };
    let attempt = attempt(path, number)?;
    match mark_done(&attempt, rank, ranks) {
        // Another rank has published the checkpoint and removed the attempt's directory.
        _ if path.join(MARKER_FILE).exists() => Ok(Progress::Published),
        Ok(done) if done == ranks => publish(path, &attempt, ranks).map(|()| Progress::Published),
        marked => marked.map(Progress::Waiting),
    }
}

/// Marks a rank as done. Returns the number of ranks that are done.
fn mark_done(attempt: &Path, rank: u32, ranks: u32) -> io::Result<u32> {
    sync(&attempt.join(FILES))?;
    refuse_lost_files(&attempt.join(FILES))?;
    let marks = attempt.join(RANKS);
    fs::create_dir_all(&marks)?;
    count_done(&marks, ranks)?;
    File::create(marks.join(format!("{rank}-of-{ranks}")))?;
    sync(&marks)?;
    count_done(&marks, ranks)
}

/// Only this rank's mount knows that a file has lost bytes, and another mount may publish.
fn refuse_lost_files(directory: &Path) -> io::Result<()> {
    let mut count = [0; 20];
    match getxattr(directory, PandoAttribute::Lost.name(), &mut count) {
        Ok(length) if count[..length] == *b"0" => Ok(()),
        Ok(_) => Err(io::Error::other("a file of the checkpoint has lost bytes; write it again or remove it")),
        // Other file systems and older mounts do not have the attribute.
        Err(Errno::OPNOTSUPP | Errno::NODATA) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

fn refused(kind: ErrorKind, reason: &str) -> io::Error {
    io::Error::new(kind, reason)
}

/// Counts the ranks that are done. Fails unless all have reported the same total.
fn count_done(marks: &Path, ranks: u32) -> io::Result<u32> {
    let mut done = 0;
    for mark in fs::read_dir(marks)? {
        let name = mark?.file_name().to_string_lossy().into_owned();
        if name.rsplit('-').next() != Some(&ranks.to_string()) {
            let reason = format!("the ranks disagree on their number: one reported {name}, another a total of {ranks}");
            return Err(refused(ErrorKind::InvalidInput, &reason));
        }
        done += 1;
    }
    Ok(done)
}

/// The start time of each attempt at a checkpoint, by attempt number.
fn attempts(path: &Path) -> io::Result<BTreeMap<u32, SystemTime>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(parent_of(path))? {
        let entry = entry?.path();
        if let Some((name, number)) = parse_attempt(&entry)
            && path.file_name().is_some_and(|own| own == name)
            && let Ok(begun) = entry.join(BEGUN).metadata()
        {
            all.insert(number, begun.modified()?);
        }
    }
    Ok(all)
}

/// The attempt that a rank writes to: the first one that began while the rank was running, or the
/// latest one if the rank's start time is unknown.
fn attempt_of_rank(attempts: &BTreeMap<u32, SystemTime>, running: Option<Range<SystemTime>>) -> Option<u32> {
    match running {
        Some(running) => attempts.iter().find(|(_, begun)| running.contains(*begun)).map(|(number, _)| *number),
        None => attempts.last_key_value().map(|(number, _)| *number),
    }
}

/// Makes the names and closed files of a tree durable, so that they survive a crash of this
/// machine.
fn sync(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync(&entry.path())?;
        }
    }
    File::open(directory)?.sync_all()
}

fn publish(path: &Path, attempt: &Path, ranks: u32) -> io::Result<()> {
    let files = attempt.join(FILES);
    let write_mark = || {
        let mut mark = File::create(files.join(MARKER_FILE))?;
        writeln!(mark, "{ranks}")?;
        // On a file system without attributes, `prune` is only more careful.
        let _ = fsetxattr(&mark, ORIGINAL_ATTRIBUTE, b"1", XattrFlags::empty());
        drop(mark);
        File::open(&files)?.sync_all()
    };
    // Two ranks may both see that all are done. The slower one finds the checkpoint published.
    let renamed = write_mark().and_then(|()| fs::rename(&files, path));
    if !path.join(MARKER_FILE).exists() {
        return renamed.and(Err(io::Error::other("the checkpoint was removed while it was being published")));
    }
    let _ = fs::remove_dir_all(attempt);
    // Make the rename durable.
    File::open(parent_of(path))?.sync_all()
}

/// Lists the published checkpoints of a directory, latest first, and the unpublished attempts.
pub fn list(directory: &Path) -> io::Result<(Vec<Checkpoint>, Vec<Staged>)> {
    let (mut published, mut staged) = (Vec::new(), Vec::new());
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if let Some((name, _)) = parse_attempt(&path) {
            let done = fs::read_dir(path.join(RANKS)).map_or(0, Iterator::count) as u32;
            staged.push(Staged { path: directory.join(name), done, directory: path });
        } else if parse_deleted(&path).is_none()
            && let Ok(mark) = unnoted::open(&path.join(MARKER_FILE))
            && let Ok(text) = input::read_text(mark, SETTINGS_FILE_BYTES_MAX)
        {
            // Another process may be deleting it.
            let Ok(time) = path.join(MARKER_FILE).metadata().and_then(|mark| mark.modified()) else { continue };
            published.push(Checkpoint { path, time, ranks: text.trim().parse().unwrap_or(0) });
        }
    }
    published.sort_by(|a, b| (b.time, &b.path).cmp(&(a.time, &a.path)));
    staged.sort_by(|a, b| a.directory.cmp(&b.directory));
    Ok((published, staged))
}

/// Deletes all unpublished attempts in a directory, and returns their checkpoint paths. Ranks that
/// are still writing get errors.
pub fn discard(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let (_, staged) = list(directory)?;
    staged.iter().try_for_each(|staged| fs::remove_dir_all(&staged.directory))?;
    Ok(staged.into_iter().map(|staged| staged.path).collect())
}

/// Deletes all but the latest `keep` checkpoints of a directory. Each disappears atomically. Also
/// deletes the remains of an interrupted call, and unused attempts at published checkpoints.
///
/// Many ranks may call this concurrently. Each call returns the checkpoints that it deleted.
pub fn prune(directory: &Path, keep: usize) -> io::Result<Vec<PathBuf>> {
    let (published, staged) = list(directory)?;
    for other in staged.iter().filter(|other| other.path.join(MARKER_FILE).exists()) {
        ignore_missing(fs::remove_dir_all(&other.directory))?;
    }
    let mut old = Vec::new();
    for path in all_but_latest(directory, published, keep) {
        if ignore_missing(fs::rename(&path, hidden_sibling(&path, DELETED)?))? {
            old.push(path);
        }
    }
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if parse_deleted(&path).is_some() && path.join(MARKER_FILE).exists() {
            ignore_missing(remove(&path))?;
        }
    }
    Ok(old)
}

/// The checkpoints that [`prune`] would delete.
pub fn prunable(directory: &Path, keep: usize) -> io::Result<Vec<PathBuf>> {
    Ok(all_but_latest(directory, list(directory)?.0, keep))
}

fn all_but_latest(directory: &Path, mut published: Vec<Checkpoint>, keep: usize) -> Vec<PathBuf> {
    // The age of a checkpoint dated in the future is unknown: it is neither counted nor deleted.
    let horizon = FileClock::read(directory).horizon();
    published.retain(|checkpoint| checkpoint.time < horizon);
    let names: Vec<_> =
        published.iter().map(|each| each.path.file_name().unwrap_or_default().to_string_lossy()).collect();
    let run: Vec<_> = published.iter().zip(&names).map(|(checkpoint, name)| (checkpoint.time, name.as_ref())).collect();
    let is_original = |path: &Path| getxattr(path.join(MARKER_FILE), ORIGINAL_ATTRIBUTE, &mut [0_u8; 1][..]).is_ok();
    let keep = keep as u64;
    let counted = published.iter().map(|checkpoint| &checkpoint.path).zip(order::count_newer(&run));
    let old = counted.filter(|(path, newer)| newer.if_copied >= keep || newer.if_original >= keep && is_original(path));
    old.map(|(path, _)| path.clone()).collect()
}

/// Removes the mark last, because a later call only deletes directories that have it.
fn remove(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => _ = ignore_missing(fs::remove_dir_all(entry.path()))?,
            false if entry.file_name() != MARKER_FILE => _ = ignore_missing(fs::remove_file(entry.path()))?,
            false => {}
        }
    }
    fs::remove_file(path.join(MARKER_FILE))?;
    fs::remove_dir(path)
}

/// Turns `NotFound` into `Ok(false)`: another process was faster.
fn ignore_missing(done: io::Result<()>) -> io::Result<bool> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        done => done.map(|()| true),
    }
}

/// The parent directory, or `.` for a path of one name.
fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn attempt(path: &Path, number: u32) -> io::Result<PathBuf> {
    hidden_sibling(path, &number.to_string())
}

fn hidden_sibling(path: &Path, suffix: &str) -> io::Result<PathBuf> {
    let name = path.file_name().and_then(|name| name.to_str()).filter(|name| !name.starts_with('.'));
    let name =
        name.ok_or_else(|| refused(ErrorKind::InvalidInput, "the name must be UTF-8 and must not begin with a dot"))?;
    Ok(path.with_file_name(format!(".{name}.{suffix}")))
}

/// The checkpoint's name and the attempt number, if `path` is an attempt's directory `.NAME.N`.
fn parse_attempt(path: &Path) -> Option<(&str, u32)> {
    let (name, number) = path.file_name()?.to_str()?.strip_prefix('.')?.rsplit_once('.')?;
    number.parse().ok().filter(|_| path.join(BEGUN).exists()).map(|number| (name, number))
}

fn parse_deleted(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()?.strip_prefix('.')?.strip_suffix(DELETED)?.strip_suffix('.')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = entries.collect();
        names.sort();
        names
    }

    #[test]
    fn checkpoint_appears_when_the_last_rank_is_done() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("step-1");
        assert_eq!(done(&path, 0, 4, None).unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(done(&path, 4, 4, None).unwrap_err().kind(), ErrorKind::InvalidInput);
        let progress = std::thread::scope(|scope| {
            let ranks = (0..4).map(|rank| {
                let path = &path;
                scope.spawn(move || {
                    fs::write(begin(path, None).unwrap().join(format!("{rank}.pt")), vec![rank as u8; 100]).unwrap();
                    assert!(!path.exists());
                    rank
                })
            });
            let written: Vec<u32> = ranks.collect::<Vec<_>>().into_iter().map(|rank| rank.join().unwrap()).collect();
            let ranks = written.into_iter().map(|rank| {
                let path = &path;
                scope.spawn(move || done(path, rank, 4, None).unwrap())
            });
            ranks.collect::<Vec<_>>().into_iter().map(|rank| rank.join().unwrap()).collect::<Vec<_>>()
        });
        assert!(progress.contains(&Progress::Published));
        assert_eq!(names(directory.path()), ["step-1"]);
        assert_eq!(names(&path), [MARKER_FILE, "0.pt", "1.pt", "2.pt", "3.pt"]);
        assert_eq!(done(&path, 2, 4, None).unwrap(), Progress::Published, "a repeated report");
        assert_eq!(begin(&path, None).unwrap_err().kind(), ErrorKind::AlreadyExists);
    }

    #[test]
    fn many_ranks_may_prune_at_the_same_time() {
        for _ in 0..20 {
            let directory = tempfile::tempdir().unwrap();
            let directory = directory.path();
            for step in 1..=5 {
                let path = directory.join(format!("step-{step}"));
                fs::create_dir(begin(&path, None).unwrap().join("sub")).unwrap();
                done(&path, 0, 1, None).unwrap();
            }
            let removed: usize = std::thread::scope(|scope| {
                let ranks: Vec<_> = (0..8).map(|_| scope.spawn(|| prune(directory, 1).unwrap().len())).collect();
                ranks.into_iter().map(|rank| rank.join().unwrap()).sum()
            });
            assert_eq!((removed, list(directory).unwrap().0.len()), (4, 1));
        }
    }

    #[test]
    fn prune_keeps_latest_checkpoints_and_unrelated_files() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::create_dir(directory.join("data")).unwrap();
        for step in 1..=5 {
            let path = directory.join(format!("step-{step}"));
            fs::create_dir(begin(&path, None).unwrap().join("sub")).unwrap();
            assert_eq!(done(&path, 0, 1, None).unwrap(), Progress::Published);
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        begin(&directory.join("step-6"), None).unwrap();
        assert_eq!(done(&directory.join("step-6"), 1, 2, None).unwrap(), Progress::Waiting(1));
        // An unused attempt at a published checkpoint.
        let left = directory.join(".step-5.1");
        fs::create_dir_all(left.join(FILES)).unwrap();
        fs::write(left.join(BEGUN), "").unwrap();
        fs::create_dir(directory.join(".mine.7")).unwrap();
        fs::write(directory.join(".mine.7/file"), "").unwrap();
        let (published, staged) = list(directory).unwrap();
        assert_eq!((published.len(), published[0].ranks, staged.len(), staged[1].done), (5, 1, 2, 1));
        // An interrupted deletion.
        fs::rename(directory.join("step-1"), directory.join(".step-1.deleted")).unwrap();
        assert_eq!(prune(directory, 2).unwrap(), [directory.join("step-3"), directory.join("step-2")]);
        assert_eq!(names(directory), [".mine.7", ".step-6.1", "data", "step-4", "step-5"]);
        assert_eq!(discard(directory).unwrap(), [directory.join("step-6")]);
        assert_eq!(names(directory), [".mine.7", "data", "step-4", "step-5"]);
    }

    /// A start time for a rank. It pauses because file times lag by some milliseconds.
    fn start() -> Option<SystemTime> {
        std::thread::sleep(std::time::Duration::from_millis(20));
        let now = SystemTime::now();
        std::thread::sleep(std::time::Duration::from_millis(20));
        Some(now)
    }

    #[test]
    fn files_of_an_earlier_attempt_are_not_published() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("step.1");
        let first = start();
        fs::write(begin(&path, first).unwrap().join("0.pt"), "old").unwrap();
        assert_eq!(done(&path, 0, 2, first).unwrap(), Progress::Waiting(1));
        // The job restarts with three ranks, and rank 1 comes first.
        let second = start();
        assert_eq!(done(&path, 1, 3, second).unwrap_err().kind(), ErrorKind::NotFound);
        for rank in [1, 0, 2] {
            assert!(!path.exists());
            fs::write(begin(&path, second).unwrap().join(format!("{rank}.pt")), "new").unwrap();
            done(&path, rank, 3, second).unwrap();
            assert_eq!(done(&path, 0, 4, second).is_err(), rank != 2, "a wrong total fails until publication");
        }
        assert_eq!(names(&path), [MARKER_FILE, "0.pt", "1.pt", "2.pt"]);
        assert_eq!(fs::read_to_string(path.join("0.pt")).unwrap(), "new");
        assert_eq!(done(&path, 0, 3, start()).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(prune(directory.path(), 1).unwrap().len(), 0);
        assert_eq!(names(directory.path()), ["step.1"]);
    }

    #[test]
    fn a_rank_that_is_started_late_does_not_publish_without_the_others() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("step");
        let early = start();
        let files = begin(&path, early).unwrap();
        let late = start();
        assert_ne!(begin(&path, late).unwrap(), files);
        assert_eq!(done(&path, 0, 2, early).unwrap(), Progress::Waiting(1));
        assert_eq!(done(&path, 1, 2, late).unwrap(), Progress::Waiting(1));
        assert!(!path.exists());
    }
}
