//! Projects over all shards: their table, their usage, their quotas, and moves between them.
//!
//! The leader of shard 0 changes the table and shares out quotas. Each shard's leader gives inodes
//! to their projects and asks for allowances. Not here: the accounts and the checks (engine).
//! Invariant: all durable state is in the shards' logs, so any leader can continue any work.

pub(crate) mod charge;
pub(crate) mod escrow;
pub(crate) mod kept;
pub(crate) mod lifecycle;
pub(crate) mod moves;
pub(crate) mod nesting;
pub(crate) mod old_slots;
pub(crate) mod retag;
pub(crate) mod room;
pub(crate) mod settings;
mod soft_limits;
mod table;
pub(crate) mod unused;
pub(crate) mod usage;

pub(crate) use table::edit;
