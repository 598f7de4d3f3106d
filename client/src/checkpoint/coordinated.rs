//! A checkpoint that one rank begins and publishes for all, in the format of PyTorch's
//! `torch.distributed.checkpoint`: data files, and an index that names them.
//!
//! Such a save may replace an earlier one. Its data files have new names, so it moves them beside
//! the old ones, renames its index over the old index, and then deletes the old data.
//!
//! Invariants: a checkpoint that is not damaged is replaced only by one that the store has.
//! A save deletes all earlier attempts at its path before it changes that path. So of
//! two saves that overlap, the earlier one is either published first, or not at all.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use pando_types::manifest::{CheckpointManifest, ManifestFile};

use super::attempts::{self, BEGUN, FILES, INNER_ATTEMPTS, hidden_sibling};
use super::clock::FileClock;
use super::files::{CheckpointFiles, if_present, if_visible, is_created, parent_of};
use super::{CheckpointState, INDEX_FILE, MARKER_FILE, manifest, refused, state};

/// How often a save takes another number, because other saves begin or end at the same moment.
const STARTS_MAX: usize = 16;

/// A save whose ranks have all written their files.
#[derive(Debug)]
pub struct WrittenSave {
    /// The result of [`begin`]. It has the index.
    pub directory: PathBuf,
    /// The name of each data file, and the size that the index needs it to have.
    pub data_bytes: BTreeMap<OsString, u64>,
    pub ranks: u32,
    /// Whether it may replace an earlier save.
    pub may_replace: bool,
}

/// Begins a new attempt at `path`, and returns the directory to write into. Deletes the attempts
/// that began before `since`, the start of this program.
pub fn begin(files: &dyn CheckpointFiles, path: &Path, since: SystemTime, may_replace: bool) -> io::Result<PathBuf> {
    check_replacement(files, path, may_replace)?;
    let is_there = match if_present(files.status(path))? {
        Some(status) if !status.is_directory => return Err(rustix::io::Errno::NOTDIR.into()),
        found => found.is_some(),
    };
    let place = if is_there { path } else { parent_of(path) };
    files.make_directories(place)?;
    let begun = attempts::all(files, path)?;
    if !begun.is_empty() {
        let running = FileClock::read(files, place).span_since(since);
        for attempt in begun.iter().filter(|attempt| !running.contains(&attempt.begun)) {
            attempts::remove(files, &attempt.directory)?;
        }
    }
    let mut number = attempts::next_number(&begun)?;
    for _ in 0..STARTS_MAX {
        if let Some(directory) = if_present(start(files, path, number, is_there))?.flatten() {
            return Ok(directory);
        }
        number = attempts::next_number(&attempts::all(files, path)?)?.max(number.saturating_add(1));
    }
    Err(refused(ErrorKind::ResourceBusy, "many saves to this path begin at the same time; save one at a time"))
}

/// Returns `None` if another attempt has this number or a higher one.
fn start(files: &dyn CheckpointFiles, path: &Path, number: u32, is_inside: bool) -> io::Result<Option<PathBuf>> {
    // Whoever may replace a checkpoint must be able to remove a killed attempt in it.
    let make = |new: &Path| if is_inside { files.make_directory_like(new, path) } else { files.make_directory(new) };
    let attempt = if is_inside {
        is_created(make(&path.join(INNER_ATTEMPTS)))?;
        path.join(INNER_ATTEMPTS).join(number.to_string())
    } else {
        hidden_sibling(path, &number.to_string())?
    };
    if !is_created(make(&attempt))? {
        return Ok(None);
    }
    // A number is used again after its attempt has gone, and ranks of that attempt may still write.
    let directory = attempt.join(format!("{FILES}.{:016x}", RandomState::new().hash_one(SystemTime::now())));
    let made = make(&directory).and_then(|()| files.create_new(&attempt.join(BEGUN)));
    // A later attempt that is being published has not seen this one, and would not delete it.
    let is_latest = made
        .and_then(|()| attempts::all(files, path))
        .map(|begun| begun.iter().all(|other| other.number < Some(number) || other.directory == attempt));
    if !matches!(is_latest, Ok(true)) {
        let _ = attempts::remove(files, &attempt);
    }
    Ok(is_latest?.then_some(directory))
}

/// The result of the latest [`begin`] for `path`, for a rank that its coordinator cannot tell.
pub fn latest(files: &dyn CheckpointFiles, path: &Path) -> io::Result<PathBuf> {
    for attempt in attempts::all(files, path)?.iter().rev() {
        if let Some(directory) = attempt.coordinated_files(files)? {
            return Ok(directory);
        }
    }
    Err(superseded())
}

/// Deletes the attempt of a save that has failed. `directory` is the result of [`begin`].
pub fn abandon(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<()> {
    if files.exists(directory)? {
        attempts::remove(files, parent_of(directory))?;
    }
    Ok(())
}

/// Makes `path` the checkpoint of this save, if all its files are there.
pub fn publish(files: &dyn CheckpointFiles, path: &Path, save: &WrittenSave) -> io::Result<()> {
    let attempt = parent_of(&save.directory);
    match publish_files(files, path, save) {
        Err(error) if error.kind() == ErrorKind::NotFound && !files.exists(&save.directory)? => Err(superseded()),
        Err(error) => Err(error),
        Ok(()) => {
            // `prune` and the next save delete what is left.
            let _ = attempts::remove(files, attempt);
            Ok(())
        }
    }
}

fn publish_files(files: &dyn CheckpointFiles, path: &Path, save: &WrittenSave) -> io::Result<()> {
    let manifest = check_complete(files, save)?;
    attempts::sync_files(files, &save.directory)?;
    files.write_like(
        &save.directory.join(MARKER_FILE),
        &path.join(MARKER_FILE),
        &attempts::marker_bytes(save.ranks),
    )?;
    manifest::write(files, &save.directory.join(INDEX_FILE), &manifest)?;
    // This one counts if the index is deleted, or replaced by another writer.
    let index = ManifestFile::new(Path::new(INDEX_FILE), None);
    manifest::write(
        files,
        &save.directory.join(MARKER_FILE),
        &CheckpointManifest { files: vec![index], is_complete: false },
    )?;
    // Saves in the background can end in another order than that of their steps.
    let start = attempts::start_of(files, &save.directory)?;
    for name in [INDEX_FILE, MARKER_FILE] {
        attempts::mark_as_original(files, &save.directory.join(name))?;
        files.set_modified(&save.directory.join(name), start)?;
    }
    files.sync_directory(&save.directory)?;
    // Earlier saves can still end meanwhile.
    wait_before_replacing(files, path, save)?;
    let begun = attempts::all(files, path)?;
    let own = begun.iter().find(|attempt| attempt.directory == parent_of(&save.directory)).ok_or_else(superseded)?;
    for earlier in begun.iter().filter(|other| other.number <= own.number && *other != own) {
        attempts::remove(files, &earlier.directory)?;
    }
    if !files.exists(path)? {
        match files.rename(&save.directory, path) {
            Ok(()) => return files.sync_directory(parent_of(path)),
            Err(error) if matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::AlreadyExists) => {}
            Err(error) => return Err(error),
        }
    }
    check_replacement(files, path, save.may_replace)?;
    wait_before_replacing(files, path, save)?;
    replace(files, path, save)
}

/// Also deletes the data files that the index does not name, such as the empty one of an idle rank.
fn check_complete(files: &dyn CheckpointFiles, save: &WrittenSave) -> io::Result<CheckpointManifest> {
    for entry in files.list(&save.directory)? {
        if is_data(&entry.name) && !save.data_bytes.contains_key(&entry.name) {
            files.remove_listed(&save.directory, &entry)?;
        }
    }
    let mut manifest = CheckpointManifest { files: Vec::new(), is_complete: true };
    let index = OsString::from(INDEX_FILE);
    for (name, bytes) in save.data_bytes.iter().chain([(&index, &1)]) {
        let found = if_present(files.status(&save.directory.join(name)))?;
        if found.is_none_or(|found| found.size_bytes < *bytes) {
            if !files.exists(&save.directory)? {
                return Err(superseded());
            }
            let reason =
                format!("the file {} of the checkpoint is missing or too short; save it again", name.display());
            return Err(io::Error::other(reason));
        }
        manifest.files.push(ManifestFile::new(Path::new(name), found.map(|found| found.size_bytes)));
    }
    Ok(manifest)
}

fn wait_before_replacing(files: &dyn CheckpointFiles, path: &Path, save: &WrittenSave) -> io::Result<()> {
    let is_at_risk = files.exists(&path.join(INDEX_FILE))?
        && files.awaits_upload(path)?
        && if_visible(state::of(files, path))? != Some(CheckpointState::Damaged);
    if is_at_risk { state::wait_until_stored(files, &save.directory) } else { Ok(()) }
}

fn replace(files: &dyn CheckpointFiles, path: &Path, save: &WrittenSave) -> io::Result<()> {
    // If the rename of the index succeeds, no later save had moved a file here before this listing.
    let old = files.list(path)?;
    let move_in = |name: &OsStr| files.rename(&save.directory.join(name), &path.join(name));
    for name in save.data_bytes.keys() {
        move_in(name)?;
    }
    files.sync_directory(path)?;
    move_in(INDEX_FILE.as_ref())?;
    // The marker lets `prune` delete the whole directory, so one with other files does not get it.
    let is_marked = old.iter().any(|entry| entry.name == MARKER_FILE);
    if is_marked || old.iter().all(|entry| is_of_checkpoint(&entry.name)) {
        move_in(MARKER_FILE.as_ref())?;
    }
    files.sync_directory(path)?;
    for entry in old.iter().filter(|entry| is_data(&entry.name) && !save.data_bytes.contains_key(&entry.name)) {
        if_present(files.remove_file(&path.join(&entry.name)))?;
    }
    Ok(())
}

fn check_replacement(files: &dyn CheckpointFiles, path: &Path, may_replace: bool) -> io::Result<()> {
    if !may_replace
        && files.exists(&path.join(INDEX_FILE))?
        && if_visible(state::obstacle(files, path))?.flatten().is_none()
    {
        return Err(refused(ErrorKind::AlreadyExists, "this path has a checkpoint; set overwrite=True to replace it"));
    }
    Ok(())
}

fn superseded() -> io::Error {
    refused(ErrorKind::StaleNetworkFileHandle, "a later save to this path has ended this one, or it was discarded")
}

/// Whether a name is that of a data file, `__RANK_*.distcp`.
pub(super) fn is_data(name: &OsStr) -> bool {
    name.as_bytes().starts_with(b"__") && name.as_bytes().ends_with(b".distcp")
}

/// The rank that has written a data file.
pub(super) fn rank_of(name: &OsStr) -> Option<u32> {
    name.to_str()?.strip_prefix("__")?.split('_').next()?.parse().ok()
}

fn is_of_checkpoint(name: &OsStr) -> bool {
    is_data(name) || name == INDEX_FILE || name.as_bytes().starts_with(b".pando")
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::fs;
    use std::time::UNIX_EPOCH;

    use super::super::mounted::MountedFiles;
    use super::super::{discard, list, local_files};
    use super::*;

    /// Writes two data files, and an index that names them.
    fn written(path: &Path, step: u32) -> WrittenSave {
        let directory = begin(&local_files(), path, UNIX_EPOCH, true).unwrap();
        let names = [0, 1].map(|rank| format!("__{rank}_{step}.distcp"));
        names.iter().for_each(|name| fs::write(directory.join(name), step.to_string()).unwrap());
        fs::write(directory.join(INDEX_FILE), names.join(" ")).unwrap();
        WrittenSave { directory, data_bytes: names.map(|name| (name.into(), 1)).into(), ranks: 2, may_replace: true }
    }

    /// The step of the whole checkpoint at `path`, or 0 if there is none.
    fn loaded(path: &Path) -> u32 {
        if !path.exists() {
            return 0;
        }
        let index = fs::read_to_string(path.join(INDEX_FILE)).unwrap();
        let steps: Vec<String> = index.split(' ').map(|name| fs::read_to_string(path.join(name)).unwrap()).collect();
        assert_eq!(steps[0], steps[1]);
        steps[0].parse().unwrap()
    }

    /// For each system call of the publication of step 2, runs `event` once before that call. If it
    /// returns false, the process dies there. `check` gets whether the save has reported success.
    fn at_each_moment(event: impl Fn(&Path) -> bool, check: impl Fn(&Path, bool)) {
        for has_older in [false, true] {
            for moment in 0.. {
                let run = tempfile::tempdir().unwrap();
                let path = run.path().join("latest");
                if has_older {
                    publish(&local_files(), &path, &written(&path, 1)).unwrap();
                }
                let calls = Cell::new(0);
                let is_alive = Cell::new(true);
                let keep_waiting = || {
                    if calls.replace(calls.get() + 1) == moment {
                        is_alive.set(event(&path));
                    }
                    is_alive.get()
                };
                let files = MountedFiles { prefix: Path::new(""), keep_waiting: &keep_waiting };
                let published = publish(&files, &path, &written(&path, 2));
                if calls.get() <= moment {
                    assert!(published.is_ok() && moment > 10);
                    break;
                }
                assert!(loaded(&path) >= u32::from(has_older));
                check(&path, published.is_ok());
            }
        }
    }

    #[test]
    fn crash_at_any_moment_leaves_a_whole_checkpoint_and_the_next_save_cleans_up() {
        at_each_moment(
            |_| false,
            |path, has_succeeded| {
                assert!(!has_succeeded || loaded(path) == 2);
                publish(&local_files(), path, &written(path, 3)).unwrap();
                assert_eq!(loaded(path), 3);
                assert_eq!(list(parent_of(path)).unwrap().1, []);
                let names = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name());
                assert_eq!(names.filter(|name| is_data(name)).count(), 2);
            },
        );
    }

    #[test]
    fn later_save_at_any_moment_of_an_earlier_one_is_not_harmed() {
        let save = |path: &Path| {
            publish(&local_files(), path, &written(path, 3)).unwrap();
            true
        };
        at_each_moment(save, |path, _| assert_eq!(loaded(path), 3));
    }

    #[test]
    fn saves_that_overlap_are_listed_in_the_order_of_their_starts() {
        let run = tempfile::tempdir().unwrap();
        let paths = ["b", "c", "a"].map(|name| run.path().join(name));
        let saves = paths.each_ref().map(|path| {
            // File times advance in steps of some milliseconds.
            std::thread::sleep(std::time::Duration::from_millis(20));
            written(path, 1)
        });
        for at in [2, 0, 1] {
            publish(&local_files(), &paths[at], &saves[at]).unwrap();
        }
        let listed = list(run.path()).unwrap().0.into_iter().rev().map(|checkpoint| checkpoint.path);
        assert_eq!(listed.collect::<Vec<_>>(), paths);
    }

    #[test]
    fn discard_at_any_moment_leaves_a_whole_checkpoint() {
        let check = |path: &Path, has_succeeded: bool| assert!(!has_succeeded || loaded(path) == 2);
        at_each_moment(|path| discard(parent_of(path)).is_ok(), check);
    }
}
