//! Counts how many published checkpoints of a run are newer than each one.
//!
//! The mtime of a marker is the time of publication, unless the run was copied without its times.
//! Such a copy also lacks the marker's attribute. Its step numbers must then agree with its times.

use std::collections::HashMap;

/// The extended attribute of a marker that has its original mtime. It holds the start of the
/// attempt, in nanoseconds.
pub const ORIGINAL_ATTRIBUTE: &str = "user.pando.published";

/// How many checkpoints are newer than one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewerCount {
    /// If its marker has [`ORIGINAL_ATTRIBUTE`].
    pub if_original: u64,
    /// Otherwise. This is never more.
    pub if_copied: u64,
}

/// A name without the number at its end, and that number.
pub fn split_step(name: &str) -> (&str, Option<u64>) {
    let stem = name.trim_end_matches(|character: char| character.is_ascii_digit());
    (stem, name[stem.len()..].parse().ok())
}

/// `run` has the mtime of the marker and the name of each checkpoint.
pub fn count_newer<T: Ord + Copy>(run: &[(T, &str)]) -> Vec<NewerCount> {
    let by_time = count_greater(run.to_vec());
    let mut counts: Vec<_> = by_time.iter().map(|&count| NewerCount { if_original: count, if_copied: count }).collect();
    let mut series = HashMap::<&str, Vec<(usize, u64)>>::new();
    for (at, (_, name)) in run.iter().enumerate() {
        if let (stem, Some(step)) = split_step(name) {
            series.entry(stem).or_default().push((at, step));
        }
    }
    for members in series.into_values() {
        let later = count_greater(members.iter().map(|(at, _)| run[*at]).collect());
        let higher = count_greater(members.iter().map(|(_, step)| *step).collect());
        for (member, (at, _)) in members.into_iter().enumerate() {
            counts[at].if_copied -= later[member].saturating_sub(higher[member]);
        }
    }
    counts
}

/// For each value, how many of the values are greater.
pub fn count_greater<T: Ord + Copy>(values: Vec<T>) -> Vec<u64> {
    let mut sorted = values.clone();
    sorted.sort_unstable();
    values.iter().map(|value| (sorted.len() - sorted.partition_point(|other| other <= value)) as u64).collect()
}
