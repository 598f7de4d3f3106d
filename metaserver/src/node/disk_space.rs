//! Measures whether the disk of a node's log and state is nearly full.
//!
//! Not here: refusing commands (`admission/disk_space.rs`).

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pando_segments::Disk;
use tokio::time::Instant;

/// How long a measurement is cached.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// A cached check for low disk space.
pub struct Room {
    look: Box<dyn Fn() -> bool + Send + Sync>,
    seen: Mutex<Option<(Instant, bool)>>,
}

impl Room {
    /// Checks the disk that holds `folder`.
    pub fn of(folder: PathBuf) -> Room {
        Room::told_by(move || Disk::of(&folder).is_some_and(|disk| disk.free < disk.reserved / 2))
    }

    /// Uses `probe`, which returns true if space is low.
    pub fn told_by(look: impl Fn() -> bool + Send + Sync + 'static) -> Room {
        Room { look: Box::new(look), seen: Mutex::default() }
    }

    /// Whether space is low. An object store on the same disk refuses file content earlier than
    /// this.
    pub(crate) fn is_short(&self) -> bool {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        match *seen {
            Some((at, is_short)) if at.elapsed() < LOOK_INTERVAL => is_short,
            _ => {
                let is_short = (self.look)();
                *seen = Some((Instant::now(), is_short));
                is_short
            }
        }
    }
}
