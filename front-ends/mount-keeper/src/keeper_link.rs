//! A worker's connection to the keeper of its mount, and the messages of both.
//!
//! Not here: what the two do (`keeper.rs`, `worker.rs`).
//! Invariant: a keeper outlives upgrades, so no message ever changes its meaning or loses a field.

pub mod channel;

use std::ffi::OsString;
use std::fs::File;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};

use channel::MessageChannel;

/// The environment variable with a worker's descriptor of the connection.
pub const DESCRIPTOR_VARIABLE: &str = "PANDO_KEEPER_FD";

/// Set if this process is a worker.
pub static KEEPER: OnceLock<MessageChannel> = OnceLock::new();
/// Set while this process is a successor that does not serve yet.
pub static IS_TAKING_OVER: AtomicBool = AtomicBool::new(false);
/// Set if this process is a worker of a supervised keeper, which has sent it with its first order.
pub static MOUNT_LOCK: OnceLock<File> = OnceLock::new();

/// From the keeper to a worker.
#[derive(Serialize, Deserialize)]
pub enum KeeperOrder {
    /// Be the first worker.
    Mount,
    /// The answer to [`WorkerReport::Mounted`]: the mount can be announced.
    Announce,
    /// Prepare to continue this mount. With `must_check`, another worker still serves it.
    Prepare { mount: MountDescription, log: Option<OsString>, must_check: bool },
    /// The last worker has ended. Comes with the FUSE device and the mount's state.
    TakeOver { crashes: u64, replacements: u64 },
    /// Store everything for a successor, and end.
    HandOver,
}

/// From a worker to the keeper.
#[derive(Serialize, Deserialize)]
pub enum WorkerReport {
    /// Comes with the FUSE device and the mount's state.
    Mounted(MountDescription),
    /// Options, servers and store are in order.
    Checked,
    TookOver,
    FailedToStart(String),
    HandedOver,
    RefusedHandOver(String),
    /// The mount ends on purpose.
    Ending,
    /// The output goes to this log from now on.
    Detached(OsString),
    /// For systemd, which listens only to the main process of a unit.
    ServiceState(String),
    /// A successor waits for the servers or the store.
    Waiting,
    /// The rights of a replacement, for [`MountDescription::details`].
    Rights(serde_json::Value),
}

/// The facts of a mount. Only the rights in its details ever change.
#[derive(Clone, Serialize, Deserialize)]
pub struct MountDescription {
    pub point: OsString,
    /// As `major:minor`.
    pub device_number: String,
    pub cluster: String,
    /// Only workers read this.
    pub details: serde_json::Value,
}

/// Sends a report, if this process is a worker. A worker dies with its keeper, so nothing can fail.
pub fn report(report: &WorkerReport, files: &[&File]) {
    if let Some(keeper) = KEEPER.get() {
        keeper.send(report, files).ok();
    }
}

/// Leaves the error of a successor to the keeper. Returns false in any other process.
pub fn report_failed_start(error: impl FnOnce() -> String) -> bool {
    let is_taking_over = IS_TAKING_OVER.load(Ordering::Relaxed);
    // A supervised keeper passes the error of a first worker on to the kubelet.
    if is_taking_over || MOUNT_LOCK.get().is_some() {
        report(&WorkerReport::FailedToStart(error()), &[]);
    }
    is_taking_over
}

/// The process id that users and service managers know: in a worker, that of its keeper.
pub fn main_pid() -> u32 {
    if KEEPER.get().is_some() { std::os::unix::process::parent_id() } else { std::process::id() }
}
