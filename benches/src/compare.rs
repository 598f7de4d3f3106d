//! Compares this build with another one (`--against`).
//!
//! Each pair runs both builds once, in alternating order. The result is the median of the pairs'
//! ratios, so that a slow minute of the machine affects only one pair.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::options::{Options, PANDO};
use crate::report::Results;

const OTHER: &str = "other";
const RATIO: &str = "ratio";

/// Measures the programs in the folder `other` and those beside this program, and prints a table.
pub fn run(other: &Path, options: &Options, work: &Path, interrupted: &AtomicBool) -> Result<()> {
    let program = std::env::current_exe()?;
    let folders = [program.parent().context("this program has no folder")?, other];
    let mut results = Results::default();
    for pair in 0..options.repetitions {
        eprintln!("pair {}/{}", pair + 1, options.repetitions);
        let mut runs = [Results::default(), Results::default()];
        for side in [pair % 2, 1 - pair % 2] {
            ensure!(!interrupted.load(Ordering::Relaxed), "interrupted");
            runs[side] = measure(folders[side], options, work)?;
        }
        add_pair(&mut results, &runs[0], &runs[1]);
    }
    println!("\n{:<44} {:>10} {:>10} {:>6}  (min - max)", "median", "this", OTHER, RATIO);
    for row in results.rows().iter().filter(|row| row.target == RATIO) {
        let [this, other] = [PANDO, OTHER].map(|side| results.median(&row.metric, side).unwrap_or_default());
        let (min, max) = row.range();
        println!("{:<44} {this:>10.0} {other:>10.0} {:>6.3}  ({min:.2} - {max:.2})", row.metric, row.median());
    }
    Ok(())
}

/// Runs the `pando-benches` in `folder` once.
fn measure(folder: &Path, options: &Options, work: &Path) -> Result<Results> {
    let (folder, json) = (std::path::absolute(folder)?, work.join("run.json"));
    let mut command = Command::new(folder.join("pando-benches"));
    command.env("PANDO_BIN", folder.join("pando")).arg("--dir").arg(work).arg("--json").arg(&json);
    command.args(["--on", PANDO, "--reps", "1", "--scale", &options.scale.to_string()]);
    if !options.only.is_empty() {
        command.args(["--only", &options.only.join(",")]);
    }
    let hint = || format!("copy `pando` and `pando-benches` of the other build to {}", folder.display());
    let output = command.output().with_context(hint)?;
    ensure!(output.status.success(), "{}: {}", folder.display(), String::from_utf8_lossy(&output.stderr));
    let (report, mut results) = (serde_json::from_slice::<Value>(&std::fs::read(json)?)?, Results::default());
    for row in report["rows"].as_array().into_iter().flatten().filter(|row| row["target"] == PANDO) {
        let (metric, median) = row["metric"].as_str().zip(row["median"].as_f64()).context("a row has no result")?;
        results.add(metric, "", PANDO, median);
    }
    Ok(results)
}

/// Adds the metrics that both builds have measured.
fn add_pair(results: &mut Results, this: &Results, other: &Results) {
    for row in this.rows() {
        let Some(theirs) = other.median(&row.metric, PANDO) else { continue };
        for (target, sample) in [(PANDO, row.median()), (OTHER, theirs), (RATIO, row.median() / theirs)] {
            results.add(&row.metric, "", target, sample);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_is_the_median_of_pairs_not_the_ratio_of_medians() {
        let run = |rate| {
            let mut run = Results::default();
            run.add("create", "", PANDO, rate);
            run
        };
        let mut results = Results::default();
        for (this, other) in [(2.0, 1.0), (20.0, 10.0), (3.0, 30.0)] {
            add_pair(&mut results, &run(this), &run(other));
        }
        assert_eq!(results.median("create", RATIO), Some(2.0));
    }
}
