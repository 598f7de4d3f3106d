//! The minimum results that a version must reach.
//!
//! A floor is an absolute figure, or a multiple of another result of the same run.

use serde_json::{Value, json};

use crate::options::{JUICEFS, PANDO};
use crate::report::Results;
use crate::{cluster, data, growth, snapshots};

/// One floor with its measured result.
#[derive(Debug)]
pub struct Floor {
    metric: String,
    /// The floor as the table shows it.
    wanted: String,
    least: Option<f64>,
    got: Option<f64>,
}

impl Floor {
    /// `None`: one side was not measured.
    fn reached(&self) -> Option<bool> {
        Some(self.got? >= self.least?)
    }

    pub fn json(&self) -> Value {
        json!({"metric": self.metric, "floor": self.wanted, "least": self.least, "got": self.got, "reached": self.reached()})
    }
}

/// Metric and multiple of JuiceFS.
const RELATIVE: [(&str, f64); 6] = [
    ("create, 1 thread", 2.0),
    ("create, 8 threads", 2.0),
    ("tar -x, files of 0.5-8 KiB", 3.0),
    ("create+write 4 KiB+fsync, 1 thread", 3.0),
    ("create+write 4 KiB+fsync, 8 threads", 3.0),
    ("write 1 GiB with fsync", 1.0),
];

/// Metric and figure.
const ABSOLUTE: [(&str, f64); 2] = [(crate::engine::CREATE, 100_000.0), (data::PYTHON, 1000.0)];

/// The whole metadata path must reach this share of the rate of Raft alone.
const REPLICATED_SHARE: f64 = 0.5;
/// Sequential reads must be this many times as fast as with Linux's own read-ahead.
const AHEAD_TIMES: f64 = 10.0;
/// Creates in one directory must reach this share of the rate in many directories.
const SHARED_SHARE: f64 = 0.5;
/// A server's memory with few inodes must be at least this share of its memory with many.
const MEMORY_SHARE: f64 = 0.8;

/// Snapshots of a million files must reach this share of the rate for ten files.
const SNAPSHOT_SHARE: f64 = 0.8;
/// Creates below a snapshot must reach this share of the rate without one.
const CREATES_SHARE: f64 = 0.95;

pub fn check(results: &Results) -> Vec<Floor> {
    let relative = RELATIVE.map(|(metric, factor)| Floor {
        metric: metric.into(),
        wanted: format!("{factor} x juicefs"),
        least: results.median(metric, JUICEFS).map(|theirs| theirs * factor),
        got: results.median(metric, PANDO),
    });
    let figures = ABSOLUTE.map(|(metric, least)| (metric.to_owned(), least)).into_iter().chain(crate::qos::floors());
    let absolute = figures.map(|(metric, least)| Floor {
        wanted: format!("{least}"),
        least: Some(least),
        got: results.median(&metric, PANDO),
        metric,
    });
    let replicated = cluster::loads().map(|(writers, together)| {
        let alone = cluster::raft_metric(cluster::NODES, writers, together);
        share(results, cluster::create_metric(cluster::NODES, writers, together), REPLICATED_SHARE, &alone)
    });
    let shared = share(results, growth::SHARED.into(), SHARED_SHARE, growth::PRIVATE);
    let memory = share(results, growth::memory_metric(growth::FEW), MEMORY_SHARE, &growth::memory_metric(growth::MANY));
    let ahead = share(results, data::AHEAD.into(), AHEAD_TIMES, data::PIECES);
    let snapshot = share(results, snapshots::LARGE.into(), SNAPSHOT_SHARE, snapshots::SMALL);
    let creates = share(results, snapshots::WITH.into(), CREATES_SHARE, snapshots::WITHOUT);
    relative.into_iter().chain(absolute).chain(replicated).chain([shared, ahead, memory, snapshot, creates]).collect()
}

/// One metric must reach a share of another one.
fn share(results: &Results, metric: String, share: f64, of: &str) -> Floor {
    Floor {
        wanted: format!("{share} x {}", of.split(',').next().unwrap_or(of)),
        least: results.median(of, PANDO).map(|other| other * share),
        got: results.median(&metric, PANDO),
        metric,
    }
}

pub fn print(floors: &[Floor]) {
    println!("\n{:<38} {:>14} {:>10} {:>10}  floor", "", "wanted", "least", "got");
    let show = |value: Option<f64>| value.map_or("-".into(), |value| format!("{value:.0}"));
    for floor in floors {
        let verdict = match floor.reached() {
            Some(true) => "reached",
            Some(false) => "NOT REACHED",
            None => "not measured",
        };
        println!(
            "{:<38} {:>14} {:>10} {:>10}  {verdict}",
            floor.metric,
            floor.wanted,
            show(floor.least),
            show(floor.got)
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_floor_is_reached_at_its_figure_and_unknown_without_a_peer() {
        let mut results = Results::default();
        results.add("create, 1 thread", "ops/s", PANDO, 200.0);
        results.add("create, 1 thread", "ops/s", JUICEFS, 100.0);
        results.add("write 1 GiB with fsync", "MiB/s", PANDO, 200.0);
        let floors = check(&results);
        let reached = |metric| floors.iter().find(|floor| floor.metric == metric).and_then(Floor::reached);
        assert_eq!(reached("create, 1 thread"), Some(true));
        assert_eq!(reached("write 1 GiB with fsync"), None);
        results.add("create, 1 thread", "ops/s", JUICEFS, 101.0);
        assert_eq!(check(&results)[0].reached(), Some(false));
    }
}
