//! LinkSlots: adds the links that no dentry adds by itself.

use pando_types::reach::SlotLink;
use pando_types::{Errno, Reply, SlotId};

use super::OpError;
use crate::keys::slot_link;
use crate::kv::View;
use crate::txn::Txn;

/// EINVAL for a link to a slot that does not exist.
pub(super) fn add<V: View>(txn: &mut Txn<'_, V>, slot: SlotId, links: &[SlotLink]) -> Result<Reply, OpError> {
    if !txn.owns(slot) {
        return Ok(Reply::Elsewhere);
    }
    if links.iter().any(|link| link.slot.0 >= SlotId::COUNT) {
        return Err(Errno::EINVAL.into());
    }
    for link in links {
        txn.put(slot_link::key(slot, *link), slot_link::encode());
    }
    Ok(Reply::Done)
}
