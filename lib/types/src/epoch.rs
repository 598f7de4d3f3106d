//! Logical clocks: the version of the shard map, the snapshot clock, and the cluster's incarnation.

use serde::{Deserialize, Serialize};

/// Version of the shard map. A request carries the one it was routed by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct MapEpoch(pub u64);

/// Changes whenever the cluster goes back to an earlier state, and then gives out inode ids again.
/// It is the time of that restore in nanoseconds, so two restores of one backup differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// The incarnation of a cluster that has never gone back.
    pub const FIRST: Incarnation = Incarnation(0);

    /// The incarnation that follows this one at a time. It is greater even if the clock is wrong.
    pub fn next_at(self, time_ns: i64) -> Incarnation {
        Incarnation(self.0.saturating_add(1).max(u64::try_from(time_ns).unwrap_or(0)))
    }
}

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
