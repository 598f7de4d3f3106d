//! Group commit: files that are closed at the same time share one segment and one command.
//!
//! The next batch collects files while earlier batches are running. No file waits for a batch to
//! fill.
//!
//! Not here: the content of a file's commit (`state/commit.rs`).
//!
//! Invariants:
//! - A batch belongs to one slot, and fits into one segment and one command.
//! - At most [`BATCHES_MAX`] batches of a queue are running.
//! - Every item gets exactly one outcome.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use futures::future::BoxFuture;
use pando_segments::Writer;
use pando_types::command::{Commit, CommitContent, FileCommit, NewSegment};
use pando_types::limits::{
    ENTRY_BYTES_MAX, EXTENTS_PER_COMMIT_MAX, FILES_PER_COMMIT_MAX, OWNERS_PER_SEGMENT_MAX, SEGMENT_BYTES_MAX,
};
use pando_types::{Attr, Errno, Extent, FsError, InodeId, SlotId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::detached::detached;
use crate::file::metadata::Metadata;
use crate::file::segments::Segments;
use crate::file::state::PreparedCommit;
use crate::file::state::sealed::{SealedBlock, SegmentLocation};

/// The limit of running batches for each queue. One is uploaded while the other is committed.
const BATCHES_MAX: usize = 2;
/// The limit for the encoded size of all items of a command.
const COMMAND_BYTES_MAX: usize = ENTRY_BYTES_MAX / 2;

/// Commits that need different work wait in different queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum CommitQueue {
    /// Needs no upload: inline bytes, attributes, or blocks that are stored already.
    Plain,
    /// The blocks are uploaded in a shared segment.
    Packed,
    /// Like `Packed`, but the segment may be committed from the staging disk.
    Staged,
    /// Inline content that moves to a shared segment. No program waits for it.
    Moved,
}

/// The result of one file's commit.
pub(crate) enum CommitOutcome {
    Applied(AppliedCommit),
    /// Not committed: the metadata server refused this file.
    Refused(Errno),
    /// Not committed: its bytes could not be stored.
    Unstored(FsError),
    /// The request failed. The commit may or may not be applied.
    Failed(FsError),
}

/// A commit that the server has applied.
pub(crate) struct AppliedCommit {
    /// The attributes after the commit.
    pub(crate) attr: Attr,
    pub(crate) content: CommitContent,
    /// The locations of blocks that were stored in a shared segment.
    pub(crate) packed: Vec<(Arc<SealedBlock>, SegmentLocation)>,
}

struct Item {
    inode: InodeId,
    prepared: PreparedCommit,
    outcome: oneshot::Sender<CommitOutcome>,
}

#[derive(Default)]
struct QueueState {
    waiting: VecDeque<Item>,
    running: usize,
}

/// Combines the commits of files into batches.
pub(crate) struct Packer {
    metadata: Arc<dyn Metadata>,
    segments: Segments,
    queues: Mutex<HashMap<(SlotId, CommitQueue), QueueState>>,
}

impl Packer {
    pub(crate) fn new(metadata: Arc<dyn Metadata>, segments: Segments) -> Arc<Packer> {
        Arc::new(Packer { metadata, segments, queues: Mutex::default() })
    }

    /// Commits one file, together with other waiting files. The deadlines of store and metadata
    /// calls limit the wait.
    pub(crate) async fn submit(
        self: &Arc<Self>,
        inode: InodeId,
        prepared: PreparedCommit,
        kind: CommitQueue,
    ) -> CommitOutcome {
        let outcome = self.enqueue(inode, prepared, kind);
        if let Some(batch) = self.start_batch((inode.slot(), kind)) {
            // The batch may hold other files, so it must finish even if this caller is cancelled.
            detached(batch).await;
        }
        outcome.await
    }

    /// Like [`Packer::submit`] for many files, in as few batches as possible.
    pub(crate) async fn submit_all(
        self: &Arc<Self>,
        files: Vec<(InodeId, PreparedCommit)>,
        kind: CommitQueue,
    ) -> Vec<CommitOutcome> {
        let slots: BTreeSet<_> = files.iter().map(|(inode, _)| inode.slot()).collect();
        let outcomes: Vec<_> = files.into_iter().map(|(inode, file)| self.enqueue(inode, file, kind)).collect();
        slots.into_iter().for_each(|slot| self.spawn_batch((slot, kind)));
        futures::future::join_all(outcomes).await
    }

    fn enqueue(
        &self,
        inode: InodeId,
        prepared: PreparedCommit,
        kind: CommitQueue,
    ) -> impl Future<Output = CommitOutcome> + use<> {
        let (sender, outcome) = oneshot::channel();
        let item = Item { inode, prepared, outcome: sender };
        self.lock().entry((inode.slot(), kind)).or_default().waiting.push_back(item);
        async { outcome.await.unwrap_or_else(|_| CommitOutcome::Failed(FsError::bug("a commit was dropped"))) }
    }

    /// Starts the next batch in the background, if one may start.
    fn spawn_batch(self: &Arc<Self>, key: (SlotId, CommitQueue)) {
        if let Some(batch) = self.start_batch(key) {
            tokio::spawn(batch);
        }
    }

    /// Takes the next batch, unless the queue is empty or at its limit. The returned future runs
    /// the batch and then starts the following one.
    fn start_batch(self: &Arc<Self>, key: (SlotId, CommitQueue)) -> Option<BoxFuture<'static, ()>> {
        let batch = {
            let mut queues = self.lock();
            let queue = queues.get_mut(&key)?;
            if queue.waiting.is_empty() || queue.running >= BATCHES_MAX {
                return None;
            }
            queue.running += 1;
            next_batch(&mut queue.waiting)
        };
        let packer = self.clone();
        Some(Box::pin(async move {
            let running = RunningBatch { packer: &packer, key };
            packer.run_batch(batch, key.1).await;
            drop(running);
            packer.spawn_batch(key);
        }))
    }

    async fn run_batch(&self, batch: Vec<Item>, kind: CommitQueue) {
        let stored = match kind {
            CommitQueue::Plain => batch.into_iter().map(|item| (item, Vec::new())).collect(),
            CommitQueue::Packed | CommitQueue::Staged | CommitQueue::Moved => {
                match self.store_together(batch, kind).await {
                    Ok(stored) => stored,
                    Err((batch, error)) => {
                        for item in batch {
                            item.finish(CommitOutcome::Unstored(error.clone()));
                        }
                        return;
                    }
                }
            }
        };
        self.commit(stored).await;
    }

    /// Stores the blocks of all items in one segment.
    async fn store_together(
        &self,
        batch: Vec<Item>,
        kind: CommitQueue,
    ) -> Result<Vec<(Item, BlockLocations)>, (Vec<Item>, FsError)> {
        let Some(inode) = batch.first().map(|item| item.inode) else { return Ok(Vec::new()) };
        let id = match self.metadata.segment_id(inode).await {
            Ok(id) => id,
            Err(error) => return Err((batch, error)),
        };
        let mut writer = Writer::new();
        let mut bases = Vec::new();
        for item in &batch {
            for block in &item.prepared.blocks {
                bases.push(writer.data_length());
                for run in block.runs().unwrap_or_default() {
                    writer.push(item.inode, run.offset, run.data);
                }
            }
        }
        let (object, length) = writer.finish();
        let stored = if kind == CommitQueue::Staged {
            self.segments.stage(id, object, batch.iter().map(|item| item.inode).collect()).await
        } else {
            self.segments.put(id, object).await
        };
        if let Err(error) = stored {
            return Err((batch, error.into()));
        }
        let mut bases = bases.into_iter();
        let location = |item: Item| {
            let blocks = item.prepared.blocks.iter().cloned();
            let packed = blocks
                .zip(bases.by_ref())
                .map(|(block, base)| (block, SegmentLocation { segment: id, base, length }))
                .collect();
            (item, packed)
        };
        Ok(batch.into_iter().map(location).collect())
    }

    async fn commit(&self, mut stored: Vec<(Item, BlockLocations)>) {
        while !stored.is_empty() {
            stored = self.try_commit(stored).await;
        }
    }

    /// Returns the items to retry. After ENOSPC these are the items that need no space: a
    /// truncation frees space, and must not fail because of other files in its batch.
    async fn try_commit(&self, stored: Vec<(Item, BlockLocations)>) -> Vec<(Item, BlockLocations)> {
        let mut commit = Commit { files: Vec::new(), segments: Vec::new() };
        let mut sent = Vec::new();
        for (item, packed) in stored {
            match file_commit(&item, &packed) {
                Some((file, segments)) => {
                    commit.files.push(file);
                    commit.segments.extend(segments);
                    sent.push((item, packed));
                }
                None => item.finish(CommitOutcome::Failed(FsError::bug("a block to be committed is not stored"))),
            }
        }
        commit.segments.sort_by_key(|s| s.id);
        commit.segments.dedup_by_key(|s| s.id);
        let contents: Vec<_> = commit.files.iter().map(|f| f.content.clone()).collect();
        let result = match sent.is_empty() {
            true => return Vec::new(),
            false => self.metadata.commit(commit).await,
        };
        match result {
            Ok(results) if results.len() == sent.len() => {
                for (((item, packed), content), result) in sent.into_iter().zip(contents).zip(results) {
                    item.finish(match result {
                        Ok(attr) => CommitOutcome::Applied(AppliedCommit { attr, content, packed }),
                        Err(errno) => CommitOutcome::Refused(errno),
                    });
                }
            }
            Ok(_) => sent.into_iter().for_each(|(item, _)| {
                item.finish(CommitOutcome::Failed(FsError::bug("the metadata server answered for other files")));
            }),
            Err(error) if error.errno == Errno::ENOSPC => {
                let needs_room =
                    |content: &CommitContent| !content.inline().is_empty() || !content.extents().is_empty();
                let (full, others): (Vec<_>, Vec<_>) =
                    sent.into_iter().zip(contents).partition(|(_, content)| needs_room(content));
                let (refused, rest) = if full.is_empty() { (others, full) } else { (full, others) };
                refused.into_iter().for_each(|((item, _), _)| item.finish(CommitOutcome::Refused(Errno::ENOSPC)));
                return rest.into_iter().map(|(one, _)| one).collect();
            }
            Err(error) => sent.into_iter().for_each(|(item, packed)| {
                packed.iter().for_each(|(block, location)| block.mark_in_doubt(location.segment));
                item.finish(CommitOutcome::Failed(error.clone()));
            }),
        }
        Vec::new()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(SlotId, CommitQueue), QueueState>> {
        self.queues.lock()
    }
}

/// The locations of an item's blocks in a shared segment.
type BlockLocations = Vec<(Arc<SealedBlock>, SegmentLocation)>;

/// Counts a batch as finished when it is dropped, also after a panic.
struct RunningBatch<'a> {
    packer: &'a Packer,
    key: (SlotId, CommitQueue),
}

impl Drop for RunningBatch<'_> {
    fn drop(&mut self) {
        let mut queues = self.packer.lock();
        if let Some(queue) = queues.get_mut(&self.key) {
            queue.running -= 1;
            if queue.running == 0 && queue.waiting.is_empty() {
                queues.remove(&self.key);
            }
        }
    }
}

impl Item {
    fn finish(self, outcome: CommitOutcome) {
        // The caller may have been cancelled.
        let _ = self.outcome.send(outcome);
    }

    fn data_bytes(&self) -> usize {
        self.prepared.blocks.iter().map(|b| b.length as usize).sum()
    }

    fn extents(&self) -> usize {
        self.prepared.pieces.len() + self.prepared.commit.punch.len()
    }

    fn command_bytes(&self) -> usize {
        self.prepared.commit.encoded_bytes_max(self.prepared.pieces.len())
    }
}

/// Takes as many items from the front as fit into a batch, and at least one.
fn next_batch(waiting: &mut VecDeque<Item>) -> Vec<Item> {
    let (mut batch, mut data, mut extents, mut command): (Vec<Item>, _, _, _) = (Vec::new(), 0, 0, 0);
    while let Some(item) = waiting.front() {
        data += item.data_bytes();
        extents += item.extents();
        command += item.command_bytes();
        let full = batch.len() == FILES_PER_COMMIT_MAX
            || data > SEGMENT_BYTES_MAX
            || extents > EXTENTS_PER_COMMIT_MAX.min(OWNERS_PER_SEGMENT_MAX)
            || command > COMMAND_BYTES_MAX;
        if full && !batch.is_empty() {
            break;
        }
        batch.extend(waiting.pop_front());
    }
    batch
}

/// The item's part of the command, and the segments that it refers to. Returns `None` if a block is
/// not stored.
fn file_commit(item: &Item, packed: &BlockLocations) -> Option<(FileCommit, Vec<NewSegment>)> {
    let mut commit = item.prepared.commit.clone();
    let mut segments = Vec::new();
    if let CommitContent::Extents(extents) | CommitContent::Appended { extents, .. } = &mut commit.content {
        for piece in &item.prepared.pieces {
            let shared =
                packed.iter().find(|(block, _)| block.sequence == piece.block.sequence).map(|(_, location)| *location);
            let location = shared.or_else(|| piece.block.location())?;
            if shared.is_none() {
                piece.block.mark_commit_sent();
            }
            push_joined(extents, piece.extent(location));
            segments.push(NewSegment { id: location.segment, length: location.length });
        }
    }
    Some((commit, segments))
}

/// Appends an extent, or extends the last one if the two are contiguous.
fn push_joined(extents: &mut Vec<Extent>, extent: Extent) {
    match extents.last_mut() {
        Some(last)
            if last.end() == extent.offset
                && last.segment == extent.segment
                && last.segment_offset + last.length == extent.segment_offset =>
        {
            last.length += extent.length;
        }
        _ => extents.push(extent),
    }
}
