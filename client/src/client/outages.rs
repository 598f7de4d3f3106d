//! How long a client's calls wait through outages, and what would be lost if it ended now.

use std::time::Duration;

use pando_tasks::OutageWaits;

use super::Client;

impl Client {
    /// Makes calls wait this long for the metadata servers and the object store, before they fail
    /// with EIO. [`Duration::MAX`] is no limit. Only the first call has an effect, and
    /// [`Client::close`] ends it.
    pub fn set_outage_timeout(&self, timeout: Duration) {
        self.waits().set_timeout(timeout);
    }

    #[doc(hidden)]
    pub fn waits(&self) -> &OutageWaits {
        self.meta().supervisor().waits()
    }

    /// Whether accepted data or directory entries are only in this process.
    #[doc(hidden)]
    pub fn has_unsaved_changes(&self) -> bool {
        self.shared.files.any_unsaved() || self.namespace.delegations().has_undelivered()
    }

    /// Saves all accepted changes, and waits through outages for that.
    #[doc(hidden)]
    pub async fn save_changes(&self) -> Result<(), pando_types::FsError> {
        self.check_no_panic()?;
        let committed = self.shared.files.commit_all(|_| true).await;
        self.namespace.delegations().deliver_all().await;
        committed
    }
}
