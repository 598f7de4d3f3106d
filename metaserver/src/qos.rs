//! The parts of QoS that span shards: fetching the operations of limits, and reporting activity.
//!
//! Not here: the order of one shard's requests (`scheduler/`), limits on bytes.

pub(crate) mod activity;
pub(crate) mod grants;
