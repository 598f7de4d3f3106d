//! SlotLink: a directory of this slot has, or once had, an entry or a fragment in another slot.
//!
//! Key: slot, the other slot as id, and 1 if the entry is a directory or else 0. Value: version.
//! Invariant: a slot that has a link to itself has all its links. Links are never removed.

use pando_types::reach::SlotLink;
use pando_types::{Format, FormatVersion, SlotId};

use super::{KeyKind, prefix, split};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::SlotLink.only();

pub fn key(from: SlotId, link: SlotLink) -> Vec<u8> {
    let mut key = prefix(from.0, KeyKind::SlotLink, link.slot.0.into(), 1);
    key.push(link.has_directories.into());
    key
}

/// The key of a slot's link to itself.
pub fn complete_key(slot: SlotId) -> Vec<u8> {
    key(slot, SlotLink { slot, has_directories: true })
}

pub fn parse(key: &[u8]) -> Result<SlotLink, Corrupt> {
    match split(key)? {
        (_, _, id, [flag @ (0 | 1)]) if id < u64::from(SlotId::COUNT) => {
            Ok(SlotLink { slot: SlotId(id as u32), has_directories: *flag == 1 })
        }
        _ => Err(Corrupt("a slot link has an invalid key".into())),
    }
}

pub fn encode() -> Vec<u8> {
    vec![VERSION.number]
}
