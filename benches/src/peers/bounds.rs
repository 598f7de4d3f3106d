//! The results that `--peers` should reach, nearly all as multiples of others in the same run.

use serde_json::{Value, json};

use super::loads::*;
use crate::options::{ASYNC_CLOSE, ASYNC_NAMES, JUICEFS, LOCAL, MEMORY, PANDO};
use crate::report::{Results, show};

/// What a result is compared with.
#[derive(Clone, Copy)]
enum Reference {
    /// At least this multiple of another target's rate.
    Times(f64, &'static str),
    /// At least this multiple of the best rate of the other distributed file systems.
    TimesBest(f64),
    /// A call takes at most as long as this many fsyncs of the disk.
    Fsyncs(f64),
    /// At least this rate.
    Rate(f64),
    /// At most this time.
    Milliseconds(f64),
    /// At most twice the time of Pando's other metric.
    Like(&'static str),
    /// At least the disk's own rate in that metric.
    Disk(&'static str),
}

use Reference::*;

const BOUNDS: [(&str, &str, Reference); 28] = [
    (CREATE[0], PANDO, Times(0.8, MEMORY)),
    (CREATE[1], PANDO, Times(0.6, MEMORY)),
    (UNLINK[0], PANDO, Fsyncs(1.5)),
    (UNLINK[1], PANDO, Fsyncs(1.5)),
    (UNLINK[2], PANDO, Fsyncs(1.5)),
    (UNLINK[0], ASYNC_NAMES, Times(0.5, MEMORY)),
    (UNLINK[1], ASYNC_NAMES, Times(0.25, MEMORY)),
    (UNLINK[2], ASYNC_NAMES, Times(0.5, MEMORY)),
    (RENAME[0], PANDO, Fsyncs(1.5)),
    (RENAME[1], PANDO, Fsyncs(1.5)),
    (RENAME[0], ASYNC_NAMES, Times(0.5, MEMORY)),
    (RENAME[1], ASYNC_NAMES, Times(0.5, MEMORY)),
    (RM, PANDO, Times(3.0, JUICEFS)),
    (RM, ASYNC_NAMES, Times(0.5, MEMORY)),
    (REMOVE_TREE[1], PANDO, Like(REMOVE_TREE[0])),
    (TAR, PANDO, Times(4.0, JUICEFS)),
    (TAR, ASYNC_CLOSE, Times(0.5, MEMORY)),
    (LISTING[0], PANDO, Milliseconds(250.0)),
    (LISTING[1], PANDO, Milliseconds(250.0)),
    (FSYNC[0], PANDO, Times(0.7, LOCAL)),
    (FSYNC[1], PANDO, Times(0.7, LOCAL)),
    // Four times the rates of version 0.1.0 on two cores.
    (FIRST[0], PANDO, Rate(4.0 * 4799.0)),
    (FIRST[1], PANDO, Rate(4.0 * 2828.0)),
    (DURABLE_STREAM, PANDO, TimesBest(1.2)),
    (STREAM[0], PANDO, TimesBest(1.0)),
    (STREAM[1], PANDO, TimesBest(1.5)),
    (STREAM[2], PANDO, TimesBest(1.0)),
    (RANDOM_CACHED, PANDO, Disk(RANDOM)),
];

impl Reference {
    /// Its description, and its value if that was measured.
    fn limit(self, results: &Results, metric: &str, targets: &[&str]) -> (String, Option<f64>) {
        match self {
            Times(factor, other) => (format!("{factor} x {other}"), results.median(metric, other).map(|n| factor * n)),
            TimesBest(factor) => {
                let peers = targets.iter().filter(|target| ![PANDO, MEMORY, LOCAL].contains(target));
                let best = peers.filter_map(|peer| results.median(metric, peer)).reduce(f64::max);
                (format!("{factor} x best peer"), best.map(|rate| factor * rate))
            }
            Fsyncs(count) => {
                (format!("{count} fsyncs"), results.median(DISK_FSYNC, LOCAL).map(|us| 1e6 / (count * us)))
            }
            Rate(rate) => ("4 x 0.1.0".into(), Some(rate)),
            Milliseconds(time) => ("at most".into(), Some(time)),
            Like(other) => ("2 x small tree".into(), results.median(other, PANDO).map(|time| 2.0 * time)),
            Disk(other) => (format!("1 x {LOCAL}"), results.median(other, LOCAL)),
        }
    }

    fn is_reached(self, got: f64, limit: f64) -> bool {
        if matches!(self, Milliseconds(_) | Like(_)) { got <= limit } else { got >= limit }
    }
}

/// Prints the bounds whose two sides were measured, and returns them as JSON.
pub fn print(results: &Results, targets: &[&str]) -> Vec<Value> {
    println!("\n{:<40} {:<12} {:>16} {:>9} {:>9}", "", "on", "bound", "limit", "got");
    let measured = BOUNDS.into_iter().filter_map(|(metric, target, reference)| {
        let (wanted, limit) = reference.limit(results, metric, targets);
        let (limit, got) = (limit?, results.median(metric, target)?);
        let is_reached = reference.is_reached(got, limit);
        let verdict = if is_reached { "reached" } else { "NOT REACHED" };
        println!("{metric:<40} {target:<12} {wanted:>16} {:>9} {:>9}  {verdict}", show(limit), show(got));
        Some(json!({
            "metric": metric, "target": target, "bound": wanted, "limit": limit, "got": got, "reached": is_reached,
        }))
    });
    measured.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_have_lower_bounds_and_times_have_upper_bounds() {
        let mut results = Results::default();
        results.add(DISK_FSYNC, "us", LOCAL, 1000.0);
        for (metric, value) in [(UNLINK[0], 667.0), (UNLINK[1], 666.0), (LISTING[0], 250.0), (LISTING[1], 251.0)] {
            results.add(metric, "", PANDO, value);
        }
        let verdicts: Vec<Value> = print(&results, &[PANDO]).iter().map(|bound| bound["reached"].clone()).collect();
        assert_eq!(verdicts, [true, false, true, false]);
    }
}
