//! Opens a staging folder, and finds what earlier processes have left there.
//!
//! Layout: `DIR/CLUSTER` and `DIR/spilled-CLUSTER` are local object stores. Beside them are
//! `DIR/lock`, `DIR/id` and `DIR/count-CLUSTER`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use pando_metaclient::mount_state::{MountState, StateKind};
use pando_segments::{Listed, SegmentError, Store, StoreConfig};
use pando_types::limits::STAGED_PLACE_BYTES_MAX;
use pando_types::{Format, FsError, SegmentId, SessionId};

use super::count::SegmentCount;
use super::saved::{SavedStaging, SegmentFiles};

const LOG_TARGET: &str = "pando_client::file::segments::staging::folder";
/// The location and size of the staging disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Staging {
    /// A folder on a local disk that no other mount uses.
    pub folder: PathBuf,
    /// The limit for the size of all segments in the folder.
    pub bytes_max: u64,
}

/// An opened and locked staging folder.
pub(crate) struct StagingDisk {
    pub(super) staged: Store,
    spilled: Store,
    /// The segments that an earlier process has staged, in the order of their ids. Those that the
    /// last worker of this mount has named are here even if their files are gone.
    pub(crate) left: Vec<Listed>,
    /// The files of those that it has named.
    pub(super) inherited: BTreeMap<SegmentId, SegmentFiles>,
    /// The segments that the last worker of this mount has spilled.
    pub(super) left_spilled: Vec<Listed>,
    /// How many more segments were counted. `None` if the folder has no count.
    pub(super) missing: Option<u64>,
    pub(super) count: Arc<SegmentCount>,
    pub(super) saved: SavedStaging,
    /// The folder of this cluster's staged segments.
    pub(super) folder: PathBuf,
    /// `HOST:FOLDER#ID`: identifies this disk to the servers and in messages.
    pub(super) location: String,
    pub(super) bytes_max: u64,
    /// Holds the lock on the folder.
    _lock: File,
}

impl StagingDisk {
    /// Opens the folder for a cluster. A new mount deletes old spilled segments.
    pub(crate) async fn open(config: &Staging, cluster: &str, state: &MountState) -> Result<StagingDisk, FsError> {
        let folder = config.folder.display().to_string();
        let unusable = |error: &dyn std::fmt::Display| {
            FsError::unavailable(format!("the staging folder {folder} cannot be used: {error}"))
        };
        let spilled = format!("spilled-{cluster}");
        let lock = lock(config).map_err(|error| unusable(&error))?;
        if !state.is_inherited() {
            remove_folder(&config.folder.join(&spilled)).map_err(|error| unusable(&error))?;
        }
        let store = async |cluster: &str| {
            let url = format!("file://{folder}");
            Store::open(&StoreConfig { url, s3_endpoint: None, cluster: cluster.into() }).await
        };
        let open = async |cluster: &str| {
            let store = store(cluster).await?;
            let left: Vec<_> = store.list().try_collect().await?;
            store.sweep_unfinished(Duration::ZERO).await?;
            Ok((store, left))
        };
        let (staged, mut left) = open(cluster).await.map_err(|error: SegmentError| unusable(&error))?;
        let (spilled, left_spilled) = open(&spilled).await.map_err(|error: SegmentError| unusable(&error))?;
        let mut saved = SavedStaging::inherit(state)?;
        let id = id(&config.folder.join("id"), saved.folder_id()).map_err(|error| unusable(&error))?;
        saved.save_folder_id(&id);
        let mut inherited = BTreeMap::new();
        for (listed, files) in saved.inherit_segments()? {
            left.push(listed);
            inherited.insert(listed.0, files);
        }
        left.sort_by_key(|(id, ..)| *id);
        left.dedup_by_key(|(id, ..)| *id);
        let (count, counted) = SegmentCount::open(&config.folder.join(format!("count-{cluster}")));
        let missing = counted.map(|counted| counted.saturating_sub(left.len() as u64));
        if let Some(missing @ 1..) = missing {
            tracing::error!(target: LOG_TARGET,
                folder,
                missing,
                "segments are gone from the staging folder; their bytes are lost unless they have a second copy"
            );
        }
        Ok(StagingDisk {
            staged,
            spilled,
            left,
            inherited,
            left_spilled,
            missing,
            count,
            saved,
            folder: config.folder.join(cluster),
            location: location(&folder, &id),
            bytes_max: config.bytes_max,
            _lock: lock,
        })
    }

    /// Keeps what the mount knows of a folder that this process cannot use.
    pub(crate) fn leave_to_successor(state: &MountState) {
        for kind in [StateKind::StagingFolder, StateKind::StagedSegment] {
            state.inherit_unread(kind).for_each(std::mem::forget);
        }
    }

    pub(super) fn store(&self, is_staged: bool) -> &Store {
        if is_staged { &self.staged } else { &self.spilled }
    }

    pub(super) fn was_left(&self, id: SegmentId) -> bool {
        self.left.binary_search_by_key(&id, |(left, ..)| *left).is_ok()
    }

    /// For a session that an earlier process has not finished.
    pub(super) fn may_have_lost(&self, session: SessionId) -> bool {
        match self.missing {
            Some(missing) => missing > 0,
            None => self.left.iter().all(|(id, ..)| id.session != session),
        }
    }
}

fn location(folder: &str, id: &str) -> String {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let mut place = format!("{}:{folder}", host.trim());
    place.truncate(place.floor_char_boundary(STAGED_PLACE_BYTES_MAX - id.len() - 1));
    format!("{place}#{id}")
}

/// Reads or creates the folder's random id. It distinguishes folders that have the same path and
/// host name. A folder that has vanished under a mount keeps its id, which its session is bound to.
fn id(path: &Path, inherited: Option<&str>) -> io::Result<String> {
    match fs::read_to_string(path) {
        Ok(id) if !id.is_empty() => return Ok(id),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let id = inherited.map_or_else(|| format!("{:08x}", RandomState::new().hash_one(path) as u32), str::to_owned);
    let new = path.with_extension("new");
    File::create(&new)?.write_all(id.as_bytes())?;
    File::open(&new)?.sync_all()?;
    fs::rename(new, path)?;
    Ok(id)
}

fn lock(config: &Staging) -> io::Result<File> {
    fs::create_dir_all(&config.folder)?;
    let lock = crate::folder_lock::acquire(&config.folder)?;
    // Staged bytes exist nowhere else, so an unknown folder is left as it is.
    if let Some(why) = crate::folder_version::unknown(&config.folder, Format::StagingFolder)? {
        return Err(io::Error::other(format!("{why}; mount it once with the Pando that wrote it, or name another")));
    }
    Ok(lock)
}

fn remove_folder(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
