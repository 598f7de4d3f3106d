//! Follows the parents of a directory within one shard, to tell whether its tree is removed.
//!
//! Not here: going on in other shards (metaserver).

use pando_types::limits::ANCESTORS_PER_RENAME_MAX;
use pando_types::request::Ancestry;
use pando_types::{InodeId, ProjectId, Projects};

use crate::error::EngineError;
use crate::keys::inode::{self, DETACHED, Head};
use crate::keys::slots::Slots;
use crate::kv::View;

/// Where the way up from a directory ends. A tenant's root is never removed, so the way ends there.
pub fn ancestry(
    view: &impl View,
    slots: &Slots,
    projects: &Projects,
    directory: InodeId,
) -> Result<Ancestry, EngineError> {
    let mut at = directory;
    for _ in 0..ANCESTORS_PER_RENAME_MAX {
        let is_tenant_root = projects.get(ProjectId::of(at)).is_some_and(|row| row.tenant.is_some());
        if at == InodeId::ROOT || is_tenant_root {
            break;
        }
        if !slots.has(at.slot()) {
            return Ok(Ancestry::Continues(at));
        }
        let Some(value) = view.get(&inode::key(at))? else { return Ok(Ancestry::Removed(at)) };
        let (head, _) = Head::decode(&value)?;
        if !head.is_dir() {
            break;
        }
        if head.flags & DETACHED != 0 {
            return Ok(Ancestry::Removed(at));
        }
        at = head.parent;
    }
    Ok(Ancestry::Attached)
}
