//! `--peers`: everyday work on Pando, with and without its deferring options, beside JuiceFS, a
//! FUSE file system in memory, and the disk itself.
//!
//! Invariants: the targets take turns within each repetition. The clock of a load that changes
//! names stops after an fsync of its directories, on every target, so that deferring earns nothing.

mod bounds;
mod loads;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::load::settle;
use crate::options::{ASYNC_CLOSE, ASYNC_NAMES, LOCAL, MEMORY_FLUSH, Options, PANDO};
use crate::report::{Results, show};
use crate::{machine, targets};
use loads::{Load, Workload};

/// Measures, and prints the table and the bounds. Returns the bounds for the JSON file.
pub fn run(results: &mut Results, options: &Options, work: &Path, interrupted: &AtomicBool) -> Result<Vec<Value>> {
    let mut targets = targets::peers(work, options)?;
    let mut workload = Workload::new(work, options.scale)?;
    let loads: [(&str, Load); 6] = [
        ("names", Workload::names),
        ("tar", Workload::tar),
        ("fsync", Workload::fsync),
        ("listing", Workload::listing),
        ("stream", Workload::stream),
        ("rm", Workload::remove_tree),
    ];
    for (name, load) in loads.into_iter().filter(|(name, _)| options.wants(name)) {
        let skips = |target| match name {
            "names" => false,
            _ if target == MEMORY_FLUSH => true,
            "tar" => false,
            "rm" => target != PANDO,
            // The deferring options change nothing in the other loads.
            _ => [ASYNC_NAMES, ASYNC_CLOSE].contains(&target),
        };
        for repetition in 1..=options.repetitions {
            for target in targets.iter_mut().filter(|target| !skips(target.name())) {
                ensure!(!interrupted.load(Ordering::Relaxed), "interrupted");
                eprintln!("{name} {repetition}/{}: {}", options.repetitions, target.name());
                settle();
                for (metric, unit, value) in load(&mut workload, target.as_mut())? {
                    results.add(&metric, unit, target.name(), value);
                }
            }
            if name == "names" {
                results.add(loads::DISK_FSYNC, "us", LOCAL, machine::fsync_us(work)? as f64);
            }
        }
    }
    let names: Vec<&str> = targets.iter().map(|target| target.name()).collect();
    print!("\n{}", table(results, &names));
    Ok(bounds::print(results, &names))
}

/// The medians, in Markdown.
fn table(results: &Results, targets: &[&str]) -> String {
    let line = |first: &str, cells: Vec<String>| {
        format!("| {first:<52} |{}\n", cells.iter().map(|cell| format!(" {cell:>11} |")).collect::<String>())
    };
    let mut text = line("median", targets.iter().map(|target| target.to_string()).collect());
    text += &line("---", vec!["---:".into(); targets.len()]);
    let mut shown = Vec::new();
    for row in results.rows() {
        if !shown.contains(&&row.metric) {
            shown.push(&row.metric);
            let cells = targets.iter().map(|target| results.median(&row.metric, target).map(show).unwrap_or_default());
            text += &line(&format!("{}, {}", row.metric, row.unit), cells.collect());
        }
    }
    text
}
