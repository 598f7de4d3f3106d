//! A checkpoint whose ranks do not talk to each other.
//!
//! Each rank finds the attempt by itself, writes into its `files`, and reports that it is done by
//! creating a file in its `ranks`. The rank that finds all reports renames `files` to `DIR/NAME`.
//!
//! Invariant: a rank hears of a publication only if its own attempt was published.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::attempts::{self, Attempt, BEGUN, FILES, RANKS, hidden_sibling};
use super::clock::FileClock;
use super::files::{CheckpointFiles, if_present, is_created, parent_of};
use super::{MARKER_FILE, Progress, listing, refused, resuming};

/// The directory with a file for each rank that has joined the attempt.
const JOINED: &str = "joined";
/// With the number of ranks, the name of a file that says: a rank has reported this total. Only the
/// rank that creates it lists the marks.
const TOTAL: &str = "total-";
/// Of many ranks that all find the last mark, the one that creates this file publishes.
const PUBLISHER: &str = "publisher";
/// With more ranks, none does work that another does too, or that grows with their number.
const FEW_RANKS_MAX: u32 = 16;
/// The publisher lists the files of all ranks, so the others wait once more for each so many.
const RANKS_PER_WAIT: u32 = 256;
const NAME_TAKEN: &str = "another attempt has taken this name; it has no files of this one";

/// The attempt that a rank writes to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinedAttempt {
    /// The directory to write into.
    pub directory: PathBuf,
    /// The inode of that directory, which stays when it is published.
    pub inode: u64,
}

/// See [`super::begin`].
pub(super) fn begin(files: &dyn CheckpointFiles, path: &Path, since: Option<SystemTime>) -> io::Result<PathBuf> {
    prepare(files, path)?;
    let begun = attempts::beside(files, path)?;
    let attempt = match attempts_of_run(&begun, running(files, path, since)).next() {
        Some(attempt) => attempt.directory.clone(),
        None => start(files, path, &begun)?,
    };
    make_files(files, &attempt)
}

/// Like [`super::begin`], but each call of one rank leads to another attempt. So the second try of
/// a rank is published only together with the second try of every other rank.
pub fn join(files: &dyn CheckpointFiles, path: &Path, rank: u32, since: SystemTime) -> io::Result<JoinedAttempt> {
    prepare(files, path)?;
    let begun = attempts::beside(files, path)?;
    for attempt in attempts_of_run(&begun, running(files, path, Some(since))) {
        if let Some(joined) = join_once(files, &attempt.directory, rank)? {
            return Ok(joined);
        }
    }
    join_once(files, &start(files, path, &begun)?, rank)?
        .ok_or_else(|| refused(ErrorKind::AlreadyExists, "another save to this path has just begun with the same rank"))
}

fn join_once(files: &dyn CheckpointFiles, attempt: &Path, rank: u32) -> io::Result<Option<JoinedAttempt>> {
    let joined = attempt.join(JOINED);
    files.make_directory_if_absent(&joined)?;
    if !is_created(files.create_new(&joined.join(rank.to_string())))? {
        return Ok(None);
    }
    let directory = make_files(files, attempt)?;
    let inode = files.status(&directory)?.inode;
    Ok(Some(JoinedAttempt { directory, inode }))
}

fn prepare(files: &dyn CheckpointFiles, path: &Path) -> io::Result<()> {
    if files.exists(path)? && !resuming::set_aside_if_unreadable(files, path)? {
        return Err(refused(ErrorKind::AlreadyExists, "this name exists already; choose another one"));
    }
    if path.file_name().and_then(|name| name.to_str()).is_none_or(|name| name.starts_with('.')) {
        return Err(refused(ErrorKind::InvalidInput, "the name must be UTF-8 and must not begin with a dot"));
    }
    files.make_directories(parent_of(path))
}

/// Starts the attempt after `begun`. Other ranks may do the same at the same time.
fn start(files: &dyn CheckpointFiles, path: &Path, begun: &[Attempt]) -> io::Result<PathBuf> {
    let attempt = hidden_sibling(path, &attempts::next_number(begun)?.to_string())?;
    files.make_directory_if_absent(&attempt)?;
    is_created(files.create_new(&attempt.join(BEGUN)))?;
    Ok(attempt)
}

fn make_files(files: &dyn CheckpointFiles, attempt: &Path) -> io::Result<PathBuf> {
    let directory = attempt.join(FILES);
    files.make_directory_if_absent(&directory)?;
    // Until then, a mount that is cut off may have another directory than the other ranks.
    match files.sync_directory(&directory) {
        // The rank may be about to write that file again.
        Err(_) if files.has_lost_files(&directory)? => Ok(directory),
        synced => synced.map(|()| directory),
    }
}

/// The times of the files that were created while a rank was running.
fn running(files: &dyn CheckpointFiles, path: &Path, since: Option<SystemTime>) -> Option<Range<SystemTime>> {
    since.map(|since| FileClock::read(files, parent_of(path)).span_since(since))
}

/// The attempts that began while a rank was running, or the latest one if its start is unknown.
fn attempts_of_run(attempts: &[Attempt], running: Option<Range<SystemTime>>) -> impl Iterator<Item = &Attempt> {
    let latest = attempts.last().and_then(|attempt| attempt.number);
    attempts.iter().filter(|attempt| attempt.number.is_some()).filter(move |attempt| match &running {
        Some(running) => running.contains(&attempt.begun),
        None => attempt.number == latest,
    })
}

/// See [`super::done`].
pub(super) fn done(
    files: &dyn CheckpointFiles,
    path: &Path,
    rank: u32,
    ranks: u32,
    since: Option<SystemTime>,
) -> io::Result<Progress> {
    check_rank(rank, ranks)?;
    let running = running(files, path, since);
    let mut own = None;
    if let Some(attempt) = attempts_of_run(&attempts::beside(files, path)?, running.clone()).next() {
        let directory = attempt.directory.join(FILES);
        own = if_present(files.status(&directory))?.map(|status| JoinedAttempt { directory, inode: status.inode });
    }
    let marker = if_present(files.status(&path.join(MARKER_FILE)))?;
    match (marker, own, running) {
        (Some(marker), _, Some(running)) if !running.contains(&marker.modified) => {
            let reason = "an earlier run of this job published this checkpoint; it has no files of this run";
            Err(refused(ErrorKind::AlreadyExists, reason))
        }
        // A repeated report. Without its start, a rank cannot tell which attempt is its own.
        (Some(_), None, _) | (Some(_), _, None) => Ok(Progress::Published),
        (_, Some(own), _) => report(files, path, &own, rank, ranks, || Ok(())),
        (None, None, Some(_)) => {
            let reason = "the checkpoint was not begun since this job started; begin it in the same process or script";
            Err(refused(ErrorKind::NotFound, reason))
        }
        (None, None, None) => Err(refused(ErrorKind::NotFound, "the checkpoint was not begun")),
    }
}

/// Like [`super::done`], for a rank that has called [`join`].
pub fn finish(
    files: &dyn CheckpointFiles,
    path: &Path,
    own: &JoinedAttempt,
    rank: u32,
    ranks: u32,
) -> io::Result<Progress> {
    check_rank(rank, ranks)?;
    report(files, path, own, rank, ranks, || {
        // A rank that failed before it joined is one attempt behind, and would complete an old one.
        let latest = attempts::beside(files, path)?.pop();
        if ranks > 1 && latest.is_some_and(|latest| latest.directory != parent_of(&own.directory)) {
            let reason =
                "other ranks have begun this checkpoint again; discard its attempts, and repeat it on all ranks";
            return Err(refused(ErrorKind::StaleNetworkFileHandle, reason));
        }
        Ok(())
    })
}

fn check_rank(rank: u32, ranks: u32) -> io::Result<()> {
    if rank >= ranks {
        let reason = format!("there is no rank {rank} of {ranks}; they are counted from 0");
        return Err(refused(ErrorKind::InvalidInput, &reason));
    }
    Ok(())
}

/// Marks a rank as done. If it is the last one, and `may_publish` agrees, publishes the attempt.
fn report(
    files: &dyn CheckpointFiles,
    path: &Path,
    own: &JoinedAttempt,
    rank: u32,
    ranks: u32,
    may_publish: impl Fn() -> io::Result<()>,
) -> io::Result<Progress> {
    let mut cleans_up = ranks <= FEW_RANKS_MAX;
    let progress = mark_done(files, own, rank, ranks).and_then(|done| {
        if done < ranks {
            return Ok(Progress::Waiting(done));
        }
        if ranks > FEW_RANKS_MAX {
            become_publisher(files, own, ranks)?;
            cleans_up = true;
        }
        // A rank that disagrees may have left its mark before it noticed.
        let done = check_totals(files, &own.directory.with_file_name(RANKS), ranks)?;
        if done < ranks {
            return Ok(Progress::Waiting(done));
        }
        may_publish()?;
        attempts::write_marker(files, &own.directory, ranks)?;
        files.sync_directory(&own.directory)?;
        files.rename(&own.directory, path)?;
        // `prune` deletes what is left.
        listing::remove_damaged_predecessors(files, path).ok();
        Ok(Progress::Published)
    });
    // Two ranks may both see that all are done. The slower one fails, and finds their files here.
    match if_present(files.link_status(path))? {
        Some(status) if status.inode == own.inode => {
            if cleans_up {
                let _ = attempts::remove(files, parent_of(&own.directory));
            }
            // Make the rename durable.
            files.sync_directory(parent_of(path))?;
            Ok(Progress::Published)
        }
        Some(_) if files.exists(&path.join(MARKER_FILE))? => Err(refused(ErrorKind::AlreadyExists, NAME_TAKEN)),
        _ if matches!(progress, Ok(Progress::Published)) => {
            Err(io::Error::other("the checkpoint was removed while it was being published"))
        }
        _ => progress,
    }
}

/// Returns once this rank should publish. Fails if the attempt has gone meanwhile.
fn become_publisher(files: &dyn CheckpointFiles, own: &JoinedAttempt, ranks: u32) -> io::Result<()> {
    if is_created(files.create_new(&own.directory.with_file_name(PUBLISHER)))? {
        return Ok(());
    }
    for _ in 0..ranks.div_ceil(RANKS_PER_WAIT) {
        if files.wait_until_gone(&own.directory)? {
            break;
        }
    }
    check_present(files, own)
}

fn check_present(files: &dyn CheckpointFiles, own: &JoinedAttempt) -> io::Result<()> {
    if if_present(files.status(&own.directory))?.is_none_or(|status| status.inode != own.inode) {
        return Err(refused(ErrorKind::NotFound, "this attempt was discarded; begin the checkpoint again"));
    }
    Ok(())
}

/// Returns the number of marks.
fn mark_done(files: &dyn CheckpointFiles, own: &JoinedAttempt, rank: u32, ranks: u32) -> io::Result<u32> {
    check_present(files, own)?;
    // A walk would also visit the directories of all other ranks.
    if ranks > FEW_RANKS_MAX && files.sync_own_changes(&own.directory) {
        attempts::check_synced_files(files, &own.directory)?;
    } else {
        attempts::sync_files(files, &own.directory)?;
    }
    let marks = own.directory.with_file_name(RANKS);
    files.make_directory_if_absent(&marks)?;
    agree_on_total(files, &marks, ranks)?;
    files.write(&marks.join(format!("{rank}-of-{ranks}")), b"")?;
    files.sync_directory(&marks)?;
    Ok(files.count_names(&marks)? as u32)
}

/// Fails if another rank has reported another total.
fn agree_on_total(files: &dyn CheckpointFiles, marks: &Path, ranks: u32) -> io::Result<()> {
    let own = format!("{TOTAL}{ranks}");
    let path = marks.with_file_name(&own);
    if files.exists(&path)? {
        return Ok(());
    }
    let check_others = || {
        let mut names =
            files.list(parent_of(marks))?.into_iter().map(|entry| entry.name.to_string_lossy().into_owned());
        let other = names.find(|name| name.starts_with(TOTAL) && *name != own);
        other.map_or(Ok(()), |other| Err(disagreement(&other[TOTAL.len()..], ranks)))
    };
    check_others()?;
    if !is_created(files.create_new(&path))? {
        return Ok(());
    }
    // Of two ranks that disagree, at least one sees the other here. One of 0.2.0 has only a mark.
    let checked = check_others().and_then(|()| check_totals(files, marks, ranks));
    checked.map(drop).inspect_err(|_| drop(files.remove_file(&path)))
}

fn disagreement(other: &str, ranks: u32) -> io::Error {
    let reason = format!("the ranks disagree on their number: one reported {other}, another a total of {ranks}");
    refused(ErrorKind::InvalidInput, &reason)
}

/// Lists the marks, and counts them. Fails unless all have the same total.
fn check_totals(files: &dyn CheckpointFiles, marks: &Path, ranks: u32) -> io::Result<u32> {
    let mut done = 0;
    for mark in files.list(marks)? {
        let name = mark.name.to_string_lossy();
        if name.rsplit('-').next() != Some(&ranks.to_string()) {
            return Err(disagreement(&name, ranks));
        }
        done += 1;
    }
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::super::{begin, done};
    use super::*;

    const MANY: u32 = 2 * FEW_RANKS_MAX;

    #[test]
    fn many_ranks_that_report_at_once_publish_and_leave_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = &directory.path().join("step");
        begin(path, None).unwrap();
        let progress: Vec<_> = std::thread::scope(|scope| {
            let ranks =
                Vec::from_iter((0..MANY).map(|rank| scope.spawn(move || done(path, rank, MANY, None).unwrap())));
            ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
        });
        assert!(progress.contains(&Progress::Published) && !progress.contains(&Progress::Waiting(MANY)));
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn checkpoint_with_a_conflict_of_names_is_published_only_after_its_repair() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("step");
        let kept = begin(&path, None).unwrap().join(".model.conflict-42");
        std::fs::create_dir(&kept).unwrap();
        for _ in 0..2 {
            assert!(done(&path, 0, 1, None).unwrap_err().to_string().ends_with(".model.conflict-42"));
        }
        std::fs::rename(&kept, kept.with_file_name("model")).unwrap();
        assert_eq!(done(&path, 0, 1, None).unwrap(), Progress::Published);
    }

    #[test]
    fn checkpoint_is_published_although_its_publisher_has_died() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("step");
        std::fs::write(begin(&path, None).unwrap().with_file_name(PUBLISHER), "").unwrap();
        (1..MANY).for_each(|rank| assert_eq!(done(&path, rank, MANY, None).unwrap(), Progress::Waiting(rank)));
        assert_eq!(done(&path, 0, MANY, None).unwrap(), Progress::Published);
    }
}
