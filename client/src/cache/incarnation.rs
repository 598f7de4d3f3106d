//! The file INCARNATION of a cache folder: the history of the cluster that its copies are from.
//!
//! Copies are named by inode and version, which a restored cluster gives out again. So does a copy
//! of a cluster that has its own copy of the store, and no server notices that.
//! Invariant: the file changes only after all copies of another history are durably deleted.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use pando_types::request::MountInfo;
use pando_types::{Incarnation, input};

pub(super) const NAME: &str = "INCARNATION";
/// The folder of the pieces that a member holds for its cache group.
pub(super) const PIECES: &str = "pieces";
const BYTES_MAX: usize = 128;

/// Tells one history of a cluster from another. The file has one line for each field.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClusterHistory {
    incarnation: Incarnation,
    /// The inode number and the birth time of a store that is a directory. Empty if unknown.
    store: String,
}

impl ClusterHistory {
    pub(crate) fn of(info: &MountInfo) -> ClusterHistory {
        let folder = info.object_store.strip_prefix("file://").map(|store| Path::new(store).join(&info.cluster));
        let store = folder.and_then(|folder| fs::metadata(folder).ok()).map(|folder| {
            let born = folder.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            format!("{} {}", folder.ino(), born.unwrap_or_default().as_nanos())
        });
        ClusterHistory { incarnation: info.incarnation, store: store.unwrap_or_default() }
    }

    fn continues(&self, earlier: &ClusterHistory) -> bool {
        self.incarnation == earlier.incarnation && (earlier.store.is_empty() || earlier.store == self.store)
    }
}

/// Deletes the copies of another history. The caller holds the lock on the folder.
pub(super) fn enter(folder: &Path, present: &ClusterHistory) -> io::Result<()> {
    match read(folder)? {
        Some(earlier) if earlier == *present => return Ok(()),
        Some(earlier) if present.continues(&earlier) => {}
        _ => delete_copies(folder)?,
    }
    let mut file = File::create(folder.join(NAME))?;
    write!(file, "{}\n{}\n", present.incarnation.0, present.store)?;
    file.sync_all()?;
    File::open(folder)?.sync_all()
}

pub(super) fn delete_pieces(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder.join(PIECES)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn delete_copies(folder: &Path) -> io::Result<()> {
    delete_pieces(folder)?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && !["lock", NAME].iter().any(|kept| entry.file_name() == *kept) {
            fs::remove_file(entry.path())?;
        }
    }
    File::open(folder)?.sync_all()
}

/// A folder without the file is of the first incarnation. `None` if the file is damaged.
fn read(folder: &Path) -> io::Result<Option<ClusterHistory>> {
    match File::open(folder.join(NAME)).and_then(|file| input::read_text(file, BYTES_MAX)) {
        Ok(text) => Ok(parse(&text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some(ClusterHistory::default())),
        Err(error) if input::is_bad_content(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

fn parse(text: &str) -> Option<ClusterHistory> {
    let (incarnation, store) = text.split_once('\n')?;
    Some(ClusterHistory { incarnation: Incarnation(incarnation.parse().ok()?), store: store.trim().into() })
}
