//! The clock of client leases, delegations and file locks.
//!
//! It keeps running while the host is suspended, as the servers' clocks do; `std::time::Instant`
//! does not. Request timeouts do not use it.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// A reading of `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BootInstant(Duration);

impl BootInstant {
    pub fn now() -> BootInstant {
        BootInstant(clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has this clock").into())
    }

    pub(crate) fn since_boot(self) -> Duration {
        self.0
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs itself again in a time namespace whose clocks are those after a day of suspension.
    #[test]
    fn suspended_time_is_counted() {
        const BEFORE: &str = "PANDO_TEST_SECONDS_BEFORE";
        if let Ok(before) = std::env::var(BEFORE) {
            let before = BootInstant(Duration::from_secs(before.parse().unwrap()));
            return assert!(before.elapsed() >= Duration::from_secs(86_400));
        }
        let output = std::process::Command::new("unshare")
            .args(["--user", "--map-root-user", "--time", "--fork", "--boottime", "86400"])
            .arg(std::env::current_exe().unwrap())
            .arg("suspended_time_is_counted")
            .env(BEFORE, BootInstant::now().0.as_secs().to_string())
            .output()
            .unwrap();
        assert!(!output.stderr.starts_with(b"unshare:"), "SKIPPED: this test needs time namespaces");
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    }
}
