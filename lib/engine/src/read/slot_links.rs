//! Reads to which other slots the directories of a slot lead.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use pando_types::limits::REACH_SLOTS_MAX;
use pando_types::reach::{SlotLink, SlotLinks};
use pando_types::{ShardId, SlotId};

use super::admin::{collect, each_slot, usage};
use crate::error::{Corrupt, ReadError};
use crate::keys::dentry::Dentry;
use crate::keys::inode::{self, Inode};
use crate::keys::{self, KeyKind, after, slot_link};
use crate::kv::View;

/// The recorded links of these slots.
pub fn slot_links(view: &impl View, slots: &[SlotId]) -> Result<SlotLinks, ReadError> {
    let mut links = BTreeSet::new();
    let mut inodes = 0;
    for slot in slots {
        let prefix = keys::slot_prefix(*slot, KeyKind::SlotLink);
        links.extend(collect(view, &prefix, &after(&prefix), REACH_SLOTS_MAX, |key, _| slot_link::parse(key))?);
        if links.len() >= REACH_SLOTS_MAX || view.get(&slot_link::complete_key(*slot))?.is_none() {
            return Ok(SlotLinks { is_unbounded: true, ..SlotLinks::default() });
        }
        inodes += usage(view, *slot)?.inodes;
    }
    Ok(SlotLinks { links: links.into_iter().collect(), is_unbounded: false, inodes })
}

/// The shard's slots that are from before links were recorded.
pub fn unlinked_slots(view: &impl View, shard: ShardId) -> Result<Vec<SlotId>, ReadError> {
    let mut slots = Vec::new();
    each_slot(view, shard, |slot| {
        if view.get(&slot_link::complete_key(slot))?.is_none() {
            slots.push(slot);
        }
        Ok(true)
    })?;
    Ok(slots)
}

/// The links to other slots that a slot must have. Reads all its inodes and dentries.
pub fn needed_links(view: &impl View, slot: SlotId) -> Result<BTreeSet<SlotLink>, ReadError> {
    let from = keys::slot_prefix(slot, KeyKind::Inode);
    let until = after(&keys::slot_prefix(slot, KeyKind::Dentry));
    let mut links = BTreeSet::new();
    let mut result = Ok(());
    view.scan_uncached(&from, &until, &mut |key, value| {
        result = add_links(key, value, &mut links);
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    result?;
    links.retain(|link| link.slot != slot);
    Ok(links)
}

fn add_links(key: &[u8], value: &[u8], links: &mut BTreeSet<SlotLink>) -> Result<(), Corrupt> {
    if !inode::is_key(key) {
        links.insert(Dentry::decode(value)?.slot_link());
    } else if let Some(map) = Inode::decode(value)?.map()? {
        links.extend(map.parts.iter().map(|part| SlotLink { slot: part.slot(), has_directories: true }));
    }
    Ok(())
}
