//! Joins the small extents of files that were written in many small commits, such as logs.
//!
//! Each round looks at the files that were recently appended to through the log, and at the next
//! page of all extents. Not here: which extents are joined (engine).
//! Invariant: as in a repack, no bytes are copied that a lasting snapshot would keep too.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use pando_engine::read::{self, LiveExtent};
use pando_engine::{ReadError, View};
use pando_segments::{SegmentError, Store};
use pando_types::{Extent, FeatureLevel, FsError, InodeId, ShardId, Snapshots};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Collector;
use super::copy::{CopySession, SegmentCopy};
use super::repack::{ROUND_TIME_MAX, note_unreadable};
use crate::tasks::Pace;

/// The extents that one search looks at: some tens of milliseconds of reading.
const EXTENTS_PER_ROUND: usize = 64 << 10;
/// The most appended files that wait for a round. The search of all extents finds the others.
const APPENDED_MAX: usize = 4096;
/// The small reads that run at the same time.
const READS_IN_PARALLEL: usize = 32;

/// A file and an offset in it.
pub(super) type JoinCursor = Option<(InodeId, u64)>;

/// The files that have got extents after their start since the last round.
#[derive(Default)]
pub(super) struct AppendedFiles(Mutex<BTreeSet<InodeId>>);

impl AppendedFiles {
    pub fn add(&self, files: impl IntoIterator<Item = InodeId>) {
        let mut all = self.0.lock();
        let room = APPENDED_MAX.saturating_sub(all.len());
        all.extend(files.into_iter().take(room));
    }
}

impl Collector {
    /// Runs one round in the background, and otherwise joins everything.
    pub(super) async fn join_extents(&self, pace: Pace) -> Result<(), FsError> {
        let replica = &self.leader.replica;
        if replica.proposer.level() < FeatureLevel::JOINED_EXTENTS {
            return Ok(());
        }
        let mut cursor = self.join_cursor.lock().await;
        let deadline = (pace == Pace::Background).then(|| Instant::now() + ROUND_TIME_MAX);
        let appended = std::mem::take(&mut *self.appended.0.lock());
        let runs = replica.read_long(move |view| runs_of_files(view, appended)).await?;
        self.join_runs(runs, pace, deadline).await?;
        if pace == Pace::Now {
            *cursor = None;
        }
        loop {
            let shard = replica.shard;
            let start = *cursor;
            let page = replica.read_long(move |view| read::small_runs(view, shard, start, EXTENTS_PER_ROUND)).await?;
            *cursor = self.join_runs(page.runs, pace, deadline).await?.or(page.next);
            if cursor.is_none() || pace == Pace::Background {
                return Ok(());
            }
        }
    }

    /// Returns the start of the first run for which no time was left.
    async fn join_runs(
        &self,
        runs: Vec<Vec<LiveExtent>>,
        pace: Pace,
        deadline: Option<Instant>,
    ) -> Result<JoinCursor, FsError> {
        if runs.is_empty() {
            return Ok(None);
        }
        let lasting = self.repacks.lock().await.lasting_snapshots(&self.leader).await?;
        let shard = self.leader.replica.shard;
        let runs = self.leader.replica.read_long(move |view| without_lasting(view, shard, &lasting, runs)).await?;
        if runs.is_empty() {
            return Ok(None);
        }
        let session = CopySession::open(&self.leader, &self.peers, &self.store, pace).await?;
        let joined = join_all(&session, runs, deadline).await;
        session.close().await.and(joined)
    }
}

fn runs_of_files(view: &impl View, files: BTreeSet<InodeId>) -> Result<Vec<Vec<LiveExtent>>, ReadError> {
    let mut runs = Vec::new();
    let mut extents = 0;
    for inode in files {
        let found = read::small_runs_of(view, inode, EXTENTS_PER_ROUND)?;
        extents += found.iter().map(Vec::len).sum::<usize>();
        runs.extend(found);
        if extents >= EXTENTS_PER_ROUND {
            break;
        }
    }
    Ok(runs)
}

/// Takes the extents that a lasting snapshot shows out of the runs. They are the start of a log.
fn without_lasting(
    view: &impl View,
    shard: ShardId,
    lasting: &Snapshots,
    mut runs: Vec<Vec<LiveExtent>>,
) -> Result<Vec<Vec<LiveExtent>>, ReadError> {
    let shown = read::segments_in_snapshots(view, shard, lasting.clone(), &runs.concat())?;
    for run in &mut runs {
        let kept = run.iter().rposition(|found| shown.contains(&found.extent.segment)).map_or(0, |last| last + 1);
        run.drain(..kept);
    }
    runs.retain(|run| run.len() >= read::RUN_EXTENTS_MIN);
    Ok(runs)
}

async fn join_all(
    session: &CopySession<'_>,
    runs: Vec<Vec<LiveExtent>>,
    deadline: Option<Instant>,
) -> Result<JoinCursor, FsError> {
    for run in runs {
        if deadline.is_some_and(|deadline| Instant::now() > deadline) {
            return Ok(run.first().map(|first| (first.inode, first.extent.offset)));
        }
        join(session, run).await?;
    }
    Ok(None)
}

/// Leaves the run as it is if a part cannot be read.
async fn join(session: &CopySession<'_>, run: Vec<LiveExtent>) -> Result<(), FsError> {
    let reads = run.into_iter().map(|found| async move { (found, read_extent(&session.store, found.extent).await) });
    let mut batches = stream::iter(reads).buffered(READS_IN_PARALLEL).chunks(READS_IN_PARALLEL);
    let mut copy = SegmentCopy::default();
    while let Some(batch) = batches.next().await {
        let length = batch.iter().map(|(found, _)| found.extent.length).sum();
        for (LiveExtent { inode, extent, .. }, read) in batch {
            match read {
                Ok(bytes) => session.add(&mut copy, inode, extent, bytes).await?,
                Err(error) => {
                    return note_unreadable(session.leader, session.peers, &session.store, extent.segment, &error)
                        .await;
                }
            }
        }
        session.pause(length).await?;
    }
    session.commit(copy).await
}

async fn read_extent(store: &Store, extent: Extent) -> Result<Bytes, SegmentError> {
    let range = extent.segment_offset..extent.segment_offset + extent.length;
    // A small extent at the start of its segment is mostly alone there.
    let bytes = if range.start == 0 { store.read_to_end(extent.segment, range.clone()).await?.1 } else { Bytes::new() };
    match bytes.get(..range.end as usize) {
        Some(bytes) => Ok(Bytes::copy_from_slice(bytes)),
        None => Ok(Bytes::copy_from_slice(&store.read(extent.segment, range).await?)),
    }
}
