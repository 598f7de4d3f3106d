//! The hidden directories in which checkpoints are written: their names, and their removal.
//!
//! An attempt at `DIR/NAME` is `DIR/.NAME.N`. If that directory exists already, the attempt is
//! `DIR/NAME/.pando-attempts/N`, where it has the directory's quota and needs no right in `DIR`.
//! The Python package 0.2.0 used `DIR/.NAME.saving` and `DIR/NAME/.pando.saving`.
//!
//! Invariant: files are renamed before they are deleted. Publishing renames them too, so only one
//! of the two succeeds, and a checkpoint never lacks files that a removal has taken. Files with
//! lost bytes cannot be renamed, so their attempt is marked as spoiled instead.

use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::files::{CheckpointFiles, if_present, if_visible, is_created, parent_of};
use super::order::ORIGINAL_ATTRIBUTE;
use super::{MARKER_FILE, manifest, refused};

/// The file that marks the directory of an attempt. Its mtime is the start of the attempt.
pub(super) const BEGUN: &str = "begun";
/// The directory that is written into. A coordinated save adds a dot and a random text.
pub(super) const FILES: &str = "files";
/// The directory with a file for each rank that is done.
pub(super) const RANKS: &str = "ranks";
/// The directory that holds the attempts inside a checkpoint's own directory.
pub const INNER_ATTEMPTS: &str = ".pando-attempts";
/// The name that the files of an attempt have while they are deleted.
const DISCARDED: &str = "discarded";
/// The file that forbids publishing an attempt whose files are deleted in place.
const SPOILED: &str = "spoiled";
const OLD_SUFFIX: &str = "saving";
const OLD_INNER_ATTEMPT: &str = ".pando.saving";
/// How often a removal starts again, because a rank has added a file meanwhile.
const REMOVALS_MAX: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) directory: PathBuf,
    /// `None` for an attempt of the Python package 0.2.0, which counts as the earliest.
    pub(super) number: Option<u32>,
    pub(super) begun: SystemTime,
}

impl Attempt {
    /// The attempt that has this directory, if it is one. `suffix` is the end of its name.
    pub(super) fn at(files: &dyn CheckpointFiles, directory: PathBuf, suffix: &str) -> io::Result<Option<Attempt>> {
        if let Ok(number) = suffix.parse() {
            let begun = if_visible(files.status(&directory.join(BEGUN)))?;
            return Ok(begun.map(|begun| Attempt { directory, number: Some(number), begun: begun.modified }));
        }
        if suffix != OLD_SUFFIX {
            return Ok(None);
        }
        let Some(status) = if_visible(files.link_status(&directory))? else { return Ok(None) };
        let Some(names) = if_visible(files.list(&directory))? else { return Ok(None) };
        let is_ours = status.is_directory && names.iter().all(|entry| entry.name == FILES || entry.name == DISCARDED);
        Ok(is_ours.then_some(Attempt { directory, number: None, begun: status.modified }))
    }

    /// The directory that a coordinated save writes into, if this attempt is one.
    pub(super) fn coordinated_files(&self, files: &dyn CheckpointFiles) -> io::Result<Option<PathBuf>> {
        let names = if_visible(files.list(&self.directory))?.unwrap_or_default();
        let found = names.into_iter().find(|entry| holds_files(&entry.name) && entry.name != FILES);
        Ok(found.map(|entry| self.directory.join(entry.name)))
    }
}

/// The attempts beside the checkpoint `path`, by rising number.
pub(super) fn beside(files: &dyn CheckpointFiles, path: &Path) -> io::Result<Vec<Attempt>> {
    let mut attempts = Vec::new();
    for entry in files.list(parent_of(path))? {
        if let Some((name, suffix)) = split_hidden(&entry.name)
            && path.file_name() == Some(name)
        {
            attempts.extend(Attempt::at(files, path.with_file_name(&entry.name), suffix)?);
        }
    }
    attempts.sort_by_key(|attempt| attempt.number);
    Ok(attempts)
}

/// The attempts inside the checkpoint `path`.
pub(super) fn inside(files: &dyn CheckpointFiles, path: &Path) -> io::Result<Vec<Attempt>> {
    let mut attempts = Vec::from_iter(Attempt::at(files, path.join(OLD_INNER_ATTEMPT), OLD_SUFFIX)?);
    let holder = path.join(INNER_ATTEMPTS);
    for entry in if_visible(files.list(&holder))?.unwrap_or_default() {
        attempts.extend(Attempt::at(files, holder.join(&entry.name), &entry.name.to_string_lossy())?);
    }
    Ok(attempts)
}

/// All attempts at the checkpoint `path`, by rising number.
pub(super) fn all(files: &dyn CheckpointFiles, path: &Path) -> io::Result<Vec<Attempt>> {
    let mut attempts = if_visible(beside(files, path))?.unwrap_or_default();
    attempts.extend(inside(files, path)?);
    attempts.sort_by_key(|attempt| attempt.number);
    Ok(attempts)
}

/// The number after those of `attempts`.
pub(super) fn next_number(attempts: &[Attempt]) -> io::Result<u32> {
    let last = attempts.iter().filter_map(|attempt| attempt.number).max().unwrap_or(0);
    last.checked_add(1).ok_or_else(|| refused(ErrorKind::InvalidInput, "there are too many attempts; discard them"))
}

/// Deletes an attempt, unless it has gone. When this returns, it can no longer be published.
pub(super) fn remove(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<()> {
    let mut removed = remove_once(files, directory);
    for _ in 1..REMOVALS_MAX {
        if removed.as_ref().is_err_and(|error| error.kind() == ErrorKind::DirectoryNotEmpty) {
            removed = remove_once(files, directory);
        }
    }
    if removed.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
        let reason = format!("you may not delete the unfinished attempt {}; ask its owner", directory.display());
        return Err(refused(ErrorKind::PermissionDenied, &reason));
    }
    if_present(removed)?;
    if parent_of(directory).ends_with(INNER_ATTEMPTS) {
        // This fails while another attempt is there.
        let _ = files.remove_directory(parent_of(directory));
    }
    Ok(())
}

fn remove_once(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<()> {
    // A report must not outlive its files, whose directory a late rank makes again.
    let marks = directory.join(RANKS);
    if !files.detach_if_large(&marks) {
        if_present(files.remove_tree(&marks))?;
    }
    let discarded = directory.join(DISCARDED);
    for entry in files.list(directory)? {
        if holds_files(&entry.name) {
            if_present(files.remove_tree(&discarded))?;
            let written = directory.join(entry.name);
            match if_present(files.rename(&written, &discarded)) {
                Err(_) if files.has_lost_files(&written)? => {
                    is_created(files.create_new(&directory.join(SPOILED)))?;
                    if_present(files.remove_tree(&written))?;
                }
                renamed => drop(renamed?),
            }
        }
    }
    for entry in files.list(directory)? {
        if entry.name != BEGUN && !holds_files(&entry.name) {
            files.remove_listed(directory, &entry)?;
        }
    }
    // This goes last, because a later call only deletes directories that have it.
    if_present(files.remove_file(&directory.join(BEGUN)))?;
    files.remove_directory(directory)
}

fn holds_files(name: &OsStr) -> bool {
    name.as_bytes().starts_with(FILES.as_bytes())
}

/// Makes the files below `directory` durable, and fails if one has lost bytes. Below feature
/// level 4 only its writer knows that, and another client may publish.
pub(super) fn sync_files(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<()> {
    files.sync_tree(directory)?;
    check_synced_files(files, directory)
}

/// The checks of [`sync_files`].
pub(super) fn check_synced_files(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<()> {
    if files.has_lost_files(directory)? {
        return Err(io::Error::other(
            "a file of the checkpoint has lost bytes; `pando damaged` names it; write it again or remove it",
        ));
    }
    // After the check above, because the removal of a file ends its loss.
    if files.exists(&directory.with_file_name(SPOILED))? {
        return Err(refused(ErrorKind::NotFound, "this attempt was discarded; begin the checkpoint again"));
    }
    Ok(())
}

/// Adds the marker with the manifest to the files of an attempt. The caller syncs their directory.
pub(super) fn write_marker(files: &dyn CheckpointFiles, directory: &Path, ranks: u32) -> io::Result<()> {
    let marker = directory.join(MARKER_FILE);
    let manifest = manifest::of_tree(files, directory)?;
    files.write(&marker, &marker_bytes(ranks))?;
    manifest::write(files, &marker, &manifest)?;
    mark_as_original(files, &marker)
}

pub(super) fn marker_bytes(ranks: u32) -> Vec<u8> {
    format!("{ranks}\n").into_bytes()
}

/// The start of the attempt whose files are in `directory`.
pub(super) fn start_of(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<SystemTime> {
    Ok(files.status(&directory.with_file_name(BEGUN))?.modified)
}

/// Gives one of the files of an attempt the attribute of an original, with the attempt's start.
pub(super) fn mark_as_original(files: &dyn CheckpointFiles, path: &Path) -> io::Result<()> {
    let start = start_of(files, parent_of(path))?.duration_since(UNIX_EPOCH).unwrap_or_default();
    // On a file system without attributes, `prune` is only more careful.
    let _ = files.set_attribute(path, ORIGINAL_ATTRIBUTE, start.as_nanos().to_string().as_bytes());
    Ok(())
}

/// The start that [`mark_as_original`] has recorded.
pub(super) fn recorded_start(files: &dyn CheckpointFiles, path: &Path) -> Option<SystemTime> {
    let nanoseconds = String::from_utf8(files.attribute(path, ORIGINAL_ATTRIBUTE).ok()??).ok()?.parse().ok()?;
    UNIX_EPOCH.checked_add(Duration::from_nanos(nanoseconds))
}

/// `DIR/.NAME.SUFFIX` for `DIR/NAME`.
pub(super) fn hidden_sibling(path: &Path, suffix: &str) -> io::Result<PathBuf> {
    let name = path.file_name().ok_or_else(|| refused(ErrorKind::InvalidInput, "the path must end in a name"))?;
    let mut hidden = OsString::from(".");
    hidden.push(name);
    hidden.push(".");
    hidden.push(suffix);
    Ok(path.with_file_name(hidden))
}

/// The name and the suffix of `.NAME.SUFFIX`.
pub(super) fn split_hidden(hidden: &OsStr) -> Option<(&OsStr, &str)> {
    let bytes = hidden.as_bytes().strip_prefix(b".")?;
    let dot = bytes.iter().rposition(|byte| *byte == b'.')?;
    Some((OsStr::from_bytes(&bytes[..dot]), str::from_utf8(&bytes[dot + 1..]).ok()?))
}
