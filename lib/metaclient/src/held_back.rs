//! Notes when a server holds this client's calls back, and reports long waits in the log.
//!
//! Not here: repeating the calls (`retry.rs`). Invariant: however many calls wait, the log gets at
//! most one line per [`LOG_INTERVAL`].

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A call is reported once it has waited this long.
const LOG_AFTER: Duration = Duration::from_secs(3);
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The held-back answers of one connection.
#[derive(Default)]
pub(crate) struct HeldBackCalls {
    last_answer: Mutex<Option<Instant>>,
    last_line: Mutex<Option<Instant>>,
}

impl HeldBackCalls {
    /// Records that a call that started at `begun` is held back for the reason in `detail`.
    pub(crate) fn record(&self, begun: Instant, detail: &str) {
        let now = Instant::now();
        *self.last_answer.lock() = Some(now);
        if self.is_line_due(begun, now) {
            tracing::warn!("a call has waited for {} s: {detail}", (now - begun).as_secs());
        }
    }

    /// Moves a deadline to `patience` after the last held-back answer, if that is later.
    pub(crate) fn extend(&self, deadline: Instant, patience: Duration) -> Instant {
        self.last_answer.lock().map_or(deadline, |at| deadline.max(at + patience))
    }

    fn is_line_due(&self, begun: Instant, now: Instant) -> bool {
        let mut last_line = self.last_line.lock();
        let is_due = now >= begun + LOG_AFTER && last_line.is_none_or(|at| now >= at + LOG_INTERVAL);
        if is_due {
            *last_line = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_waits_are_logged_once_per_interval() {
        let (calls, begun) = (HeldBackCalls::default(), Instant::now());
        let due = (0..15).filter(|second| calls.is_line_due(begun, begun + Duration::from_secs(*second)));
        assert_eq!(due.collect::<Vec<_>>(), [3, 8, 13]);
    }
}
