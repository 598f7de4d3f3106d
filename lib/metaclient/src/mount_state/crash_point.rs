//! The hidden variable `PANDO_CRASH_POINTS`, with which tests crash a worker between two records.
//!
//! It lists a number for each successor: after how many changes of records that one kills itself.
//! A kill from outside almost never hits these moments.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, raise};

const VARIABLE: &str = "PANDO_CRASH_POINTS";
/// At an odd point the other threads go on for this long, as if this one had been preempted.
const PREEMPTION_TIME: Duration = Duration::from_millis(10);

pub(super) struct CrashPoint {
    /// 0 means never.
    changes_left: AtomicU64,
    is_preempted: bool,
}

impl CrashPoint {
    pub(super) fn of_process(predecessors: u64) -> CrashPoint {
        let points = std::env::var(VARIABLE).unwrap_or_default();
        let own = predecessors.checked_sub(1).and_then(|index| points.split(',').nth(index as usize));
        let changes = own.and_then(|number| number.parse().ok()).unwrap_or(0);
        CrashPoint { changes_left: AtomicU64::new(changes), is_preempted: changes % 2 == 1 }
    }

    #[inline]
    pub(super) fn count_change(&self) {
        let count_down = |left: u64| left.checked_sub(1);
        if self.changes_left.try_update(Ordering::Relaxed, Ordering::Relaxed, count_down) == Ok(1) {
            self.crash();
        }
    }

    #[cold]
    fn crash(&self) {
        if self.is_preempted {
            std::thread::sleep(PREEMPTION_TIME);
        }
        raise(Signal::SIGKILL).expect("a process may kill itself");
    }
}
