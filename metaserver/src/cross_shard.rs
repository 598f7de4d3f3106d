//! Work that involves several shards, coordinated by the leader of one of them.
//!
//! Invariant: all progress is recorded in the shards' logs, so another leader can finish the work.

mod attempt;
pub(crate) mod away_sessions;
pub(crate) mod change;
pub(crate) mod cut_off;
pub(crate) mod fragments;
pub(crate) mod logged;
pub(crate) mod outcome;
mod predict;
pub(crate) mod purge;
pub(crate) mod removed;
pub(crate) mod schedules;
pub(crate) mod snapshots;
mod unfragment;
