//! Finds the parts of files that consist of many small extents, and so cost many requests to read.

use std::ops::ControlFlow;

use pando_types::limits::{BLOCK_BYTES_SMALL, EXTENTS_PER_REPACK_MAX};
use pando_types::{InodeId, ShardId};

use super::admin::{each_slot_of, slots};
use super::segments::LiveExtent;
use crate::error::ReadError;
use crate::keys::{self, KeyKind, after, extent, logged};
use crate::kv::View;

/// A request for a larger extent mostly waits for bytes, so joining it saves little.
const SMALL_BYTES_MAX: u64 = 256 << 10;
/// Fewer extents are fetched at the same time. Joining them again and again would cost more.
pub const RUN_EXTENTS_MIN: usize = 16;

/// Runs of small extents. The extents of a run follow each other in one file, and fit into one
/// repack and one small block.
#[derive(Debug, Default)]
pub struct SmallRuns {
    pub runs: Vec<Vec<LiveExtent>>,
    /// The file and offset at which the next page starts. `None` on the last page.
    pub next: Option<(InodeId, u64)>,
}

/// Looks at up to `limit` extents of a shard, from a file and offset on.
pub fn small_runs(
    view: &impl View,
    shard: ShardId,
    start: Option<(InodeId, u64)>,
    limit: usize,
) -> Result<SmallRuns, ReadError> {
    let mut ranges = slots(view, shard)?.runs().to_vec();
    if let Some((inode, _)) = start {
        ranges.iter_mut().for_each(|(first, _)| *first = inode.slot().max(*first));
    }
    let mut search = RunSearch::new(limit);
    each_slot_of(view, &ranges, |slot| {
        let prefix = keys::slot_prefix(slot, KeyKind::Extent);
        let from = match start {
            Some((inode, offset)) if inode.slot() == slot => extent::key(inode, offset),
            _ => prefix.clone(),
        };
        search.scan(view, &from, &after(&prefix))?;
        Ok(search.found.next.is_none())
    })?;
    Ok(search.found)
}

/// Looks at the first `limit` extents of one file.
pub fn small_runs_of(view: &impl View, inode: InodeId, limit: usize) -> Result<Vec<Vec<LiveExtent>>, ReadError> {
    let prefix = extent::prefix(inode);
    let mut search = RunSearch::new(limit);
    search.scan(view, &prefix, &after(&prefix))?;
    Ok(search.found.runs)
}

struct RunSearch {
    found: SmallRuns,
    run: Vec<LiveExtent>,
    extents_left: usize,
}

impl RunSearch {
    fn new(limit: usize) -> RunSearch {
        RunSearch { found: SmallRuns::default(), run: Vec::new(), extents_left: limit }
    }

    fn scan(&mut self, view: &impl View, from: &[u8], to: &[u8]) -> Result<(), ReadError> {
        let mut failure = None;
        view.scan_uncached(from, to, &mut |key, value| {
            self.visit(view, key, value).unwrap_or_else(|error| {
                failure = Some(error);
                ControlFlow::Break(())
            })
        })?;
        self.end_run();
        failure.map_or(Ok(()), Err)
    }

    fn visit(&mut self, view: &impl View, key: &[u8], value: &[u8]) -> Result<ControlFlow<()>, ReadError> {
        let (inode, extent, birth) = extent::decode(key, value)?;
        if self.extents_left == 0 {
            self.found.next = Some((inode, extent.offset));
            return Ok(ControlFlow::Break(()));
        }
        self.extents_left -= 1;
        let is_small = extent.length < SMALL_BYTES_MAX && !extent.segment.is_foreign();
        let is_in_log = extent.segment.is_logged() && view.get(&logged::key(extent.segment))?.is_some();
        if !is_small || is_in_log {
            return Ok(ControlFlow::Continue(()));
        }
        let follows = self.run.last().is_some_and(|last| last.inode == inode && last.extent.end() == extent.offset);
        let fits = follows
            && self.run.len() < EXTENTS_PER_REPACK_MAX
            && extent.end() - self.run[0].extent.offset <= BLOCK_BYTES_SMALL as u64;
        if !fits {
            self.end_run();
        }
        self.run.push(LiveExtent { inode, extent, birth });
        Ok(ControlFlow::Continue(()))
    }

    fn end_run(&mut self) {
        if self.run.len() >= RUN_EXTENTS_MIN {
            self.found.runs.push(std::mem::take(&mut self.run));
        }
        self.run.clear();
    }
}
