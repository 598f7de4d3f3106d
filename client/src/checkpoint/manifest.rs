//! Writes and reads the manifest of a checkpoint, and compares it with the files.
//!
//! It lies in extended attributes of the marker, or of the index of a coordinated save. So it is
//! never staged, is replaced together with that file, and adds no name to the directory.

use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use pando_types::delegation::is_conflict_name;
use pando_types::limits::XATTR_VALUE_BYTES_MAX;
use pando_types::manifest::{CheckpointManifest, ManifestFile};

use super::files::{CheckpointFiles, if_present, if_visible};
use super::{INDEX_FILE, MARKER_FILE};

/// With a number from 0, the name of one part. Only the last part is not full.
const ATTRIBUTE_PREFIX: &str = "user.pando.manifest.";
/// 4 MiB, or about 100,000 files. Further files are not recorded.
const PARTS_MAX: usize = 64;
/// The most bytes of an entry besides its path.
const ENTRY_OVERHEAD_BYTES: usize = 16;

/// A file that differs from the manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedFile {
    pub path: PathBuf,
    pub published_bytes: u64,
    /// `None` if the file is missing.
    pub bytes: Option<u64>,
}

impl ChangedFile {
    pub(super) fn lacks_data(&self) -> bool {
        self.bytes < Some(self.published_bytes)
    }
}

/// Lists the files of an attempt, without its marker and its symbolic links. Fails if an entry has
/// not got its name.
pub(super) fn of_tree(files: &dyn CheckpointFiles, top: &Path) -> io::Result<CheckpointManifest> {
    let mut manifest = CheckpointManifest { files: Vec::new(), is_complete: true };
    let mut room = (PARTS_MAX - 1) * XATTR_VALUE_BYTES_MAX;
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        let entries = if_visible(files.list(&top.join(&directory)))?;
        manifest.is_complete &= entries.is_some();
        for entry in entries.into_iter().flatten().filter(|entry| !entry.is_symlink) {
            let path = directory.join(&entry.name);
            if is_conflict_name(entry.name.as_bytes()) {
                let reason = format!("two mounts have created one name; rename or remove {}", top.join(path).display());
                return Err(io::Error::other(reason));
            }
            if entry.is_directory {
                directories.push(path);
            } else if path != Path::new(MARKER_FILE) {
                room = room.saturating_sub(path.as_os_str().len() + ENTRY_OVERHEAD_BYTES);
                if room == 0 {
                    return Ok(CheckpointManifest { is_complete: false, ..manifest });
                }
                let status = if_visible(files.link_status(&top.join(&path)))?;
                manifest.is_complete &= status.is_some();
                manifest.files.extend(status.map(|status| ManifestFile::new(&path, Some(status.size_bytes))));
            }
        }
    }
    Ok(manifest)
}

/// A file system or a file that takes no such attributes leaves the checkpoint without a manifest.
pub(super) fn write(files: &dyn CheckpointFiles, holder: &Path, manifest: &CheckpointManifest) -> io::Result<()> {
    use ErrorKind::{ArgumentListTooLong, PermissionDenied, StorageFull, Unsupported};
    let bytes = manifest.encode();
    let (parts, last) = bytes.as_chunks::<XATTR_VALUE_BYTES_MAX>();
    for (number, part) in parts.iter().map(|part| part.as_slice()).chain([last]).enumerate() {
        match files.set_attribute(holder, &format!("{ATTRIBUTE_PREFIX}{number}"), part) {
            Err(error)
                if matches!(error.kind(), Unsupported | StorageFull | ArgumentListTooLong | PermissionDenied) =>
            {
                break;
            }
            result => result?,
        }
    }
    Ok(())
}

/// `None` for a checkpoint of another writer or of an earlier release, and for most copies.
pub(super) fn read(files: &dyn CheckpointFiles, checkpoint: &Path) -> io::Result<Option<CheckpointManifest>> {
    match read_from(files, &checkpoint.join(INDEX_FILE))? {
        None => read_from(files, &checkpoint.join(MARKER_FILE)),
        found => Ok(found),
    }
}

fn read_from(files: &dyn CheckpointFiles, holder: &Path) -> io::Result<Option<CheckpointManifest>> {
    let mut bytes = Vec::new();
    for number in 0..PARTS_MAX {
        let part =
            if_visible(files.attribute(holder, &format!("{ATTRIBUTE_PREFIX}{number}")))?.flatten().unwrap_or_default();
        bytes.extend_from_slice(&part);
        if part.len() < XATTR_VALUE_BYTES_MAX {
            break;
        }
    }
    Ok(CheckpointManifest::decode(&bytes))
}

/// Skips the files that this user cannot reach.
pub(super) fn changed_files(
    files: &dyn CheckpointFiles,
    checkpoint: &Path,
    manifest: &CheckpointManifest,
) -> io::Result<Vec<ChangedFile>> {
    // A mount then has the attributes of these names without a request for each.
    if_visible(files.list(checkpoint))?;
    let mut changed = Vec::new();
    for file in &manifest.files {
        let path = checkpoint.join(file.path());
        let Some(found) = if_visible(if_present(files.status(&path)))? else { continue };
        let bytes = found.filter(|status| !status.is_directory).map(|status| status.size_bytes);
        if bytes.is_none() || (file.size_bytes.is_some() && bytes != file.size_bytes) {
            changed.push(ChangedFile { path, published_bytes: file.size_bytes.unwrap_or(0), bytes });
        }
    }
    Ok(changed)
}
