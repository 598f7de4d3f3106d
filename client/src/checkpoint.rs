//! Checkpoints that many ranks write and that appear at once, as directories of any mounted file system.
//!
//! A checkpoint `DIR/NAME` is written into `DIR/.NAME.N/files`. Each rank says when it is done, by a file in `DIR/.NAME.N/ranks`; who finds all
//! of them there renames the directory of files. N counts the attempts: a job that was restarted begins anew, and nothing of before gets into
//! its checkpoint. Not here: who writes what. Invariants: `DIR/NAME` is whole, and of one attempt, or absent; what was not made here is never
//! deleted; every call can be repeated after a crash.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use pando_types::input;
use pando_types::limits::SETTINGS_FILE_BYTES_MAX;

use clock::FileClock;

mod clock;

/// In a checkpoint: says that it is one, since when, and of how many ranks.
const MARK: &str = ".pando-checkpoint";
/// In the directory of an attempt: says that it is one, and since when.
const BEGUN: &str = "begun";
const FILES: &str = "files";
const RANKS: &str = "ranks";
/// The end of the name of a checkpoint that is being deleted.
const DELETED: &str = "deleted";

/// A checkpoint that others can see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// Where it is.
    pub path: PathBuf,
    /// When it appeared.
    pub time: SystemTime,
    /// How many ranks wrote it.
    pub ranks: u32,
}

/// A checkpoint that was begun, and is not whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Staged {
    /// Where it will be.
    pub path: PathBuf,
    /// Ranks that are done.
    pub done: u32,
    /// What belongs to it.
    directory: PathBuf,
}

/// What [`done`] has brought about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// So many ranks are done; others are not.
    Waiting(u32),
    /// The checkpoint is there.
    Published,
}

/// The directory to write the checkpoint `path` into; every rank may ask for it. `since`: when this rank's program was started, if that is known. No
/// rank begins a checkpoint before all have been started, so what was begun earlier is of an attempt that has ended, and is left alone.
/// `AlreadyExists` if there is such a checkpoint.
pub fn begin(path: &Path, since: Option<SystemTime>) -> io::Result<PathBuf> {
    if path.symlink_metadata().is_ok() {
        return Err(refused(ErrorKind::AlreadyExists, "there is something with this name already; choose another one"));
    }
    fs::create_dir_all(above(path))?;
    let begun = attempts(path)?;
    let next = begun.last_key_value().map_or(1, |(last, _)| last + 1);
    let attempt = attempt(
        path,
        of_rank(&begun, since.map(|since| FileClock::read(above(path)).span_since(since))).unwrap_or(next),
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

/// Rank `rank` of `ranks` has closed all its files. The last one publishes the checkpoint. `since`: as for [`begin`].
pub fn done(path: &Path, rank: u32, ranks: u32, since: Option<SystemTime>) -> io::Result<Progress> {
    if rank >= ranks {
        let why = format!("there is no rank {rank} of {ranks}; they are counted from 0");
        return Err(refused(ErrorKind::InvalidInput, &why));
    }
    let running = since.map(|since| FileClock::read(above(path)).span_since(since));
    if let Ok(mark) = path.join(MARK).metadata() {
        let is_older = running.is_some_and(|running| mark.modified().is_ok_and(|time| !running.contains(&time)));
        let why = "an earlier attempt of this job has made it; nothing of this one is in it";
        return if is_older { Err(refused(ErrorKind::AlreadyExists, why)) } else { Ok(Progress::Published) };
    }
    let Some(number) = of_rank(&attempts(path)?, running) else {
        let why = match since {
            Some(_) => "it was not begun since this job was started; begin it in the same process or script as this",
            None => "it was not begun",
        };
        return Err(refused(ErrorKind::NotFound, why));
    };
    let attempt = attempt(path, number)?;
    match say_done(&attempt, rank, ranks) {
        // Another rank has seen that all are done, and taken all of this away.
        _ if path.join(MARK).exists() => Ok(Progress::Published),
        Ok(done) if done == ranks => publish(path, &attempt, ranks).map(|()| Progress::Published),
        said => said.map(Progress::Waiting),
    }
}

/// Tells how many ranks are done.
fn say_done(attempt: &Path, rank: u32, ranks: u32) -> io::Result<u32> {
    sync(&attempt.join(FILES))?;
    let marks = attempt.join(RANKS);
    fs::create_dir_all(&marks)?;
    count(&marks, ranks)?;
    File::create(marks.join(format!("{rank}-of-{ranks}")))?;
    sync(&marks)?;
    count(&marks, ranks)
}

fn refused(kind: ErrorKind, why: &str) -> io::Error {
    io::Error::new(kind, why)
}

/// How many ranks are done. All must have said the same number of them.
fn count(marks: &Path, ranks: u32) -> io::Result<u32> {
    let mut done = 0;
    for mark in fs::read_dir(marks)? {
        let name = mark?.file_name().to_string_lossy().into_owned();
        if name.rsplit('-').next() != Some(&ranks.to_string()) {
            let why = format!("a rank has said that it is {name}, and another that there are {ranks}");
            return Err(refused(ErrorKind::InvalidInput, &why));
        }
        done += 1;
    }
    Ok(done)
}

/// The attempts to write a checkpoint, and when each was begun.
fn attempts(path: &Path) -> io::Result<BTreeMap<u32, SystemTime>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(above(path))? {
        let entry = entry?.path();
        if let Some((name, number)) = hidden(&entry)
            && path.file_name().is_some_and(|own| own == name)
            && let Ok(begun) = entry.join(BEGUN).metadata()
        {
            all.insert(number, begun.modified()?);
        }
    }
    Ok(all)
}

/// The one that a rank writes: the first since it was started, whatever others have begun after that.
fn of_rank(attempts: &BTreeMap<u32, SystemTime>, running: Option<Range<SystemTime>>) -> Option<u32> {
    match running {
        Some(running) => attempts.iter().find(|(_, begun)| running.contains(*begun)).map(|(number, _)| *number),
        None => attempts.last_key_value().map(|(number, _)| *number),
    }
}

/// What was named and closed in a tree is stored when this returns: a crash of this machine takes none of it.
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
        let mut mark = File::create(files.join(MARK))?;
        writeln!(mark, "{ranks}")?;
        drop(mark);
        File::open(&files)?.sync_all()
    };
    // Two ranks may both see that all are done: the second one finds it published.
    let renamed = write_mark().and_then(|()| fs::rename(&files, path));
    if !path.join(MARK).exists() {
        return renamed.and(Err(io::Error::other("it was taken away while it appeared")));
    }
    let _ = fs::remove_dir_all(attempt);
    // The new name itself.
    File::open(above(path))?.sync_all()
}

/// What is in a directory: checkpoints, the latest first, and those that were begun and are not there.
pub fn list(directory: &Path) -> io::Result<(Vec<Checkpoint>, Vec<Staged>)> {
    let (mut whole, mut staged) = (Vec::new(), Vec::new());
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if let Some((name, _)) = hidden(&path) {
            let done = fs::read_dir(path.join(RANKS)).map_or(0, Iterator::count) as u32;
            staged.push(Staged { path: directory.join(name), done, directory: path });
        } else if deleted(&path).is_none()
            && let Ok(mark) = File::open(path.join(MARK))
            && let Ok(text) = input::read_text(mark, SETTINGS_FILE_BYTES_MAX)
        {
            // Another process may be deleting it.
            let Ok(time) = path.join(MARK).metadata().and_then(|mark| mark.modified()) else { continue };
            whole.push(Checkpoint { path, time, ranks: text.trim().parse().unwrap_or(0) });
        }
    }
    whole.sort_by(|a, b| (b.time, &b.path).cmp(&(a.time, &a.path)));
    staged.sort_by(|a, b| a.directory.cmp(&b.directory));
    Ok((whole, staged))
}

/// Deletes what was begun in a directory and is not whole, of all attempts. Not while ranks write: they would get errors. Tells what.
pub fn discard(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let (_, staged) = list(directory)?;
    staged.iter().try_for_each(|staged| fs::remove_dir_all(&staged.directory))?;
    Ok(staged.into_iter().map(|staged| staged.path).collect())
}

/// Deletes all but the latest `keep` checkpoints of a directory, each at once for everybody who looks, what an earlier call has left, and other
/// attempts at what is there. Tells which. Many ranks may do it at the same time: each tells what it has deleted.
pub fn prune(directory: &Path, keep: usize) -> io::Result<Vec<PathBuf>> {
    let (whole, staged) = list(directory)?;
    for other in staged.iter().filter(|other| other.path.join(MARK).exists()) {
        unless_gone(fs::remove_dir_all(&other.directory))?;
    }
    let mut old = Vec::new();
    for path in beyond(directory, whole, keep) {
        if unless_gone(fs::rename(&path, beside(&path, DELETED)?))? {
            old.push(path);
        }
    }
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if deleted(&path).is_some() && path.join(MARK).exists() {
            unless_gone(remove(&path))?;
        }
    }
    Ok(old)
}

/// The checkpoints that [`prune`] would delete.
pub fn prunable(directory: &Path, keep: usize) -> io::Result<Vec<PathBuf>> {
    Ok(beyond(directory, list(directory)?.0, keep))
}

fn beyond(directory: &Path, mut whole: Vec<Checkpoint>, keep: usize) -> Vec<PathBuf> {
    // The age of a checkpoint dated in the future is unknown: it is neither counted nor deleted.
    let horizon = FileClock::read(directory).horizon();
    whole.retain(|checkpoint| checkpoint.time < horizon);
    whole.into_iter().skip(keep).map(|checkpoint| checkpoint.path).collect()
}

/// The mark goes last: without it nobody would know that the rest may go.
fn remove(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => _ = unless_gone(fs::remove_dir_all(entry.path()))?,
            false if entry.file_name() != MARK => _ = unless_gone(fs::remove_file(entry.path()))?,
            false => {}
        }
    }
    fs::remove_file(path.join(MARK))?;
    fs::remove_dir(path)
}

/// Whether it was done here; another process may have been faster.
fn unless_gone(done: io::Result<()>) -> io::Result<bool> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        done => done.map(|()| true),
    }
}

/// The directory that a path is in; one of a single name is in the present one.
fn above(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn attempt(path: &Path, number: u32) -> io::Result<PathBuf> {
    beside(path, &number.to_string())
}

fn beside(path: &Path, what: &str) -> io::Result<PathBuf> {
    let name = path.file_name().and_then(|name| name.to_str()).filter(|name| !name.starts_with('.'));
    let name =
        name.ok_or_else(|| refused(ErrorKind::InvalidInput, "give it a name in UTF-8 that does not begin with a dot"))?;
    Ok(path.with_file_name(format!(".{name}.{what}")))
}

/// Which checkpoint a directory is an attempt at, and the how manieth.
fn hidden(path: &Path) -> Option<(&str, u32)> {
    let (name, number) = path.file_name()?.to_str()?.strip_prefix('.')?.rsplit_once('.')?;
    number.parse().ok().filter(|_| path.join(BEGUN).exists()).map(|number| (name, number))
}

fn deleted(path: &Path) -> Option<&str> {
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
    fn it_appears_when_the_last_rank_is_done() {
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
        assert_eq!(names(&path), [MARK, "0.pt", "1.pt", "2.pt", "3.pt"]);
        assert_eq!(done(&path, 2, 4, None).unwrap(), Progress::Published, "said again");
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
    fn the_latest_are_kept_and_nothing_else_is_touched() {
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
        // Another attempt at what is there.
        let left = directory.join(".step-5.1");
        fs::create_dir_all(left.join(FILES)).unwrap();
        fs::write(left.join(BEGUN), "").unwrap();
        fs::create_dir(directory.join(".mine.7")).unwrap();
        fs::write(directory.join(".mine.7/file"), "").unwrap();
        let (whole, staged) = list(directory).unwrap();
        assert_eq!((whole.len(), whole[0].ranks, staged.len(), staged[1].done), (5, 1, 2, 1));
        // Cut off in the middle of a deletion.
        fs::rename(directory.join("step-1"), directory.join(".step-1.deleted")).unwrap();
        assert_eq!(prune(directory, 2).unwrap(), [directory.join("step-3"), directory.join("step-2")]);
        assert_eq!(names(directory), [".mine.7", ".step-6.1", "data", "step-4", "step-5"]);
        assert_eq!(discard(directory).unwrap(), [directory.join("step-6")]);
        assert_eq!(names(directory), [".mine.7", "data", "step-4", "step-5"]);
    }

    /// When a rank was started: the times of files are some milliseconds old.
    fn start() -> Option<SystemTime> {
        std::thread::sleep(std::time::Duration::from_millis(20));
        let now = SystemTime::now();
        std::thread::sleep(std::time::Duration::from_millis(20));
        Some(now)
    }

    #[test]
    fn what_an_attempt_that_has_ended_wrote_is_in_no_checkpoint() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("step.1");
        let first = start();
        fs::write(begin(&path, first).unwrap().join("0.pt"), "old").unwrap();
        assert_eq!(done(&path, 0, 2, first).unwrap(), Progress::Waiting(1));
        // All are started again, now three; another one is the first.
        let second = start();
        assert_eq!(done(&path, 1, 3, second).unwrap_err().kind(), ErrorKind::NotFound);
        for rank in [1, 0, 2] {
            assert!(!path.exists());
            fs::write(begin(&path, second).unwrap().join(format!("{rank}.pt")), "new").unwrap();
            done(&path, rank, 3, second).unwrap();
            assert_eq!(done(&path, 0, 4, second).is_err(), rank != 2, "it is whole, or has other numbers");
        }
        assert_eq!(names(&path), [MARK, "0.pt", "1.pt", "2.pt"]);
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
