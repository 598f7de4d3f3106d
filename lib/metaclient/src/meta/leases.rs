//! Calls about client leases and delegations, for a client that caches.
//!
//! Not here: the state of a delegation and the caches themselves (the crate `client`).

use std::ops::Range;
use std::sync::Arc;

use pando_types::command::Create;
use pando_types::delegation::Delivery;
use pando_types::{Attr, Command, Errno, FeatureLevel, FileName, FsError, InodeId, Reply, ShardId, Timestamp};

use super::Meta;
use crate::calls::Calls;
use crate::connection::ROOT_SLOT;
use crate::leases::{HeldLeases, Moment};
use crate::recall_handler::{RecallHandler, RecallRegistration};
use crate::recall_loop;
use crate::reply::CreatedDirectory;

/// Together they last for many sessions, because each election starts a session's time again.
const RESUMPTIONS_MAX: u32 = 600;
const RESUMPTION_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);

impl Meta {
    /// Passes recalls to `handler` until the result is dropped. Has no effect while the connection
    /// has another handler.
    #[doc(hidden)]
    pub fn handle_recalls(&self, handler: Arc<dyn RecallHandler>) -> RecallRegistration {
        self.connection().recall_handler.register(handler)
    }

    /// Starts the recall loop for a shard, unless it is running.
    #[doc(hidden)]
    pub fn start_recall_loop(&self, shard: ShardId) {
        if let Some(session) = self.connection().sessions.live() {
            recall_loop::start(&self.calls.connection, &session, shard);
        }
    }

    /// Asks the shards for client leases from now on.
    #[doc(hidden)]
    pub async fn enable_leases(&self) -> Result<(), FsError> {
        self.connection().leases.enable();
        self.calls.session(ROOT_SLOT, self.connection().deadline()).await.map(|_| ())
    }

    /// Registers the session with an inode's shard. The shard then asks this client before it frees
    /// a file that another client has unlinked.
    #[doc(hidden)]
    pub async fn join(&self, inode: InodeId) -> Result<(), FsError> {
        self.calls.session(inode.slot(), self.connection().deadline()).await.map(|_| ())
    }

    /// The leases of this client.
    #[doc(hidden)]
    pub fn leases(&self) -> &HeldLeases {
        &self.connection().leases
    }

    /// The directory or fragment whose lease allows caching a lookup sent after `since`.
    #[doc(hidden)]
    pub fn covers_name(&self, parent: InodeId, name: &FileName, since: Moment) -> Option<InodeId> {
        let home = self.connection().fragments.home(parent, name);
        self.covers(home, since).then_some(home)
    }

    /// Whether a lease allows caching attributes of a directory, or of its files, that were
    /// requested after `since`.
    #[doc(hidden)]
    pub fn covers(&self, directory: InodeId, since: Moment) -> bool {
        self.connection().leases.covers(directory, self.shard(directory), since)
    }

    /// Creates a directory. Also returns whether it is delegated to this client.
    #[doc(hidden)]
    pub async fn create_delegated(&self, create: Create) -> Result<(Attr, bool), FsError> {
        let CreatedDirectory { attr, is_delegated } = self.change_names(Command::CreateDelegated(create)).await?;
        Ok((attr, is_delegated))
    }

    /// Asks for the delegation of an existing directory. Also returns its shard's time. EBUSY.
    #[doc(hidden)]
    pub async fn adopt(&self, directory: InodeId) -> Result<(Attr, Timestamp), FsError> {
        self.calls.change(directory.slot(), Command::Adopt { directory }).await
    }

    /// The highest feature level that a server has reported.
    #[doc(hidden)]
    pub fn level(&self) -> FeatureLevel {
        self.connection().router.level()
    }

    /// Reserves inode ids for a delegated directory. ESTALE if the directory is not delegated.
    #[doc(hidden)]
    pub async fn reserve_inodes(&self, directory: InodeId, count: u32) -> Result<Range<u64>, FsError> {
        self.calls.change(directory.slot(), Command::ReserveInodes { directory, count }).await
    }

    /// Like [`Meta::deliver`], for changes without commits whose session may have ended.
    #[doc(hidden)]
    pub async fn deliver_late(&self, delivery: Delivery) -> Result<Vec<Reply>, FsError> {
        let directory = delivery.directory;
        // Without this handle's record, which is that of the delivery.
        let plain = Calls::new(self.calls.connection.clone(), None);
        let mut refusals = 0;
        loop {
            match self.deliver(delivery.clone()).await {
                Err(error) if error.errno == Errno::ESTALE && self.level() >= FeatureLevel::RESUMED_DELEGATIONS => {}
                delivered => return delivered,
            }
            match plain.change::<()>(directory.slot(), Command::ResumeDelegation { directory }).await {
                // The session has ended at another shard, and is about to expire at this one.
                Err(error) if error.errno == Errno::EBUSY && refusals < RESUMPTIONS_MAX => {
                    refusals += 1;
                    tokio::time::sleep(RESUMPTION_PAUSE).await;
                }
                resumed => resumed?,
            }
        }
    }

    /// Sends the changes made below a delegated directory. Returns one reply per change.
    #[doc(hidden)]
    pub async fn deliver(&self, delivery: Delivery) -> Result<Vec<Reply>, FsError> {
        self.calls.change(delivery.directory.slot(), Command::Deliver(Box::new(delivery))).await
    }
}
