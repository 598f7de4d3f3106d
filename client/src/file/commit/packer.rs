//! Group commit: files that are closed at the same time share one segment and one command.
//!
//! The next batch collects files while earlier batches are running. No file waits for a batch to
//! fill. If the store is far, a small segment travels with its command instead of being uploaded.
//!
//! Not here: the content of a file's commit (`state/commit.rs`).
//!
//! Invariants:
//! - A batch belongs to one slot, and fits into one segment and one command.
//! - At most [`BATCHES_MAX`] batches of a queue are running, and further ones only if they are
//!   large.
//! - Every item gets exactly one outcome.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use pando_segments::Writer;
use pando_types::command::{Commit, CommitContent, LoggedObject, NewSegment};
use pando_types::limits::{
    ENTRY_BYTES_MAX, EXTENTS_PER_COMMIT_MAX, FILES_PER_COMMIT_MAX, LOGGED_BYTES_MAX, LOGGED_DATA_BYTES_MAX,
    OWNERS_PER_SEGMENT_MAX, SEGMENT_BYTES_MAX,
};
use pando_types::{Attr, Errno, Extent, FsError, InodeId, SegmentId, ShardId, SlotId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::detached::detached;
use crate::file::metadata::{Metadata, OutgoingCommit};
use crate::file::receipt::{CommitSender, CommitSenders};
use crate::file::state::commit::PreparedCommit;
use crate::file::state::sealed::{SealedBlock, SegmentLocation};
use crate::segments::Segments;
use crate::segments::claims::SegmentClaim;

/// The limit of running batches for each queue. One is uploaded while the other is committed.
const BATCHES_MAX: usize = 2;
/// A further batch starts if this many bytes wait. Its upload takes longer than the store's answer,
/// so collecting more would only delay it.
const LARGE_BATCH_BYTES: usize = 2 << 20;
/// After a shard has refused a segment, segments go to the store for this long.
const LOG_PAUSE: Duration = Duration::from_secs(1);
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
    /// The blocks travel with their commit, and so never wait for an upload. The packer takes this
    /// queue in place of the last two, and falls back to them.
    Logged { is_staged: bool },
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
    /// The request failed. The file's receipt says whether the commit may be applied.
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
    /// `None` for a move, which changes no content.
    sender: Option<CommitSender>,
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
    /// When each shard has last refused a segment.
    refusals: Mutex<HashMap<ShardId, Instant>>,
}

impl Packer {
    pub(crate) fn new(metadata: Arc<dyn Metadata>, segments: Segments) -> Arc<Packer> {
        Arc::new(Packer { metadata, segments, queues: Mutex::default(), refusals: Mutex::default() })
    }

    /// Whether a small segment of this file would travel through the log now.
    pub(crate) fn may_log(&self, inode: InodeId) -> bool {
        if !self.segments.store.is_far() || !self.metadata.takes_logged() {
            return false;
        }
        let shard = self.metadata.shard(inode);
        self.refusals.lock().get(&shard).is_none_or(|at| at.elapsed() > LOG_PAUSE)
    }

    /// Commits one file, together with other waiting files. The deadlines of store and metadata
    /// calls limit the wait.
    pub(crate) async fn submit(
        self: &Arc<Self>,
        inode: InodeId,
        prepared: PreparedCommit,
        sender: CommitSender,
        kind: CommitQueue,
    ) -> CommitOutcome {
        let kind = match kind {
            CommitQueue::Packed | CommitQueue::Staged if fits_into_log(&prepared) && self.may_log(inode) => {
                CommitQueue::Logged { is_staged: kind == CommitQueue::Staged }
            }
            other => other,
        };
        let outcome = self.enqueue(inode, prepared, Some(sender), kind);
        if let Some(batch) = self.start_batch((inode.slot(), kind)) {
            // The batch may hold other files, so it must finish even if this caller is cancelled.
            detached(&self.metadata.supervisor(), "commit-batch", batch).await;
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
        let outcomes: Vec<_> = files.into_iter().map(|(inode, file)| self.enqueue(inode, file, None, kind)).collect();
        slots.into_iter().for_each(|slot| self.spawn_batch((slot, kind)));
        futures::future::join_all(outcomes).await
    }

    fn enqueue(
        &self,
        inode: InodeId,
        prepared: PreparedCommit,
        sender: Option<CommitSender>,
        kind: CommitQueue,
    ) -> impl Future<Output = CommitOutcome> + use<> {
        let (report, outcome) = oneshot::channel();
        let item = Item { inode, prepared, sender, outcome: report };
        self.lock().entry((inode.slot(), kind)).or_default().waiting.push_back(item);
        async { outcome.await.unwrap_or_else(|_| CommitOutcome::Failed(FsError::bug("a commit was dropped"))) }
    }

    /// Starts the next batch in the background, if one may start.
    fn spawn_batch(self: &Arc<Self>, key: (SlotId, CommitQueue)) {
        if let Some(batch) = self.start_batch(key) {
            self.metadata.supervisor().spawn("commit-batch", batch);
        }
    }

    /// Takes the next batch, unless the queue is empty or at its limit. The returned future runs
    /// the batch and then starts the following one.
    fn start_batch(self: &Arc<Self>, key: (SlotId, CommitQueue)) -> Option<BoxFuture<'static, ()>> {
        let batch = {
            let mut queues = self.lock();
            let queue = queues.get_mut(&key)?;
            if queue.waiting.is_empty() || (queue.running >= BATCHES_MAX && !is_large(&queue.waiting)) {
                return None;
            }
            queue.running += 1;
            let is_logged = matches!(key.1, CommitQueue::Logged { .. });
            next_batch(&mut queue.waiting, if is_logged { LOGGED_DATA_BYTES_MAX } else { SEGMENT_BYTES_MAX })
        };
        let packer = self.clone();
        Some(Box::pin(async move {
            let running = RunningBatch { packer: &packer, key };
            packer.run_batch(batch, key.1).await;
            drop(running);
            packer.spawn_batch(key);
        }))
    }

    async fn run_batch(self: &Arc<Self>, batch: Vec<Item>, kind: CommitQueue) {
        if kind == CommitQueue::Plain {
            return self.commit(batch.into_iter().map(|item| (item, Vec::new())).collect(), None).await;
        }
        if let CommitQueue::Logged { is_staged } = kind {
            let inode = batch[0].inode;
            let left = if self.may_log(inode) { self.commit_through_log(batch).await } else { batch };
            if !left.is_empty() {
                let key = (inode.slot(), if is_staged { CommitQueue::Staged } else { CommitQueue::Packed });
                self.lock().entry(key).or_default().waiting.extend(left);
                self.spawn_batch(key);
            }
            return;
        }
        match self.store_together(&batch, kind).await {
            Ok((locations, claim)) => self.commit(batch.into_iter().zip(locations).collect(), Some(claim)).await,
            Err(error) => batch.into_iter().for_each(|item| item.finish(CommitOutcome::Unstored(error.clone()))),
        }
    }

    /// Sends the blocks of all items with their commit. Returns the items if that is not possible.
    async fn commit_through_log(&self, batch: Vec<Item>) -> Vec<Item> {
        let inode = batch[0].inode;
        let id = match self.metadata.segment_id(inode).await {
            Ok(id) => id.logged(),
            Err(error) => {
                batch.into_iter().for_each(|item| item.finish(CommitOutcome::Unstored(error.clone())));
                return Vec::new();
            }
        };
        let (parts, locations) = pack(&batch, id);
        let object = LoggedObject(parts.concat());
        if object.0.len() > LOGGED_BYTES_MAX {
            return batch;
        }
        let refused = self.try_commit(batch.into_iter().zip(locations).collect(), Some(object), &mut None).await;
        if !refused.is_empty() {
            tracing::debug!(%inode, "the log of the file's shard takes no more bytes now; they are uploaded");
            self.refusals.lock().insert(self.metadata.shard(inode), Instant::now());
        }
        refused.into_iter().map(|(item, _)| item).collect()
    }

    /// Stores the blocks of all items in one segment.
    async fn store_together(
        &self,
        batch: &[Item],
        kind: CommitQueue,
    ) -> Result<(Vec<BlockLocations>, SegmentClaim), FsError> {
        let id = self.metadata.segment_id(batch[0].inode).await?;
        let mut claim = self.segments.claims.claim(id);
        let (object, locations) = pack(batch, id);
        if kind == CommitQueue::Staged {
            self.segments.stage(&mut claim, object, batch.iter().map(|item| item.inode).collect()).await?;
        } else {
            self.segments.put(&claim, object).await?;
        }
        Ok((locations, claim))
    }

    async fn commit(&self, mut stored: Vec<(Item, BlockLocations)>, mut shared: Option<SegmentClaim>) {
        while !stored.is_empty() {
            stored = self.try_commit(stored, None, &mut shared).await;
        }
    }

    /// Returns the items to retry: all, if the log has refused `object`. After ENOSPC these are the
    /// items that need no space: a truncation frees space, and must not fail because of other files
    /// in its batch.
    async fn try_commit(
        &self,
        stored: Vec<(Item, BlockLocations)>,
        object: Option<LoggedObject>,
        shared: &mut Option<SegmentClaim>,
    ) -> Vec<(Item, BlockLocations)> {
        let mut commit = Commit { files: Vec::with_capacity(stored.len()), segments: Vec::new() };
        let mut sent = Vec::with_capacity(stored.len());
        let mut senders = CommitSenders::default();
        let mut guards = Vec::with_capacity(stored.len());
        for (mut item, packed) in stored {
            match fill_in_extents(&mut item.prepared, &packed) {
                Some(segments) => {
                    if let Some(sender) = &item.sender {
                        senders.add_file(sent.len(), sender.clone());
                    }
                    commit.files.push(item.prepared.commit.clone());
                    guards.push(item.prepared.guard);
                    commit.segments.extend(segments);
                    sent.push((item, packed));
                }
                None => item.finish(CommitOutcome::Failed(FsError::bug("a block to be committed is not stored"))),
            }
        }
        commit.segments.sort_by_key(|s| s.id);
        commit.segments.dedup_by_key(|s| s.id);
        let is_logged = object.is_some();
        if sent.is_empty() {
            return Vec::new();
        }
        match self.metadata.commit(OutgoingCommit { commit, object, guards, senders }).await {
            Err(error) if is_logged && error == FsError::user(Errno::EBUSY) => return without_receipts(sent),
            Ok(results) if results.len() == sent.len() => {
                // The shard leaves the segments of a file whose guard has failed to its client.
                let taken = sent.iter().zip(&results).filter(|(_, result)| **result != Err(Errno::ESTALE));
                let taken = Vec::from_iter(taken.map(|((item, _), _)| &item.prepared));
                let has_segments = taken.iter().any(|prepared| !prepared.commit.content.extents().is_empty());
                let own = taken.iter().flat_map(|prepared| &prepared.blocks).filter_map(|block| block.swap_claim(None));
                own.chain(shared.take_if(|_| has_segments)).for_each(SegmentClaim::confirm);
                for ((item, packed), result) in sent.into_iter().zip(results) {
                    item.finish_with_result(result, packed);
                }
            }
            Ok(_) => sent.into_iter().for_each(|(item, _)| {
                item.finish(CommitOutcome::Failed(FsError::bug("the metadata server answered for other files")));
            }),
            Err(error) if error.errno == Errno::ENOSPC => {
                let (full, others): (Vec<_>, Vec<_>) = sent.into_iter().partition(|(item, _)| item.needs_space());
                let (refused, rest) = if full.is_empty() { (others, full) } else { (full, others) };
                refused.into_iter().for_each(|(item, _)| item.finish(CommitOutcome::Refused(Errno::ENOSPC)));
                return without_receipts(rest);
            }
            Err(error) => sent.into_iter().for_each(|(item, _)| item.finish(CommitOutcome::Failed(error.clone()))),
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

    fn finish_with_result(self, result: Result<Attr, Errno>, packed: BlockLocations) {
        let content = self.prepared.commit.content;
        let _ = self.outcome.send(match result {
            Ok(attr) => CommitOutcome::Applied(AppliedCommit { attr, content, packed }),
            Err(errno) => CommitOutcome::Refused(errno),
        });
    }

    fn needs_space(&self) -> bool {
        let content = &self.prepared.commit.content;
        !content.inline().is_empty() || !content.extents().is_empty()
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

/// For items that are sent again. An op id must not be held while they wait for the store: it would
/// fill the session's window, and its shard may forget the reply that a successor asks for.
fn without_receipts(items: Vec<(Item, BlockLocations)>) -> Vec<(Item, BlockLocations)> {
    for sender in items.iter().filter_map(|(item, _)| item.sender.as_ref()) {
        (sender.set_receipt)(None);
    }
    items
}

fn is_large(waiting: &VecDeque<Item>) -> bool {
    waiting.iter().map(Item::data_bytes).sum::<usize>() >= LARGE_BATCH_BYTES
}

fn fits_into_log(prepared: &PreparedCommit) -> bool {
    prepared.blocks.iter().map(|block| block.length).sum::<u64>() <= LOGGED_DATA_BYTES_MAX as u64
}

/// Builds the segment of a batch. Returns its object, and the locations of each item's blocks.
fn pack(batch: &[Item], segment: SegmentId) -> (Vec<Bytes>, Vec<BlockLocations>) {
    let length = batch.iter().map(Item::data_bytes).sum::<usize>() as u64;
    let mut writer = Writer::new();
    let mut locations = Vec::new();
    for item in batch {
        let mut blocks = Vec::new();
        for block in &item.prepared.blocks {
            blocks.push((block.clone(), SegmentLocation { segment, base: writer.data_length(), length }));
            for run in block.runs().unwrap_or_default() {
                writer.push(item.inode, run.offset, run.data);
            }
        }
        locations.push(blocks);
    }
    assert_eq!(writer.data_length(), length, "the blocks of a commit stay in memory until it has ended");
    (writer.finish().0, locations)
}

/// Takes as many items from the front as fit into a batch, and at least one.
fn next_batch(waiting: &mut VecDeque<Item>, data_bytes_max: usize) -> Vec<Item> {
    let mut batch = Vec::with_capacity(waiting.len().min(FILES_PER_COMMIT_MAX));
    let mut data = 0;
    let mut extents = 0;
    let mut command = 0;
    while let Some(item) = waiting.front() {
        data += item.data_bytes();
        extents += item.extents();
        command += item.command_bytes();
        let full = batch.len() == FILES_PER_COMMIT_MAX
            || data > data_bytes_max
            || extents > EXTENTS_PER_COMMIT_MAX.min(OWNERS_PER_SEGMENT_MAX)
            || command > COMMAND_BYTES_MAX;
        if full && !batch.is_empty() {
            break;
        }
        batch.extend(waiting.pop_front());
    }
    batch
}

/// Returns the segments that the extents refer to, or `None` if a block is not stored.
fn fill_in_extents(prepared: &mut PreparedCommit, packed: &BlockLocations) -> Option<Vec<NewSegment>> {
    let mut segments = Vec::new();
    if let CommitContent::Extents(extents) | CommitContent::Appended { extents, .. } = &mut prepared.commit.content {
        // An earlier attempt may have used another segment.
        extents.clear();
        for piece in &prepared.pieces {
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
    Some(segments)
}

/// Appends an extent, or extends the last one if the two are contiguous.
fn push_joined(extents: &mut Vec<Extent>, extent: Extent) {
    match extents.last_mut() {
        Some(last) if last.leads_to(extent) => last.length += extent.length,
        _ => extents.push(extent),
    }
}
