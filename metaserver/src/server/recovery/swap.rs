//! Replaces both databases of a data directory by recovered ones, in one step.
//!
//! Each is built inside the folder of the old one, which may be a disk of its own.
//! Invariant: without the file SWAP the old databases count, and with it the new ones.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::server::damage::{STAGED, set_aside};
use crate::server::data_dir::{DataDir, DataDirError, io_error};
use crate::server::{last_map, small_file};

const NAME: &str = "SWAP";

/// Where the replacement of the database in `folder` is built.
pub(super) fn staged(folder: &Path) -> PathBuf {
    folder.join(STAGED)
}

/// Decides for the new databases, which must be closed and durable.
pub(super) fn commit(directory: &DataDir) -> Result<(), DataDirError> {
    for folder in [directory.state(), directory.log()] {
        small_file::sync_parent(&staged(&folder)).map_err(|error| io_error("sync", &folder, error))?;
    }
    let name = directory.path().join(NAME);
    small_file::replace(&name, &[]).map_err(|error| io_error("write", &name, error))
}

/// Completes a committed swap, or deletes the databases of one that was not committed.
pub(in crate::server) fn finish(directory: &DataDir) -> Result<(), DataDirError> {
    let data = directory.path();
    let name = data.join(NAME);
    let is_committed = name.try_exists().map_err(|error| io_error("read", &name, error))?;
    for folder in [directory.state(), directory.log()] {
        let done = if is_committed { move_in(&folder) } else { discard(&folder) };
        done.map_err(|error| io_error("change the files of", &folder, error))?;
    }
    if is_committed {
        last_map::remove(data).map_err(|error| io_error("write to", data, error))?;
        small_file::remove(&name).map_err(|error| io_error("remove", &name, error))?;
    }
    Ok(())
}

fn discard(folder: &Path) -> io::Result<()> {
    if staged(folder).exists() { fs::remove_dir_all(staged(folder)) } else { Ok(()) }
}

fn move_in(folder: &Path) -> io::Result<()> {
    // This name says that the files beside it are new ones.
    let moving = staged(folder).with_extension("moving");
    if staged(folder).try_exists()? {
        set_aside(folder)?;
        fs::rename(staged(folder), &moving)?;
        small_file::sync_parent(&moving)?;
    }
    if moving.try_exists()? {
        for entry in fs::read_dir(&moving)?.collect::<io::Result<Vec<_>>>()? {
            fs::rename(entry.path(), folder.join(entry.file_name()))?;
        }
        fs::remove_dir(&moving)?;
    }
    small_file::sync_parent(&moving)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The contents of `state/a`, `state/b` and `log/a` after a start on these files.
    fn after_start(old: &[&str], new: &[&str]) -> [String; 3] {
        let data = tempfile::tempdir().unwrap();
        let mut directory = DataDir::open(data.path(), "file:///store", None).unwrap();
        directory.persist().unwrap();
        for (name, content) in old.iter().map(|name| (name, "old")).chain(new.iter().map(|name| (name, "new"))) {
            fs::create_dir_all(data.path().join(name).parent().unwrap()).unwrap();
            fs::write(data.path().join(name), content).unwrap();
        }
        finish(&directory).unwrap();
        assert!(!data.path().join(NAME).exists() && !staged(&directory.log()).exists());
        ["state/a", "state/b", "log/a"].map(|name| fs::read_to_string(data.path().join(name)).unwrap())
    }

    #[test]
    fn crash_at_any_step_leaves_only_old_or_only_new_files() {
        let old = ["state/a", "state/b", "log/a"];
        let new = ["state/recovered/a", "state/recovered/b", "log/recovered/a", NAME];
        assert_eq!(after_start(&old, &new[..3]), ["old"; 3]);
        assert_eq!(after_start(&old, &new), ["new"; 3]);
        assert_eq!(after_start(&old[1..], &new), ["new"; 3]);
        assert_eq!(after_start(&old[2..], &["state/a", "state/recovered.moving/b", new[2], NAME]), ["new"; 3]);
        assert_eq!(after_start(&[], &["state/a", "state/b", "log/a", NAME]), ["new"; 3]);
    }
}
