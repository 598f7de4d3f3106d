//! Decides how many checkpoints of a run are newer than each one. People delete by this number.
//!
//! Not here: which directories are checkpoints (`catalog/`). Invariants: published ones have
//! the order of `pando checkpoint prune`. Any other is only as old as both step and time say.

use std::collections::HashMap;

use pando_client::checkpoint::order::{self, NewerCount, count_greater, split_step};
use pando_types::Timestamp;

/// What is known about the age of one checkpoint.
pub(super) struct CheckpointAge<'a> {
    pub name: &'a str,
    /// The mtime of its marker, if it is published.
    pub published_at: Option<Timestamp>,
    /// The newest mtime of its files, if it has any.
    pub written_at: Option<Timestamp>,
    /// Whether a regular file other than the marker has bytes.
    pub has_content: bool,
}

/// For each checkpoint of a run, how many are newer. A time from `horizon` on comes from a wrong
/// clock. A checkpoint with such a time, or without content, is not counted and has no newer ones.
pub(super) fn count_newer(run: &[CheckpointAge<'_>], horizon: Timestamp) -> Vec<NewerCount> {
    let is_known = |time: &Timestamp| *time < horizon;
    let mut published = Vec::new();
    // The numbers of `epoch-3` and `step-500` cannot be compared, so each stem is a series.
    let mut series = HashMap::<&str, Vec<(usize, u64, Timestamp)>>::new();
    for (at, checkpoint) in run.iter().enumerate().filter(|(_, checkpoint)| checkpoint.has_content) {
        if let Some(time) = checkpoint.published_at.filter(is_known) {
            published.push((at, (time, checkpoint.name)));
        }
        if let (stem, Some(step)) = split_step(checkpoint.name)
            && let Some(time) = checkpoint.published_at.or(checkpoint.written_at).filter(is_known)
        {
            series.entry(stem).or_default().push((at, step, time));
        }
    }
    let mut newer = vec![NewerCount { if_original: 0, if_copied: 0 }; run.len()];
    for members in series.into_values() {
        let by_step = count_greater(members.iter().map(|(_, step, _)| *step).collect());
        let by_time = count_greater(members.iter().map(|(_, step, time)| (*time, *step)).collect());
        for (member, (at, _, _)) in members.into_iter().enumerate() {
            let count = by_step[member].min(by_time[member]);
            newer[at] = NewerCount { if_original: count, if_copied: count };
        }
    }
    let by_marker = order::count_newer(&published.iter().map(|(_, order)| *order).collect::<Vec<_>>());
    for ((at, _), count) in published.into_iter().zip(by_marker) {
        newer[at] = count;
    }
    newer
}
