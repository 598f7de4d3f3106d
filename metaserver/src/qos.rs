//! The parts of QoS that know the node and speak to other shards: a request's queue, the grants of
//! operations and bytes, and reports of activity.
//!
//! Not here: the decisions, which need no cluster (`scheduler/`).

pub(crate) mod activity;
pub(crate) mod bandwidth;
pub(crate) mod operations;
pub(crate) mod turn;
