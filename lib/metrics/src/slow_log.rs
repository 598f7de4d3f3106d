//! Decides which operations get a log line.
//!
//! Invariant: an outage, in which every operation is slow, cannot flood the log.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pando_types::limits::SLOW_LINES_PER_MINUTE_MAX;
use parking_lot::Mutex;

static THRESHOLD: OnceLock<Duration> = OnceLock::new();
static COUNT: AtomicU64 = AtomicU64::new(0);
static MINUTE: Mutex<Minute> = Mutex::new(Minute { began: None, lines: 0, skipped: 0 });

/// Switches the log of slow operations on. The first call counts.
pub fn log_slower_than(threshold: Duration) {
    THRESHOLD.get_or_init(|| threshold);
}

/// How many operations were slow, logged or not.
pub fn slow_operations() -> u64 {
    COUNT.load(Ordering::Relaxed)
}

pub(crate) fn report(time: Duration, line: impl FnOnce() -> String) {
    if THRESHOLD.get().is_none_or(|threshold| time < *threshold) {
        return;
    }
    COUNT.fetch_add(1, Ordering::Relaxed);
    let admitted = MINUTE.lock().admit(Instant::now());
    match admitted {
        None => {}
        Some(0) => tracing::warn!("{}", line()),
        Some(skipped) => tracing::warn!("{}; {skipped} earlier slow operations were not logged", line()),
    }
}

struct Minute {
    began: Option<Instant>,
    lines: u32,
    skipped: u64,
}

impl Minute {
    /// If a line may be written: how many were skipped since the last one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.began.is_none_or(|began| now.duration_since(began) >= Duration::from_secs(60)) {
            (self.began, self.lines) = (Some(now), 0);
        }
        if self.lines == SLOW_LINES_PER_MINUTE_MAX {
            self.skipped += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_limit_are_counted_in_the_next_minute() {
        let (mut minute, now) = (Minute { began: None, lines: 0, skipped: 0 }, Instant::now());
        (0..SLOW_LINES_PER_MINUTE_MAX).for_each(|_| assert_eq!(minute.admit(now), Some(0)));
        assert_eq!([minute.admit(now), minute.admit(now + Duration::from_secs(59))], [None, None]);
        let later = now + Duration::from_secs(60);
        assert_eq!([minute.admit(later), minute.admit(later)], [Some(2), Some(0)]);
    }
}
