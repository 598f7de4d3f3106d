//! Starts, expires and ends the grace time of soft limits.

use std::time::Duration;

use pando_types::Timestamp;
use pando_types::project::{Amount, Limit, Quota, SoftExcess};

/// The quota with the excesses that this usage gives it at this time.
pub(super) fn follow(quota: Quota, used: Amount, now: Timestamp) -> Quota {
    let follow = |limit: Limit, used: u64| {
        let excess = limit.soft.filter(|soft| used > *soft).map(|_| {
            // A start that a wrong clock has put in the future must not stop the grace time.
            let since = limit.excess.map(|excess| excess.since).filter(|since| !since.is_far_after(now)).unwrap_or(now);
            SoftExcess { since, is_expired: now >= since.plus(Duration::from_secs(quota.grace_seconds)) }
        });
        Limit { excess, ..limit }
    };
    Quota { bytes: follow(quota.bytes, used.bytes), inodes: follow(quota.inodes, used.inodes), ..quota }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn soft_limit_is_hard_from_the_end_of_the_grace_time_until_usage_is_below_it() {
        let at = |seconds: i64| Timestamp(seconds * 1_000_000_000);
        let bytes = Limit { hard: Some(100), soft: Some(10), excess: None };
        let mut quota = Quota { bytes, grace_seconds: 60, ..Quota::default() };
        // The clock is far ahead at 9000, and is then set right.
        let steps = [(10, 0, 100), (11, 5, 100), (50, 64, 100), (50, 65, 10), (10, 66, 100), (11, 9000, 100)];
        for (used, time, limit) in steps.into_iter().chain([(11, 70, 100), (11, 130, 10)]) {
            quota = follow(quota, Amount::bytes(used), at(time));
            assert_eq!(quota.bytes.in_force(), Some(limit), "{used} bytes at {time}");
        }
    }
}
