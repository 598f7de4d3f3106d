//! Starts, expires and ends the grace time of soft limits, and says what ends a refusal.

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

/// How far the usage must fall for a growth to be allowed. A limit stops only a growth that adds to
/// it, and a soft limit stops none once the usage is within it again.
pub(super) fn lacking(quota: &Quota, used: Amount, growth: Amount) -> Amount {
    Amount {
        inodes: lacking_under(quota.inodes, used.inodes, growth.inodes),
        bytes: lacking_under(quota.bytes, used.bytes, growth.bytes),
    }
}

fn lacking_under(limit: Limit, used: u64, growth: u64) -> u64 {
    if growth == 0 {
        return 0;
    }
    let above_hard = limit.hard.map_or(0, |hard| used.saturating_add(growth).saturating_sub(hard));
    let above_in_force = limit.in_force().map_or(0, |in_force| used.saturating_sub(in_force));
    above_hard.max(above_in_force)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_lacks_what_is_above_the_hard_limit_or_keeps_the_soft_one_in_force() {
        let lacking_bytes = |is_expired, used, growth| {
            let excess = Some(SoftExcess { since: Timestamp(0), is_expired });
            let quota = Quota { bytes: Limit { hard: Some(100), soft: Some(10), excess }, ..Quota::default() };
            lacking(&quota, Amount::bytes(used), Amount { inodes: 1, bytes: growth })
        };
        assert_eq!(lacking_bytes(false, 15, 50), Amount::ZERO);
        assert_eq!(lacking_bytes(false, 15, 90), Amount::bytes(5));
        assert_eq!(lacking_bytes(true, 15, 50), Amount::bytes(5));
        assert_eq!(lacking_bytes(true, 15, 95), Amount::bytes(10));
        assert_eq!(lacking_bytes(true, 10, 50), Amount::ZERO);
        assert_eq!(lacking_bytes(true, 200, 0), Amount::ZERO);
    }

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
