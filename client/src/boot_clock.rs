//! The clock of client leases, delegations and file locks.
//!
//! It goes on while the host is suspended, as the servers' clocks do; `std::time::Instant` stands
//! still then. Not for timeouts of requests.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// A reading of `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BootInstant(Duration);

impl BootInstant {
    pub fn now() -> BootInstant {
        BootInstant(clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has this clock").into())
    }

    pub fn elapsed(self) -> Duration {
        BootInstant::now().saturating_duration_since(self)
    }

    pub fn saturating_duration_since(self, earlier: BootInstant) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    #[cfg(test)]
    pub fn checked_sub(self, time: Duration) -> Option<BootInstant> {
        self.0.checked_sub(time).map(BootInstant)
    }
}
