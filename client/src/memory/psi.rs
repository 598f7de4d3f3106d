//! Reads the kernel's pressure stall information (Documentation/accounting/psi.rst), and turns its
//! running totals into the stalls of the last two seconds.
//!
//! Invariant: a kernel without this information reports no stalls.

use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

use crate::memory::pressure::{Stalls, WINDOW};

/// The totals that were sampled during the last [`WINDOW`].
#[derive(Debug, Default)]
pub(crate) struct StallWindow(VecDeque<(Duration, Totals)>);

/// The totals `some` and `full`, in microseconds.
type Totals = [u64; 2];

impl StallWindow {
    /// The stalls in the window that ends at `now`, from a file like `/proc/pressure/memory`.
    pub(crate) fn read(&mut self, file: &Path, now: Duration) -> Stalls {
        self.take(parse(&std::fs::read_to_string(file).unwrap_or_default()), now)
    }

    fn take(&mut self, totals: Totals, now: Duration) -> Stalls {
        // Keep the newest sample from before the window, so that the samples cover the whole
        // window.
        while self.0.get(1).is_some_and(|(at, _)| now.saturating_sub(*at) >= WINDOW) {
            self.0.pop_front();
        }
        self.0.push_back((now, totals));
        let first = self.0.front().map_or(totals, |(_, first)| *first);
        let ms = |at: usize| totals[at].saturating_sub(first[at]) / 1000;
        Stalls { some_ms: ms(0), full_ms: ms(1) }
    }
}

fn parse(text: &str) -> Totals {
    ["some", "full"].map(|kind| {
        let line = text.lines().find_map(|line| line.strip_prefix(kind));
        line.and_then(|line| line.split_once("total=")?.1.trim().parse().ok()).unwrap_or(0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stalls_of_the_last_two_seconds_count() {
        let text =
            "some avg10=0.00 avg60=0.12 avg300=0.05 total=4000000\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=7000\n";
        assert_eq!(parse(text), [4_000_000, 7000]);
        assert_eq!(parse(""), [0, 0]);
        let mut recent = StallWindow::default();
        let mut at = |ms: u64, some: u64| recent.take([some * 1000, 0], Duration::from_millis(ms)).some_ms;
        assert_eq!(at(0, 5000), 0, "earlier stalls do not count");
        assert_eq!([at(500, 5100), at(1000, 5100), at(1500, 5100), at(2000, 5150)], [100, 100, 100, 150]);
        assert_eq!([at(2500, 5150), at(9000, 5150)], [50, 0]);
    }
}
