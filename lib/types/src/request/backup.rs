//! The requests about the backup. All but [`ReadChain`] go to the leader of shard 0.

use serde::{Deserialize, Serialize};

use crate::backup::BackupChain;
use crate::backup_settings::BackupChange;
use crate::epoch::Generation;
use crate::error::FsError;
use crate::ids::ShardId;

/// Makes a restore point now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MakeRestorePoint {
    /// The point shares no object with earlier ones.
    pub is_full: bool,
}

/// Lets a restored cluster delete segments. The answer is whether it has waited for that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptRestore;

/// Keeps all restore points for the next minute, because one is being read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinRestorePoints;

/// Applies the settings of a node that has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigureBackup {
    pub change: BackupChange,
}

/// Applies the settings that an administrator gives. The answer is the new map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetBackup {
    pub change: BackupChange,
}

/// Starts to give up the points before a generation, for `pando gc`. The answer is the generation
/// that is released so far, or `None` if the points must stay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseSegments {
    pub died: Generation,
}

/// Asks a shard's leader how much of the shard is in the backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadChain {
    pub shard: ShardId,
    /// A hash of the store, the key and the incarnation, on which both nodes must agree.
    pub scope: u64,
    /// The last chain that the sender has seen. A new leader continues it.
    pub known: Option<Box<BackupChain>>,
    /// No restore point needs a segment that has died in this generation or before.
    pub released: Generation,
    pub order: ChainOrder,
}

/// What the receiver of a [`ReadChain`] does first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainOrder {
    Nothing,
    /// Begin a chain if there is none, and store the log until it reaches this generation.
    Reach(Generation),
    /// Give up the chain.
    Stop,
}

/// The answer to [`ReadChain`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainReport {
    /// `None` until an image is stored.
    pub chain: Option<BackupChain>,
    /// The shard has had no change after this generation.
    pub changed_in: Generation,
    /// The bytes of the dead segments that are not released; 0 while they are counted.
    pub held_bytes: u64,
    /// Why the last upload has failed.
    pub failure: Option<FsError>,
}
