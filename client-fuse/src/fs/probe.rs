//! A mount's metrics and its readiness.
//!
//! Invariant: neither goes through the kernel, so both are answered while the mount hangs.

use std::sync::Weak;

use pando_client::Client;
use pando_metrics::Page;
use pando_types::FsError;

use super::Fs;

/// Looks at a mount without keeping it alive.
#[derive(Debug, Clone)]
pub struct MountProbe(pub(crate) Weak<Fs<Client>>);

impl MountProbe {
    /// Adds the mount's series to a scrape.
    pub fn add_metrics(&self, page: &mut Page) {
        if let Some(fs) = self.0.upgrade() {
            fs.volume.add_metrics(page, fs.inodes.len());
            fs.read_ahead.add_metric(page);
        }
    }

    /// Succeeds if the leader of every shard answers. The caller sets the deadline.
    pub async fn check_ready(&self) -> Result<(), FsError> {
        let client = self.0.upgrade().map(|fs| fs.volume.clone()).ok_or_else(|| FsError::unavailable("unmounted"))?;
        client.meta().totals().await.map(drop)
    }
}
