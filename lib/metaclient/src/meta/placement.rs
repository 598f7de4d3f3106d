//! An operator's calls about how the cluster heals, grows and shrinks.

use pando_types::placement::{PlacementChange, PlacementSettings, PoolAdvice};
use pando_types::request::{ConfigurePlacement, MergeShards, ReadAdvice, ReserveShards, TakePrivateBlock};
use pando_types::{FsError, InodeId, ShardId, SlotId};

use super::Meta;
use crate::connection::ROOT_SLOT;

impl Meta {
    /// Applies all changes or none, and returns the settings.
    pub async fn configure_placement(&self, changes: Vec<PlacementChange>) -> Result<PlacementSettings, FsError> {
        Ok(self.calls.ask(ROOT_SLOT, ConfigurePlacement { changes }).await?.placement.settings)
    }

    /// Starts to replace two shards by one.
    pub async fn merge_shards(&self, shards: [ShardId; 2]) -> Result<(), FsError> {
        self.calls.ask(ROOT_SLOT, MergeShards { shards }).await
    }

    /// How many nodes each pool needs.
    pub async fn advice(&self) -> Result<Vec<PoolAdvice>, FsError> {
        self.calls.ask(ROOT_SLOT, ReadAdvice).await
    }

    /// A slot for the root of a tree that must share no slot with others.
    #[doc(hidden)]
    pub async fn take_private_slot(&self, pool: String) -> Result<SlotId, FsError> {
        let block = self.calls.ask(ROOT_SLOT, TakePrivateBlock { pool }).await?;
        block.first().map(|(first, _)| *first).ok_or_else(|| FsError::bug("a block has no slots"))
    }

    /// See [`ReserveShards`].
    #[doc(hidden)]
    pub async fn reserve_shards(&self, root: InodeId, pool: Option<String>) -> Result<Option<u64>, FsError> {
        self.calls.ask(ROOT_SLOT, ReserveShards { root, pool }).await
    }

    /// A sentence if a call has lately had to wait for a shard without a majority.
    #[doc(hidden)]
    pub fn met_outage(&self) -> Option<String> {
        self.connection().router.outages.cause_of_delay()
    }

    /// Returns once shard 0 is reported as down, for callers that can do without it.
    #[doc(hidden)]
    pub async fn wait_until_root_is_down(&self) {
        self.connection().router.outages.wait_until_down(ShardId(0)).await;
    }
}
