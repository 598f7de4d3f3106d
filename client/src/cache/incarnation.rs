//! The file INCARNATION of a cache folder: the incarnation of the cluster that its copies are from.
//!
//! Copies are named by inode and version, which a restored cluster gives out again.
//! Invariant: the file changes only after all copies are durably deleted.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use pando_types::{Incarnation, input};

pub(super) const NAME: &str = "INCARNATION";
const BYTES_MAX: usize = 64;

/// Deletes the copies of another incarnation. The caller holds the lock on the folder.
pub(super) fn enter(folder: &Path, incarnation: Incarnation) -> io::Result<()> {
    if read(folder)? == Some(incarnation) {
        return Ok(());
    }
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && !["lock", NAME].iter().any(|kept| entry.file_name() == *kept) {
            fs::remove_file(entry.path())?;
        }
    }
    File::open(folder)?.sync_all()?;
    let mut file = File::create(folder.join(NAME))?;
    writeln!(file, "{}", incarnation.0)?;
    file.sync_all()?;
    File::open(folder)?.sync_all()
}

/// A folder without the file is of the first incarnation. `None` if the file is damaged.
fn read(folder: &Path) -> io::Result<Option<Incarnation>> {
    match File::open(folder.join(NAME)).and_then(|file| input::read_text(file, BYTES_MAX)) {
        Ok(text) => Ok(text.trim().parse().ok().map(Incarnation)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some(Incarnation::FIRST)),
        Err(error) if input::is_bad_content(&error) => Ok(None),
        Err(error) => Err(error),
    }
}
