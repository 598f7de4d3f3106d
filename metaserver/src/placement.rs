//! Where directories, replicas and leaders go, and how they get there.
//!
//! The shard map describes the target. The planner and the operator change the map, and the leader
//! of each shard then makes its group's slots and voters match it.

pub(crate) mod advice;
pub(crate) mod coordinator;
mod cut;
pub(crate) mod fitness;
#[cfg(test)]
mod fixture_test;
pub(crate) mod healing;
mod leaders;
pub(crate) mod map;
pub(crate) mod membership;
pub(crate) mod merges;
pub(crate) mod mover;
pub(crate) mod planner;
pub(crate) mod pools;
pub(crate) mod resign;
mod resize;
pub(crate) mod settings;
pub(crate) mod shards;
pub(crate) mod slots;
pub(crate) mod survey;
pub(crate) mod voters;
