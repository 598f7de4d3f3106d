//! Limits of the driver.

use std::time::Duration;

/// The connections that are served at a time. The kubelet opens one for each call.
pub const CONNECTIONS_MAX: usize = 512;
/// Largest request, in bytes. A Secret of Kubernetes has at most 1 MiB.
pub const REQUEST_BYTES_MAX: usize = 2 << 20;
/// The operations that run at a time: more than the sidecars' workers, or the pods of a node.
pub const OPERATIONS_MAX: usize = 256;
/// The errors that are kept for callers whose deadline had passed.
pub const LATE_ERRORS_MAX: usize = 256;
/// During an outage a mount answers `statfs` within 10 s. It does not while it has no worker.
pub const STATS_TIME_MAX: Duration = Duration::from_secs(12);
/// The mounts that are removed from one target. Each failed try of a crashed kubelet may leave one.
pub const STACKED_MOUNTS_MAX: usize = 16;
/// The limit of the specification for the name of a driver.
pub const DRIVER_NAME_BYTES_MAX: usize = 63;
