//! The files that a shard keeps for a client that waits through outages, also after its session has
//! expired. Such a client may only be cut off, and may still have removed files open.

use serde::{Deserialize, Serialize};

use crate::ids::InodeId;

/// The files that one client may have open in one shard.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptFiles {
    /// Ranges of inode ids, each from its first id to the one after its last.
    pub listed: Vec<(InodeId, InodeId)>,
    /// The client may have any other file open too.
    pub has_unlisted: bool,
}

impl KeptFiles {
    /// The record of a new session.
    pub const UNKNOWN: KeptFiles = KeptFiles { listed: Vec::new(), has_unlisted: true };

    /// Adds the files of another record of the same client.
    pub fn merge(&mut self, other: KeptFiles) {
        self.listed.extend(other.listed);
        self.listed.sort_unstable();
        self.listed.dedup();
        self.has_unlisted |= other.has_unlisted;
    }
}
