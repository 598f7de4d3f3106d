//! Notices that the host was suspended: the clock that times the leader lease stands still then.
//!
//! Not here: a paused virtual machine whose clocks all stand still. Only
//! [`RaftOptions::confirm_reads`](crate::RaftOptions::confirm_reads) is safe against that.

use std::sync::Arc;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::SUSPENSION_IGNORED;

/// Returns the total time for which the host has been suspended since it booted.
pub type SuspendedTime = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The [`SuspendedTime`] of this host. A delay between the two readings only makes it smaller.
pub(crate) fn of_host() -> Duration {
    let read = |clock| Duration::from(clock_gettime(clock).expect("Linux has both clocks"));
    read(ClockId::CLOCK_BOOTTIME).saturating_sub(read(ClockId::CLOCK_MONOTONIC))
}

/// The host's suspended time at the last reading, and when it last grew.
#[derive(Default)]
pub(crate) struct Suspensions(Mutex<(Duration, Option<Instant>)>);

impl Suspensions {
    /// Whether a suspension was noticed within `period`. `suspended` is the host's current total.
    pub fn any_within(&self, period: Duration, suspended: Duration) -> bool {
        let (seen, noticed) = &mut *self.0.lock();
        if suspended > *seen + SUSPENSION_IGNORED {
            (*seen, *noticed) = (suspended, Some(Instant::now()));
        }
        noticed.is_some_and(|at| at.elapsed() <= period)
    }
}
