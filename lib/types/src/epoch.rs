//! Two logical clocks: the version of the shard map and the snapshot clock.

use serde::{Deserialize, Serialize};

/// Version of the shard map. A request carries the one it was routed by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct MapEpoch(pub u64);

/// The snapshot clock. Each snapshot ends a generation, and each record stores the generation of
/// its last write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Generation(pub u64);

impl Generation {
    /// The generation of a cluster without snapshots.
    pub const FIRST: Generation = Generation(1);
    /// The highest generation that history keys can hold.
    pub const LAST: Generation = Generation((1 << 56) - 1);

    /// The generation after this one.
    pub fn next(self) -> Generation {
        Generation(self.0.saturating_add(1))
    }
}
