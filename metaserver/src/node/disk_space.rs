//! Measures whether the disk of a node's log and state is nearly full.
//!
//! Not here: refusing commands (`admission/disk_space.rs`).

use std::path::PathBuf;
use std::time::Duration;

use pando_segments::Disk;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a measurement is cached.
const CACHE_TIME: Duration = Duration::from_millis(200);

/// Covers the log's write buffers, and the copy that a compaction makes.
const LOG_HEADROOM_BYTES: u64 = 512 << 20;

/// A cached check for low disk space.
pub struct DiskSpace {
    probe: Box<dyn Fn() -> bool + Send + Sync>,
    cached: Mutex<Option<(Instant, bool)>>,
    folder: Option<PathBuf>,
}

impl DiskSpace {
    /// Checks the disk that holds `folder`.
    pub fn of(folder: PathBuf) -> DiskSpace {
        let probed = folder.clone();
        let probe = move || Disk::of(&probed).is_some_and(|disk| disk.free < disk.reserved / 2);
        DiskSpace { folder: Some(folder), ..DiskSpace::with_probe(probe) }
    }

    /// Uses `probe`, which returns true if space is low.
    pub fn with_probe(probe: impl Fn() -> bool + Send + Sync + 'static) -> DiskSpace {
        DiskSpace { probe: Box::new(probe), cached: Mutex::default(), folder: None }
    }

    pub(crate) fn measure(&self) -> Option<Disk> {
        Disk::of(self.folder.as_ref()?)
    }

    /// Whether the log may take file content. It is purged only after more writes, so a disk that
    /// it has filled would stay full.
    pub(crate) fn has_room_for_content(&self) -> bool {
        self.measure().is_none_or(|disk| disk.free >= disk.reserved + LOG_HEADROOM_BYTES)
    }

    /// Whether space is low. An object store on the same disk refuses file content earlier than
    /// this.
    pub(crate) fn is_low(&self) -> bool {
        let mut cached = self.cached.lock();
        match *cached {
            Some((at, is_low)) if at.elapsed() < CACHE_TIME => is_low,
            _ => {
                let is_low = (self.probe)();
                *cached = Some((Instant::now(), is_low));
                is_low
            }
        }
    }
}
