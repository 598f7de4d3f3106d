//! The time at which a wait ends. It is passed as an argument to everything that waits.

use std::future::Future;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::Instant;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline {
    start: Instant,
    at: Instant,
}

impl Deadline {
    /// The deadline `wait` from now.
    pub fn after(wait: Duration) -> Deadline {
        let start = Instant::now();
        Deadline { start, at: start + wait }
    }

    /// The remaining time, or zero if the deadline has passed.
    pub fn remaining(&self) -> Duration {
        self.at.saturating_duration_since(Instant::now())
    }

    pub fn passed(&self) -> bool {
        self.remaining().is_zero()
    }

    /// The time since the deadline was created.
    pub fn waited_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    /// Runs the future. Drops it and returns `None` if the deadline passes first.
    pub fn run<T>(&self, future: impl Future<Output = T>) -> impl Future<Output = Option<T>> {
        // An async function would store the future twice in every call in progress.
        tokio::time::timeout_at(self.at, future).map(Result::ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn deadline_ends_a_pending_future() {
        let deadline = Deadline::after(Duration::from_millis(50));
        assert_eq!(deadline.run(async { 7 }).await, Some(7));
        assert_eq!(deadline.run(std::future::pending::<()>()).await, None);
        assert!(deadline.passed());
        assert!(deadline.waited_ms() >= 50);
    }
}
