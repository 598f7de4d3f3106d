//! The limits of the FUSE mount, each with its reason.

/// The kernel's read-ahead unless the mount can raise it.
pub(crate) const DEFAULT_READ_AHEAD_KB: u32 = 128;
/// Fewer descriptors get a warning: a loader with 1,000 cached shards open needs 2,000.
pub(crate) const DESCRIPTORS_MIN: u64 = 4096;
