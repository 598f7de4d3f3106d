//! Warns in the status when the cluster is close to a snapshot limit.
//!
//! Not here: enforcing the limits (engine).

use std::collections::BTreeMap;

use pando_engine::read;
use pando_types::FsError;
use pando_types::limits::{SNAPSHOTS_MAX, USER_SNAPSHOTS_MAX};

use crate::replica::Replica;

/// The status warns from this percentage of a limit.
const WARN_PERCENT: usize = 90;

/// Returns the warning, if one is due. Call it on the leader of shard 0.
pub(crate) async fn problem(replica: &Replica) -> Result<Option<String>, FsError> {
    replica
        .read(|view| Ok(warning(read::snapshots(view, replica.shard)?.live.len(), &read::snapshot_owners(view)?)))
        .await
}

fn warning(total: usize, owners: &[u32]) -> Option<String> {
    let is_near = |count: usize, limit: usize| count * 100 >= limit * WARN_PERCENT;
    if !is_near(total, SNAPSHOTS_MAX) && !is_near(owners.len(), USER_SNAPSHOTS_MAX) {
        return None;
    }
    let mut counts = BTreeMap::<u32, usize>::new();
    owners.iter().for_each(|uid| *counts.entry(*uid).or_default() += 1);
    let largest = counts.into_iter().max_by_key(|(_, count)| *count);
    let largest = largest.map(|(uid, count)| format!(" (uid {uid} has {count})")).unwrap_or_default();
    Some(format!(
        "{total} of {SNAPSHOTS_MAX} snapshots are in use, and ordinary users have {} of their \
         {USER_SNAPSHOTS_MAX}{largest}; delete some, or let schedules and trashes keep fewer",
        owners.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_warns_from_90_percent_of_either_snapshot_limit() {
        assert_eq!(warning(7372, &[5; 3686]), None);
        assert!(warning(3687, &[5; 3687]).unwrap().contains("3687 of their 4096"));
        let text = warning(7373, &[5, 5, 6]).unwrap();
        assert!(text.contains("7373 of 8192") && text.contains("uid 5 has 2"), "{text}");
    }
}
