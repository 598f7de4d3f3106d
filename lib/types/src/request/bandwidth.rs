//! The requests about the bytes of projects: their rates, and the room that quotas leave.

use serde::{Deserialize, Serialize};

use crate::ids::InodeId;
use crate::project::ProjectId;

/// Whether bytes come from the object store or go to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Direction {
    Read,
    Write,
}

/// Asks shard 0 for the right to transfer bytes of a project's files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeBandwidth {
    pub project: ProjectId,
    pub direction: Direction,
    /// 0 only reports `used`.
    pub wanted: u64,
    pub used: BandwidthUse,
}

/// A client's transfers since its last request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BandwidthUse {
    pub bytes: u64,
    /// The number of transfers that waited for a limit.
    pub held_back: u64,
    /// The sum of their waits.
    pub waited_us: u64,
}

/// The answer to [`TakeBandwidth`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BandwidthGrant {
    /// The client's even part of the tightest limit, in bytes per second and at least 1. The
    /// client keeps to it while no server answers. `None` if there is no limit.
    pub share: Option<u64>,
    /// At most the share of [`crate::limits::BANDWIDTH_GRANT_MS`]. It may be 0.
    pub bytes: u64,
    /// How long the client must wait before it uses `bytes`, or asks again.
    pub after_us: u64,
}

/// Tells shard 0 how many bytes a node's shards have committed since its last report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportCommitted {
    /// By the innermost project of the files. At most [`crate::limits::PROJECTS_MAX`].
    pub bytes: Vec<(ProjectId, u64)>,
}

/// Reads how many more bytes fit into the quotas of an inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRoom {
    pub inode: InodeId,
    /// If fewer bytes fit, the servers first free the files that are deleted and closed.
    pub wanted: u64,
}

/// The answer to [`ReadRoom`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaRoom {
    /// `None` if no quota limits the bytes.
    pub bytes: Option<u64>,
}
