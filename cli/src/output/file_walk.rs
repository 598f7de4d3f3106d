//! The progress, failures and result of `warm`, `flush` and `checkpoint verify`.

use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};

use pando_workflows::{FileCounts, OnWalkEvent, WalkEvent, WorkflowError};
use parking_lot::Mutex;
use serde_json::json;

use crate::limits::FAILED_FILES_NAMED_MAX;
use crate::output::progress::ProgressLine;
use crate::output::{self, escape, human, size};

/// Runs a workflow, and shows its progress and its failed files on stderr.
pub fn with_progress(
    workflow: impl FnOnce(OnWalkEvent) -> Result<FileCounts, WorkflowError>,
) -> anyhow::Result<FileCounts> {
    let (progress, failures) = (Mutex::new(ProgressLine::start()), AtomicU64::new(0));
    let counts = workflow(&|event| match event {
        WalkEvent::Progress { done, expected } => {
            progress.lock().tick(|seconds| progress_line(&done, expected.as_ref(), seconds))
        }
        WalkEvent::Failed { path, error } => {
            if failures.fetch_add(1, Ordering::Relaxed) < FAILED_FILES_NAMED_MAX {
                output::report(&format!("{}: {error}", escape::name(path)));
            }
        }
    })?;
    if counts.failed > FAILED_FILES_NAMED_MAX {
        output::report(&format!("and {}", human::count(counts.failed - FAILED_FILES_NAMED_MAX, "more file")));
    }
    Ok(counts)
}

/// Prints `counts` as JSON, or `text`. The exit code is 1 if a file has failed.
pub fn print(as_json: bool, counts: FileCounts, text: &str) -> anyhow::Result<ExitCode> {
    output::print(as_json, &json!({ "files": counts.files, "bytes": counts.bytes, "failed": counts.failed }), text)?;
    Ok(if counts.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// What is done and, with `expected`, how long the rest will take.
pub fn progress_line(done: &FileCounts, expected: Option<&FileCounts>, seconds: f64) -> String {
    let (bytes, rate) = (size::show(done.bytes), done.bytes as f64 / seconds);
    let mut line = match expected {
        Some(all) => {
            format!("{} of {}, {bytes} of {}", done.files, human::count(all.files, "file"), size::show(all.bytes))
        }
        None => format!("so far {}, {bytes}", human::count(done.files, "file")),
    };
    line += &format!(", {}/s", size::show(rate as u64));
    if let Some(all) = expected.filter(|all| (1..all.bytes).contains(&done.bytes)) {
        line += &format!(", {} left", human::span(((all.bytes - done.bytes) as f64 / rate).ceil() as u64));
    }
    if done.failed > 0 {
        line += &format!(", {} failed", done.failed);
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_total_and_time_left_once_they_are_known() {
        let total = |files, mib: u64| FileCounts { files, bytes: mib << 20, failed: 0 };
        assert_eq!(progress_line(&total(1, 10), None, 5.0), "so far 1 file, 10.0 MiB, 2.0 MiB/s");
        let line = |done| progress_line(&done, Some(&total(8, 370)), 5.0);
        assert_eq!(line(total(1, 10)), "1 of 8 files, 10.0 MiB of 370.0 MiB, 2.0 MiB/s, 3 min left");
        assert!(!line(total(0, 0)).contains("left") && !line(total(9, 400)).contains("left"));
    }
}
