//! The number of segments in a staging folder, by which the next mount notices that some are gone.
//!
//! Invariant: the number rises after a segment is written, and falls before one is deleted. It is
//! not synced, so after a power failure it may be off in either direction.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use pando_types::input;
use parking_lot::Mutex;

const LOG_TARGET: &str = "pando_client::file::segments::staging::count";
/// The number has this width, so that each write replaces all of it.
const DIGITS: usize = 20;

pub(super) struct SegmentCount {
    /// `None` on a disk that has no room for it. Such a disk must still be uploaded.
    file: Option<Mutex<File>>,
    latest: AtomicU64,
}

impl SegmentCount {
    /// Also returns the number that the last mount has left.
    pub fn open(path: &Path) -> (Arc<SegmentCount>, Option<u64>) {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path).ok();
        let text = file.as_ref().and_then(|file| input::read_text(file, DIGITS + 1).ok());
        let left = text.and_then(|text| text.trim().parse().ok());
        (Arc::new(SegmentCount { file: file.map(Mutex::new), latest: AtomicU64::new(left.unwrap_or(0)) }), left)
    }

    /// The last call wins, in whatever order the results are awaited.
    pub fn save(self: &Arc<Self>, segments: u64) -> impl Future<Output = ()> + use<> {
        let is_changed = self.latest.swap(segments, SeqCst) != segments;
        let count = self.clone();
        let writing = is_changed.then(|| tokio::task::spawn_blocking(move || count.write()));
        async move {
            if let Some(writing) = writing {
                let _ = writing.await;
            }
        }
    }

    fn write(&self) {
        let Some(file) = self.file.as_ref().map(Mutex::lock) else { return };
        let text = format!("{:0DIGITS$}\n", self.latest.load(SeqCst));
        if let Err(error) = file.write_all_at(text.as_bytes(), 0) {
            tracing::debug!(target: LOG_TARGET, %error, "the number of staged segments is not saved");
        }
    }
}
