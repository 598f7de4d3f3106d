//! The calls that send and read the summaries of mounts.

use std::time::Instant;

use pando_types::FsError;
use pando_types::mount_summary::{MountOverview, MountSummary, ReadMountOverview, SUMMARY_INTERVAL, SendMountSummary};

use super::Meta;
use crate::connection::ROOT_SLOT;

impl Meta {
    /// Gives up before the next summary is due.
    #[doc(hidden)]
    pub async fn send_mount_summary(&self, summary: MountSummary) -> Result<(), FsError> {
        let deadline = Instant::now() + SUMMARY_INTERVAL / 2;
        self.connection().call(ROOT_SLOT, SendMountSummary { summary }, deadline).await
    }

    /// Only for administrators.
    #[doc(hidden)]
    pub async fn mount_overview(&self) -> Result<MountOverview, FsError> {
        self.calls.ask(ROOT_SLOT, ReadMountOverview).await
    }
}
