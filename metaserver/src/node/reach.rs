//! Finds the shards that a tree needs, so that its work goes on while others are down.
//!
//! Invariant: a reach only grows, and a search finds all that it had when the search began.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use pando_engine::read;
use pando_types::limits::REACH_SLOTS_MAX;
use pando_types::reach::SlotLinks;
use pando_types::request::ReadSlotLinks;
use pando_types::shard_map::ShardMap;
use pando_types::{Errno, FeatureLevel, FsError, ShardId, SlotId};

use super::LocalNode;

/// The slots in which some trees may have inodes.
pub(crate) struct Reach {
    pub slots: BTreeSet<SlotId>,
    /// Those with directories, and the number of all inodes in them.
    pub directories: BTreeSet<SlotId>,
    pub inodes: u64,
}

impl Reach {
    pub fn shards(&self, map: &ShardMap) -> BTreeSet<ShardId> {
        self.slots.iter().filter_map(|slot| map.shard_of(*slot)).map(|shard| shard.id).collect()
    }
}

/// The shards of one map, for work that concerns every shard that is up.
pub(crate) struct ShardChoice {
    /// With the number of their slots.
    pub asked: BTreeMap<ShardId, u32>,
    pub skipped: Vec<ShardId>,
}

impl LocalNode {
    /// The reach of the trees whose roots are in these slots. `None` if it may be anywhere.
    pub async fn reach(&self, roots: &[SlotId]) -> Result<Option<Reach>, FsError> {
        if self.cluster.level.present() < FeatureLevel::REACH {
            return Ok(None);
        }
        let mut unread = BTreeSet::from_iter(roots.iter().copied());
        let mut reach = Reach { slots: unread.clone(), directories: unread.clone(), inodes: 0 };
        while !unread.is_empty() {
            if reach.slots.len() > REACH_SLOTS_MAX {
                return Ok(None);
            }
            let mut by_shard: BTreeMap<ShardId, Vec<SlotId>> = BTreeMap::new();
            for slot in std::mem::take(&mut unread) {
                by_shard.entry(self.shard_of(slot)?).or_default().push(slot);
            }
            let requests =
                by_shard.into_iter().map(|(shard, slots)| self.ask_for_links(ReadSlotLinks { shard, slots }));
            for found in try_join_all(requests).await? {
                if found.is_unbounded {
                    return Ok(None);
                }
                reach.inodes += found.inodes;
                for link in found.links {
                    reach.slots.insert(link.slot);
                    if link.has_directories && reach.directories.insert(link.slot) {
                        unread.insert(link.slot);
                    }
                }
            }
        }
        Ok(Some(reach))
    }

    async fn ask_for_links(&self, request: ReadSlotLinks) -> Result<SlotLinks, FsError> {
        match self.leader(request.shard) {
            Ok(_) => self.slot_links(request).await,
            Err(_) => self.ask_shard(request.shard, request).await,
        }
    }

    /// Answers a [`ReadSlotLinks`].
    pub async fn slot_links(&self, request: ReadSlotLinks) -> Result<SlotLinks, FsError> {
        if request.slots.len() > REACH_SLOTS_MAX {
            return Err(FsError::user(Errno::E2BIG));
        }
        let replica = self.leading_replica(request.shard)?;
        let found =
            replica.read(|view| Ok((read::slots(view, request.shard)?, read::slot_links(view, &request.slots)?)));
        let (owned, links) = found.await?;
        if !request.slots.iter().all(|slot| owned.has(*slot)) {
            return Err(FsError::unavailable("these files are moving to another shard"));
        }
        Ok(links)
    }

    /// Leaves out the shards that are down. Check those with [`LocalNode::require_outside`].
    pub fn choose_shards(&self, map: &ShardMap) -> ShardChoice {
        let mut asked = map.slot_counts();
        let skipped = self.health().down.iter().copied().filter(|shard| asked.remove(shard).is_some()).collect();
        ShardChoice { asked, skipped }
    }

    /// Fails with the first of the `skipped` shards of `map` that the trees may need.
    pub async fn require_outside(&self, map: &ShardMap, skipped: &[ShardId], roots: &[SlotId]) -> Result<(), FsError> {
        if skipped.is_empty() {
            return Ok(());
        }
        let needed = Box::pin(self.reach(roots)).await?.map(|reach| reach.shards(map));
        let missing = skipped.iter().find(|shard| needed.as_ref().is_none_or(|needed| needed.contains(shard)));
        missing.map_or(Ok(()), |shard| Err(FsError::shard_down(*shard)))
    }
}
