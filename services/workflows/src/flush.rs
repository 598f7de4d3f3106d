//! Waits until files are in the object store, and not only on the staging disk of their writer.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use pando_client::unnoted;
use pando_types::pando_attributes::StagedBytes;

use crate::attributes;
use crate::error::{PathContext, Result};
use crate::file_walk::{FileCounts, FileWalk, OnWalkEvent, WalkWorker, search_tree};
use crate::limits::WALK_THREADS;
use crate::mount_path::must_be_mounted;

/// Interval between checks of a file that is still staged.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits for a file or a tree. A file that is still staged after `timeout` counts as failed.
pub fn flush(path: &Path, timeout: Duration, on_event: OnWalkEvent) -> Result<FileCounts> {
    must_be_mounted(path)?;
    let deadline = Instant::now().checked_add(timeout);
    FileWalk { threads: WALK_THREADS, skip_missing: true, is_repeatable: true, on_event }
        .run(|visit| search_tree(path, visit), |worker, file| wait_until_stored(worker, file, deadline))
        .context("list", path)
}

fn wait_until_stored(worker: &WalkWorker, path: &Path, deadline: Option<Instant>) -> io::Result<()> {
    let file = unnoted::open(path)?;
    let mut sync_failure = file.sync_all().err();
    loop {
        let StagedBytes { staged, lost } = match attributes::staged(&file) {
            Err(error) if attributes::is_absent(&error) => Err(io::Error::other("it is not in a mount of Pando")),
            result => result,
        }?;
        if lost > 0 {
            return Err(io::Error::other(format!("{} lost with a staging disk", bytes_are(lost))));
        }
        if let Some(error) = sync_failure.take() {
            return attributes::refuse_damaged(path).and(Err(error));
        }
        if staged == 0 {
            worker.count_bytes(file.metadata()?.len());
            return Ok(());
        }
        if deadline.is_some_and(|deadline| Instant::now() > deadline) {
            let message = format!("{} still on a staging disk; `pando status` shows where", bytes_are(staged));
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn bytes_are(count: u64) -> String {
    if count == 1 { "1 byte of it is".into() } else { format!("{count} bytes of it are") }
}
