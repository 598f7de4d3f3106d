//! A client's calls about its cache group. Not here: the group (`group.rs`).

use futures::future::BoxFuture;
use pando_types::pando_attributes::{GroupWarmResult, GroupWarmStep};
use pando_types::{FsError, InodeId};

use super::Client;
use crate::group::config::CacheGroupConfig;

impl Client {
    /// Shares the local cache and the staged segments with the other clients of this tenant that
    /// name the same group, until [`Client::close`]. Call it once, before any file is opened.
    pub fn join_cache_group(&self, config: CacheGroupConfig) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move {
            let name = config.name.clone();
            let joined = self.shared.files.join_group(self.meta(), config).await;
            joined.map_err(|why| FsError::unavailable(format!("the cache group {name} cannot be used: {why}")))
        })
    }

    /// For a client that joins no group: frees what an earlier member has left in the local cache.
    pub fn drop_group_pieces(&self) {
        self.shared.files.drop_pieces();
    }

    #[doc(hidden)]
    pub fn cache_group_name(&self) -> Option<String> {
        self.shared.files.group_name()
    }

    /// Makes the owners fetch the next part of an open file.
    #[doc(hidden)]
    pub fn warm_group(&self, inode: InodeId, step: GroupWarmStep) -> BoxFuture<'_, Result<GroupWarmResult, FsError>> {
        Box::pin(self.shared.files.warm_group(inode, step))
    }
}
