//! Drops the history that no snapshot needs, such as that of deleted snapshots.
//!
//! Two ranges of generations are scanned: from a deleted snapshot to the next one that covers its
//! directory, and from the newest snapshot on, for changes outside all snapshot directories. Not
//! here: deciding whether a record is needed (engine).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pando_engine::kv::any::AnyView;
use pando_engine::read::{self, KnownPlaces, UnneededHistory};
use pando_types::limits::FILES_PER_SEARCH_MAX;
use pando_types::request::{PastPlace, TracePast};
use pando_types::{Command, Errno, FeatureLevel, FsError, Generation, InodeId, ShardId, Snapshot, Snapshots};
use tokio::time::Instant;

use crate::node::LocalNode;
use crate::node::peers::PeerClient;
use crate::replica::Replica;
use crate::tasks::Pace;

/// The most records that one command drops.
const RECORDS_PER_BATCH: usize = 1000;
/// Needed records are scanned repeatedly, so wait this many times a scan's duration before the
/// next.
const RESCAN_FACTOR: u32 = 20;

/// The most changes of shard on the way up from a directory, and the most answers for one page.
const HOPS_MAX: usize = 64;
const KNOWN_PLACES_MAX: usize = 256 << 10;

/// A finished scan, with the snapshots that existed at its start.
#[derive(Clone)]
pub(super) struct HistoryScan {
    snapshots: Snapshots,
    /// When to scan the changes since the newest snapshot again.
    rescan_at: Instant,
}

/// Drops unused history; in the background at most `rate` records per second. Without a previous
/// scan in `before`, all history is scanned.
pub(super) async fn collect(
    replica: &Replica,
    peers: &PeerClient,
    before: Option<HistoryScan>,
    (pace, rate): (Pace, u32),
) -> Result<HistoryScan, FsError> {
    let id = replica.shard;
    let snapshots = replica.read(|view| read::snapshots(view, id)).await?;
    let is_due = pace == Pace::Now || before.as_ref().is_none_or(|last_scan| last_scan.rescan_at <= Instant::now());
    let mut is_complete = true;
    let mut took = Duration::ZERO;
    for range in ranges(before.as_ref().map(|last_scan| &last_scan.snapshots), &snapshots, is_due) {
        let mut cursor: Option<Vec<u8>> = None;
        loop {
            let (begun, from) = (Instant::now(), cursor.take());
            let UnneededHistory { records, cursor: next_cursor, unknown } =
                read_page(replica, peers, range, from).await?;
            is_complete &= unknown.is_empty();
            took += begun.elapsed();
            let duration_min = Duration::from_secs(1).mul_f64(records.len() as f64 / f64::from(rate));
            if !records.is_empty() {
                replica.propose_in_background(Command::DropHistory { records }).await?;
            }
            cursor = next_cursor;
            if cursor.is_none() {
                break;
            }
            pace.pause(begun).await;
            if pace == Pace::Background {
                tokio::time::sleep_until(begun + duration_min).await;
            }
        }
    }
    if !is_complete && pace == Pace::Background {
        return Err(FsError::unavailable("another shard has yet to say whether a snapshot has some directories"));
    }
    let rescan_at = match (is_due, before) {
        (false, Some(last_scan)) => last_scan.rescan_at,
        _ => Instant::now() + took * RESCAN_FACTOR,
    };
    Ok(HistoryScan { snapshots, rescan_at })
}

/// Reads a page again if other shards can tell more about its directories.
async fn read_page(
    replica: &Replica,
    peers: &PeerClient,
    range: (Generation, Generation),
    cursor: Option<Vec<u8>>,
) -> Result<UnneededHistory, FsError> {
    let shard = replica.shard;
    let mut known = KnownPlaces::new();
    loop {
        let (from, given) = (cursor.clone(), known.clone());
        let search = move |view: &AnyView<'_>| {
            read::unneeded_history(view, shard, range, from.as_deref(), RECORDS_PER_BATCH, &given)
        };
        let page = replica.read_long(search).await?;
        // A node of an older release cannot be asked.
        if replica.proposer.level() < FeatureLevel::REACH {
            return Ok(UnneededHistory { unknown: BTreeSet::new(), ..page });
        }
        let found = find_places(peers, &page.unknown).await?;
        if found.is_empty() || known.len() > KNOWN_PLACES_MAX {
            return Ok(page);
        }
        known.extend(found);
    }
}

/// Follows directories up through other shards. Leaves out those for which a shard does not answer.
async fn find_places(peers: &PeerClient, directories: &BTreeSet<(Snapshot, InodeId)>) -> Result<KnownPlaces, FsError> {
    let mut found = KnownPlaces::new();
    // Each directory, with the ancestor that the search has reached.
    let mut open = Vec::from_iter(directories.iter().map(|directory| (*directory, directory.1)));
    for _ in 0..HOPS_MAX {
        let map = peers.map()?;
        let mut by_shard: BTreeMap<ShardId, Vec<_>> = BTreeMap::new();
        for (directory, ancestor) in open.drain(..) {
            let owner = map.shard_of(ancestor.slot()).map_or(ShardId(0), |shard| shard.id);
            by_shard.entry(owner).or_default().push((directory, ancestor));
        }
        for (shard, mut asked) in by_shard {
            open.extend(asked.split_off(asked.len().min(FILES_PER_SEARCH_MAX)));
            let directories = asked.iter().map(|((snapshot, _), ancestor)| (*snapshot, *ancestor)).collect();
            let places = peers.ask_shard(shard, None, TracePast { shard, directories }).await.unwrap_or_default();
            for ((directory, _), place) in asked.into_iter().zip(places) {
                match place {
                    PastPlace::Below(ancestor) => open.push((directory, ancestor)),
                    place => _ = found.insert(directory, place == PastPlace::Inside),
                }
            }
        }
    }
    Ok(found)
}

/// Answers a [`TracePast`].
pub(crate) async fn trace_past(node: &LocalNode, request: TracePast) -> Result<Vec<PastPlace>, FsError> {
    if request.directories.len() > FILES_PER_SEARCH_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    node.leading_replica(request.shard)?.read(|view| read::past_places(view, request.shard, &request.directories)).await
}

/// The half-open ranges of generations in which the last valid generation of an unused record can
/// lie.
fn ranges(before: Option<&Snapshots>, now: &Snapshots, is_due: bool) -> Vec<(Generation, Generation)> {
    let end = Generation(u64::MAX);
    if now.version == 0 {
        return Vec::new();
    }
    let Some(before) = before else { return vec![(Generation(0), end)] };
    // The next snapshot that covers the same directory needs all later records, so the range ends
    // there.
    let next = |deleted: &Snapshot| {
        let has_all = |next: &&Snapshot| next.directory == deleted.directory || next.directory == InodeId::ROOT;
        now.live.iter().filter(has_all).map(|next| next.generation).find(|next| *next > deleted.generation)
    };
    let deleted = before.live.iter().filter(|snapshot| !now.live.contains(snapshot));
    let mut ranges: Vec<_> = deleted.map(|deleted| (deleted.generation, next(deleted).unwrap_or(end))).collect();
    // A snapshot of the root needs everything.
    let is_partial = now.live.last().is_some_and(|newest| newest.directory != InodeId::ROOT);
    let has_changed = now.upto > before.upto;
    ranges.extend((has_changed || is_partial && is_due).then_some((before.upto, end)));
    merged(ranges)
}

/// Merges overlapping ranges.
fn merged(mut ranges: Vec<(Generation, Generation)>) -> Vec<(Generation, Generation)> {
    ranges.sort_unstable();
    let mut merged: Vec<(Generation, Generation)> = Vec::new();
    for (from, to) in ranges {
        match merged.last_mut() {
            Some(last) if from <= last.1 => last.1 = last.1.max(to),
            _ => merged.push((from, to)),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_scan_runs_from_deleted_snapshot_to_next_covering_one() {
        let list = |generations: &[u64]| {
            // Even generations are snapshots of the root.
            let snapshot = |generation: &u64| Snapshot {
                generation: Generation(*generation),
                directory: InodeId(InodeId::ROOT.0 + generation % 2),
            };
            let upto = Generation(generations.last().copied().unwrap_or(7).max(7));
            Snapshots { version: 1, upto, live: generations.iter().map(snapshot).collect() }
        };
        let ranges = |before: Option<&[u64]>, now: &[u64], is_due| {
            let found = ranges(before.map(list).as_ref(), &list(now), is_due);
            found.into_iter().map(|(from, to)| (from.0, to.0)).collect::<Vec<_>>()
        };
        const END: u64 = u64::MAX;
        assert_eq!(ranges(Some(&[1, 3, 4, 5, 6]), &[3, 4, 6], true), [(1, 3), (5, 6)]);
        assert_eq!(ranges(Some(&[2, 3, 5]), &[3, 5], true), [(2, END)], "no later snapshot covers the root");
        assert_eq!(ranges(Some(&[1, 2, 4]), &[4], true), [(1, 4)]);
        assert_eq!(ranges(Some(&[4]), &[], true), [(4, END)]);
        assert_eq!(ranges(Some(&[4]), &[4, 9], false), [(7, END)], "there may have been one of generation 8");
        assert_eq!(ranges(Some(&[5]), &[5], true), [(7, END)], "changes outside the snapshot are not needed");
        assert_eq!(ranges(Some(&[5]), &[5], false), []);
        assert_eq!(ranges(None, &[4], false), [(0, END)]);
    }
}
