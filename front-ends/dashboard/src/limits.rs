//! Limits of the dashboard.

use std::time::Duration;

/// The pause between two readings of the status while a page is open. With the page's own pause and
/// the time of a report, an outage shows within two seconds.
pub const STATUS_PAUSE: Duration = Duration::from_millis(400);
/// The pause between all other readings, and the step of the plots: that of a mount's summaries.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The quotas ask every shard, so they are read only while a page is open, and this rarely.
pub const QUOTAS_PAUSE: Duration = Duration::from_secs(15);
/// A page that has not asked for this long counts as closed.
pub const WATCH_TIME: Duration = Duration::from_secs(10);
/// A reading is given up after this time, which is less than that of an HTTP connection.
pub const READ_TIME_MAX: Duration = Duration::from_secs(8);
/// An older reading leaves a gap in the plots.
pub const SAMPLE_AGE_MAX: Duration = Duration::from_secs(12);
/// The samples of an hour. Prometheus is for longer times.
pub const SAMPLES_MAX: usize = 720;
/// The changes that are remembered: several screens.
pub const CHANGES_MAX: usize = 200;
/// The maps of space that are measured at a time. Each may read many names.
pub const SPACE_READINGS_MAX: usize = 2;
/// As many random bytes as in a cluster's token.
pub const TOKEN_BYTES: usize = 16;
