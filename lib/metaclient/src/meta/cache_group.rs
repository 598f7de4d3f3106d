//! The call that keeps a client in a cache group. Not here: the group (the crate `client`).

use pando_rpc::Pool;
use pando_types::FsError;
use pando_types::cache_group::{MemberChanges, POLL_WAIT, PollCacheGroup};

use super::Meta;
use crate::connection::ROOT_SLOT;

impl Meta {
    #[doc(hidden)]
    pub async fn poll_cache_group(&self, poll: PollCacheGroup) -> Result<MemberChanges, FsError> {
        let connection = self.connection();
        connection
            .call_patiently(ROOT_SLOT, poll, POLL_WAIT * 3 / 2, std::time::Instant::now() + connection.policy.deadline)
            .await
    }

    /// The connections, which know this client's certificates and tenant.
    #[doc(hidden)]
    pub fn pool(&self) -> &Pool {
        self.connection().router.pool()
    }
}
