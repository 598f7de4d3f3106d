//! A token bucket that can go into debt. A token is an operation or a byte.
//!
//! Pure: the caller passes the time. Not here: who gets the tokens (`rate_limiter.rs`).
//! Invariant: after a refill, the bucket has saved at most the time that the refill allows.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct TokenBucket {
    /// Tokens per second; at least 1.
    rate: u64,
    /// When the rate has paid for all tokens so far. It is in the past if the bucket has saved. It
    /// is a time, so that a lower rate does not inherit the tokens of a higher one.
    paid_at: Instant,
}

impl TokenBucket {
    /// A bucket that has saved its rate for the time `saved`.
    pub fn new(rate: u64, saved: Duration, now: Instant) -> TokenBucket {
        TokenBucket { rate: rate.max(1), paid_at: now.checked_sub(saved).unwrap_or(now) }
    }

    pub fn rate(&self) -> u64 {
        self.rate
    }

    /// Sets the rate of later charges, and drops the savings above `saved_max`.
    pub fn refill(&mut self, rate: u64, saved_max: Duration, now: Instant) {
        let full = TokenBucket::new(rate, saved_max, now);
        self.rate = full.rate;
        self.paid_at = self.paid_at.max(full.paid_at);
        debug_assert!(now.saturating_duration_since(self.paid_at) <= saved_max);
    }

    pub fn charge(&mut self, tokens: u64) {
        self.paid_at += Duration::from_secs_f64(tokens as f64 / self.rate as f64);
    }

    /// The time until all tokens so far are paid for.
    pub fn debt(&self, now: Instant) -> Duration {
        self.paid_at.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn idle_bucket_saves_only_what_the_refill_allows() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(10, Duration::ZERO, start);
        let later = start + 60 * SECOND;
        bucket.refill(10, SECOND, later);
        bucket.charge(30);
        assert_eq!(bucket.debt(later), 2 * SECOND);
    }

    #[test]
    fn lower_rate_inherits_the_time_of_a_debt_and_not_its_tokens() {
        let now = Instant::now();
        let mut bucket = TokenBucket::new(1000, Duration::ZERO, now);
        bucket.charge(1000);
        bucket.refill(1, SECOND, now);
        bucket.charge(1);
        assert_eq!(bucket.debt(now), 2 * SECOND);
    }
}
