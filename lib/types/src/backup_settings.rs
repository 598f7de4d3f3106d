//! The settings of a cluster's backup and scrub. They are part of the shard map, so that they do
//! not depend on which node leads.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Pruned checkpoints are huge, and each restore point holds the bytes that were deleted after it.
const KEEP_DEFAULT: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSettings {
    pub keep: BackupKeep,
    /// `None` means the cluster's object store.
    pub store: Option<Box<StoreAddress>>,
    /// The bytes a second that each node's scrub reads. 0 switches it off.
    pub scrub_rate: u64,
    /// The cluster comes from a restore that is not accepted yet, so it deletes no segment.
    pub is_unaccepted: bool,
}

/// How far back the cluster can be restored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupKeep {
    /// An hour, unless `pando gc` wants the space.
    #[default]
    Default,
    Seconds(u32),
    /// There is no backup.
    Off,
}

/// An object store, without credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreAddress {
    pub url: String,
    pub s3_endpoint: Option<String>,
}

/// The settings that a server's configuration names. `None` leaves the cluster's as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupChange {
    pub keep: Option<BackupKeep>,
    pub store: Option<Option<StoreAddress>>,
    pub scrub_rate: Option<u64>,
}

impl BackupKeep {
    pub fn time(self) -> Duration {
        match self {
            BackupKeep::Default => KEEP_DEFAULT,
            BackupKeep::Seconds(seconds) => Duration::from_secs(seconds.into()),
            BackupKeep::Off => Duration::ZERO,
        }
    }
}

impl BackupSettings {
    /// Returns whether a setting has changed.
    pub fn apply(&mut self, change: &BackupChange) -> bool {
        let before = self.clone();
        self.keep = change.keep.unwrap_or(self.keep);
        self.scrub_rate = change.scrub_rate.unwrap_or(self.scrub_rate);
        if let Some(store) = &change.store {
            self.store = store.clone().map(Box::new);
        }
        *self != before
    }
}
