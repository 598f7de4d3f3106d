//! Detached: a directory without a name whose tree is being removed, or a fragment of one.
//!
//! Key: directory. Value: version, the last name that is removed (empty at first).
//! Invariant: the parent of a detached directory is the root, so walks up the tree end.

use std::ops::ControlFlow;

use pando_types::{FileName, Format, FormatVersion, InodeId, SlotId};

use super::layout::Fields;
use super::slots::Slots;
use super::{KeyKind, after, of_inode, slot_prefix};
use crate::error::Corrupt;
use crate::kv::{KvError, View};

const VERSION: &FormatVersion = Format::Detached.only();

pub fn key(directory: InodeId) -> Vec<u8> {
    of_inode(KeyKind::Detached, directory, 0)
}

/// The number of records in these slots. It costs two seeks for each slot that is in use.
pub(crate) fn count(view: &impl View, slots: &Slots) -> Result<u64, KvError> {
    let mut count = 0;
    for (first, last) in slots.runs() {
        let end = (last.0 + 1).to_be_bytes();
        let mut next = Some(first.0);
        while let Some(from) = next.take().filter(|from| *from <= last.0) {
            view.scan(&from.to_be_bytes(), &end, &mut |key, _| {
                next = key.first_chunk().map(|slot| u32::from_be_bytes(*slot));
                ControlFlow::Break(())
            })?;
            let Some(slot) = next else { break };
            let prefix = slot_prefix(SlotId(slot), KeyKind::Detached);
            view.scan(&prefix, &after(&prefix), &mut |_, _| {
                count += 1;
                ControlFlow::Continue(())
            })?;
            next = Some(slot + 1);
        }
    }
    Ok(count)
}

pub fn encode(done_upto: Option<&FileName>) -> Vec<u8> {
    [&[VERSION.number][..], done_upto.map_or(&[][..], FileName::as_bytes)].concat()
}

pub fn decode(bytes: &[u8]) -> Result<Option<FileName>, Corrupt> {
    let name = Fields::value(Format::Detached, bytes)?.rest();
    let name = (!name.is_empty()).then(|| FileName::new(name)).transpose();
    name.map_err(|_| Corrupt("the record of a detached directory has an invalid name".into()))
}
