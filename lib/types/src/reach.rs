//! The reach of a tree: the slots in which it has, or once had, an inode.
//!
//! Each slot records to which other slots its directories lead. So the reach can be found without
//! asking any shard outside it.

use serde::{Deserialize, Serialize};

use crate::ids::SlotId;

/// A slot to which the directories of another slot lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SlotLink {
    pub slot: SlotId,
    /// The tree continues there, and may lead to further slots.
    pub has_directories: bool,
}

/// The links of some slots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotLinks {
    pub links: Vec<SlotLink>,
    /// One of the slots may lead anywhere: its links are too many, or not all recorded yet.
    pub is_unbounded: bool,
    /// The inodes in the slots themselves.
    pub inodes: u64,
}
