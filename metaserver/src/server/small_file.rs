//! Replaces a small file of the data directory, so that a crash leaves the old or the new content.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// Writes `NAME.part`, and renames it. The new content is durable when this returns.
pub(super) fn replace(name: &Path, content: &[u8]) -> io::Result<()> {
    let part = name.with_extension("part");
    let mut file = File::create(&part)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(part, name)?;
    sync_parent(name)
}

/// Durably removes a file, if it exists.
pub(super) fn remove(name: &Path) -> io::Result<()> {
    match fs::remove_file(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_parent(name)),
    }
}

/// Makes the creation or removal of a name durable.
pub(super) fn sync_parent(name: &Path) -> io::Result<()> {
    name.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}
