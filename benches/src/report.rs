//! Samples, medians, the table and the JSON.

use std::fs;
use std::path::PathBuf;
use std::time::SystemTime;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::options::{JUICEFS, LOCAL, Options, PANDO};

/// Samples of one metric on one target.
#[derive(Debug)]
pub struct Row {
    pub metric: String,
    pub unit: &'static str,
    pub target: &'static str,
    pub samples: Vec<f64>,
}

pub fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    let middle = samples.len() / 2;
    if samples.len() % 2 == 1 { samples[middle] } else { f64::midpoint(samples[middle - 1], samples[middle]) }
}

impl Row {
    pub fn median(&self) -> f64 {
        median(self.samples.clone())
    }

    pub fn range(&self) -> (f64, f64) {
        self.samples.iter().fold((f64::MAX, f64::MIN), |(low, high), sample| (low.min(*sample), high.max(*sample)))
    }
}

/// All samples, in the order in which the metrics were first added.
#[derive(Debug, Default)]
pub struct Results(Vec<Row>);

impl Results {
    pub fn rows(&self) -> &[Row] {
        &self.0
    }

    pub fn add(&mut self, metric: &str, unit: &'static str, target: &'static str, sample: f64) {
        match self.0.iter_mut().find(|row| row.metric == metric && row.target == target) {
            Some(row) => row.samples.push(sample),
            None => self.0.push(Row { metric: metric.to_owned(), unit, target, samples: vec![sample] }),
        }
    }

    /// The number of Pando's samples of a metric.
    pub fn count(&self, metric: &str) -> usize {
        self.0.iter().find(|row| row.metric == metric && row.target == PANDO).map_or(0, |row| row.samples.len())
    }

    pub fn median(&self, metric: &str, target: &str) -> Option<f64> {
        self.0.iter().find(|row| row.metric == metric && row.target == target).map(Row::median)
    }
}

/// Medians of all targets and Pando's ratios to the others.
pub fn print(results: &Results) {
    println!(
        "\n{:<34} {:>9} {:>19} {:>10} {:>9} {:>9} {:>9}  unit",
        "median", PANDO, "(min - max)", LOCAL, JUICEFS, "x local", "x juicefs"
    );
    let mut shown: Vec<&str> = Vec::new();
    for row in &results.0 {
        if shown.contains(&row.metric.as_str()) {
            continue;
        }
        shown.push(&row.metric);
        let of = |target| results.0.iter().find(|other| other.metric == row.metric && other.target == target);
        let figure = |target| of(target).map_or("-".into(), |row| show(row.median()));
        let ratio = |target| match (of(PANDO), of(target)) {
            (Some(ours), Some(theirs)) => format!("{:.2}", ours.median() / theirs.median()),
            _ => "-".into(),
        };
        let range =
            of(PANDO).map_or(String::new(), |row| format!("({} - {})", show(row.range().0), show(row.range().1)));
        println!(
            "{:<34} {:>9} {:>19} {:>10} {:>9} {:>9} {:>9}  {}",
            row.metric,
            figure(PANDO),
            range,
            figure(LOCAL),
            figure(JUICEFS),
            ratio(LOCAL),
            ratio(JUICEFS),
            row.unit
        );
    }
}

pub fn show(value: f64) -> String {
    if value >= 100.0 { format!("{value:.0}") } else { format!("{value:.1}") }
}

/// Writes the JSON file.
pub fn save(results: &Results, floors: &[Value], machine: &Value, options: &Options) -> Result<PathBuf> {
    let rows: Vec<Value> = results
        .0
        .iter()
        .map(|row| {
            json!({"metric": row.metric, "unit": row.unit, "target": row.target, "median": row.median(), "samples": row.samples})
        })
        .collect();
    let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let whole = json!({
        "time": time,
        "version": env!("CARGO_PKG_VERSION"),
        "machine": machine,
        "repetitions": options.repetitions,
        "scale": options.scale,
        "rows": rows,
        "floors": floors,
    });
    let cache = pando_tests::tools::cache_folder().unwrap_or_else(|| options.dir.clone());
    let path = options.json.clone().unwrap_or_else(|| cache.join(format!("bench/{}.json", time.replace(':', ""))));
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }
    fs::write(&path, serde_json::to_string_pretty(&whole)? + "\n")
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_median_is_the_middle() {
        let mut results = Results::default();
        for sample in [5.0, 1.0, 3.0, 9.0] {
            results.add("m", "ops/s", PANDO, sample);
        }
        assert_eq!(results.median("m", PANDO), Some(4.0));
        assert_eq!(results.median("m", LOCAL), None);
    }
}
