//! Finds out whether an outage keeps a mount from saving its data.

use std::fs::{File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;
use pando_workflows::mount_status;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A mount reports a failing or silent store within this time.
const REPORT_TIME_MAX: Duration = Duration::from_secs(12);
/// A waiting call notices the end of an outage within this time.
const RETRY_TIME_MAX: Duration = Duration::from_secs(8);

/// What unsaved data waits for, if the next attempt to save it fails too.
pub(super) fn lasting_obstacle(point: &Path) -> Option<String> {
    let begun = Instant::now();
    loop {
        let obstacle = SaveState::read(point).obstacle()?;
        if begun.elapsed() > RETRY_TIME_MAX {
            return Some(obstacle);
        }
        sleep(POLL_INTERVAL);
    }
}

/// The default is that of a mount that does not answer.
#[derive(Default)]
pub(super) struct SaveState {
    /// What calls wait for.
    pub wait: Option<String>,
    has_unsaved_changes: bool,
}

impl SaveState {
    pub fn read(point: &Path) -> SaveState {
        let Ok(sample) = mount_status::metrics(point) else { return SaveState::default() };
        SaveState {
            wait: mount_status::waits(point).into_iter().next(),
            has_unsaved_changes: mount_status::figure(&sample, "unsaved_changes") > 0.0,
        }
    }

    /// Gives a mount with unsaved data the time to save it, or to report an outage.
    pub fn watch(point: &Path, time_max: Duration) -> SaveState {
        let begun = Instant::now();
        loop {
            let state = SaveState::read(point);
            if state.wait.is_some() || !state.has_unsaved_changes || begun.elapsed() > REPORT_TIME_MAX.min(time_max) {
                return state;
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// The wait, if data is unsaved.
    pub fn obstacle(self) -> Option<String> {
        self.wait.filter(|_| self.has_unsaved_changes)
    }
}

/// Reaches a mount after it is detached, and keeps it alive.
pub(super) struct MountRoot(File);

impl MountRoot {
    /// Sends no request to the mount.
    pub fn open(point: &Path) -> Option<MountRoot> {
        OpenOptions::new().read(true).custom_flags(OFlag::O_PATH.bits()).open(point).ok().map(MountRoot)
    }

    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}/", self.0.as_raw_fd()).into()
    }
}
