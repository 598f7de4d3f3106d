//! Group commit: files that are closed at the same time share a segment and one commit.
//!
//! Not here: what a file has to commit (`state.rs`). While batches are on their way the next one gathers; nobody waits for
//! company. Invariants: a batch fits in one segment and one command, and is of one slot; at most [`FLIGHTS_MAX`] batches
//! of a lane are on their way; every item gets one outcome.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::BoxFuture;
use pando_segments::Writer;
use pando_types::command::{Commit, CommitContent, FileCommit, NewSegment};
use pando_types::limits::{
    ENTRY_BYTES_MAX, EXTENTS_PER_COMMIT_MAX, FILES_PER_COMMIT_MAX, OWNERS_PER_SEGMENT_MAX, SEGMENT_BYTES_MAX,
};
use pando_types::{Attr, Errno, Extent, FsError, InodeId, SlotId};
use tokio::sync::oneshot;

use crate::detached::detached;
use crate::file::metadata::Metadata;
use crate::file::sealed::{Block, Place};
use crate::file::segments::Segments;
use crate::file::state::TakeOff;

/// Batches of one lane on their way: one is stored while the other is committed.
const FLIGHTS_MAX: usize = 2;
/// The most bytes that the items of one command may take.
const COMMAND_BYTES_MAX: usize = ENTRY_BYTES_MAX / 2;

/// Items wait apart if they wait for different things.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Nothing more to store: inline bytes, attributes, blocks that are stored already.
    Plain,
    /// Blocks that are still to be stored, together.
    Packed,
    /// The same, and the staging disk will do for now.
    Staged,
    /// Nobody waits for it.
    Destaged,
}

/// What became of an item.
pub(crate) enum Outcome {
    /// Committed.
    Landed(Landed),
    /// Not committed: the metadata server refused this file.
    Refused(Errno),
    /// Not committed: its bytes could not be stored.
    Unstored(FsError),
    /// Not committed, or nobody knows.
    Failed(FsError),
}

/// A commit that was carried out.
pub(crate) struct Landed {
    /// The file afterwards.
    pub(crate) attr: Attr,
    /// What was committed.
    pub(crate) content: CommitContent,
    /// Where the blocks of a packed item are now.
    pub(crate) packed: Vec<(Arc<Block>, Place)>,
}

struct Item {
    inode: InodeId,
    take_off: TakeOff,
    outcome: oneshot::Sender<Outcome>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Item>,
    flights: usize,
}

/// See the module.
pub(crate) struct Packer {
    metadata: Arc<dyn Metadata>,
    segments: Segments,
    queues: Mutex<HashMap<(SlotId, Lane), Queue>>,
}

impl Packer {
    pub(crate) fn new(metadata: Arc<dyn Metadata>, segments: Segments) -> Arc<Packer> {
        Arc::new(Packer { metadata, segments, queues: Mutex::default() })
    }

    /// Commits one file, together with whatever else waits. Bounded by the deadlines of store and metadata calls.
    pub(crate) async fn submit(self: &Arc<Self>, inode: InodeId, take_off: TakeOff, lane: Lane) -> Outcome {
        let outcome = self.enqueue(inode, take_off, lane);
        if let Some(flight) = self.next_flight((inode.slot(), lane)) {
            // Others may be on board.
            detached(flight).await;
        }
        outcome.await
    }

    /// Commits these files, as many together as fit. Bounded as [`Packer::submit`].
    pub(crate) async fn submit_all(self: &Arc<Self>, files: Vec<(InodeId, TakeOff)>, lane: Lane) -> Vec<Outcome> {
        let slots: BTreeSet<_> = files.iter().map(|(inode, _)| inode.slot()).collect();
        let outcomes: Vec<_> = files.into_iter().map(|(inode, file)| self.enqueue(inode, file, lane)).collect();
        slots.into_iter().for_each(|slot| self.take_off((slot, lane)));
        futures::future::join_all(outcomes).await
    }

    fn enqueue(&self, inode: InodeId, take_off: TakeOff, lane: Lane) -> impl Future<Output = Outcome> + use<> {
        let (sender, outcome) = oneshot::channel();
        let item = Item { inode, take_off, outcome: sender };
        self.lock().entry((inode.slot(), lane)).or_default().waiting.push_back(item);
        async { outcome.await.unwrap_or_else(|_| Outcome::Failed(FsError::bug("a commit was dropped"))) }
    }

    /// Sends the next batch, if there is one and a place for it, in the background.
    fn take_off(self: &Arc<Self>, key: (SlotId, Lane)) {
        if let Some(flight) = self.next_flight(key) {
            tokio::spawn(flight);
        }
    }

    /// The next batch on its way, after which others go, if there is one and a place for it.
    fn next_flight(self: &Arc<Self>, key: (SlotId, Lane)) -> Option<BoxFuture<'static, ()>> {
        let batch = {
            let mut queues = self.lock();
            let queue = queues.get_mut(&key)?;
            if queue.waiting.is_empty() || queue.flights >= FLIGHTS_MAX {
                return None;
            }
            queue.flights += 1;
            next_batch(&mut queue.waiting)
        };
        let packer = self.clone();
        Some(Box::pin(async move {
            let landing = Landing { packer: &packer, key };
            packer.fly(batch, key.1).await;
            drop(landing);
            packer.take_off(key);
        }))
    }

    async fn fly(&self, batch: Vec<Item>, lane: Lane) {
        let placed = match lane {
            Lane::Plain => batch.into_iter().map(|item| (item, Vec::new())).collect(),
            Lane::Packed | Lane::Staged | Lane::Destaged => match self.store_together(batch, lane).await {
                Ok(placed) => placed,
                Err((batch, error)) => {
                    for item in batch {
                        item.settle(Outcome::Unstored(error.clone()));
                    }
                    return;
                }
            },
        };
        self.commit(placed).await;
    }

    /// Stores the blocks of all items in one segment.
    async fn store_together(&self, batch: Vec<Item>, lane: Lane) -> Result<Vec<(Item, Packed)>, (Vec<Item>, FsError)> {
        let Some(inode) = batch.first().map(|item| item.inode) else { return Ok(Vec::new()) };
        let id = match self.metadata.segment_id(inode).await {
            Ok(id) => id,
            Err(error) => return Err((batch, error)),
        };
        let mut writer = Writer::new();
        let mut bases = Vec::new();
        for item in &batch {
            for block in &item.take_off.blocks {
                bases.push(writer.data_length());
                for run in block.runs().unwrap_or_default() {
                    writer.push(item.inode, run.offset, run.data);
                }
            }
        }
        let (object, length) = writer.finish();
        if let Err(error) = self.segments.put(id, object, lane == Lane::Staged).await {
            return Err((batch, error.into()));
        }
        let mut bases = bases.into_iter();
        let place = |item: Item| {
            let blocks = item.take_off.blocks.iter().cloned();
            let packed =
                blocks.zip(bases.by_ref()).map(|(block, base)| (block, Place { segment: id, base, length })).collect();
            (item, packed)
        };
        Ok(batch.into_iter().map(place).collect())
    }

    async fn commit(&self, mut placed: Vec<(Item, Packed)>) {
        while !placed.is_empty() {
            placed = self.try_commit(placed).await;
        }
    }

    /// Returns what is to be tried again. What empties a file makes room: it must not be refused for the sake of others.
    async fn try_commit(&self, placed: Vec<(Item, Packed)>) -> Vec<(Item, Packed)> {
        let mut commit = Commit { files: Vec::new(), segments: Vec::new() };
        let mut sent = Vec::new();
        for (item, packed) in placed {
            match file_commit(&item, &packed) {
                Some((file, segments)) => {
                    commit.files.push(file);
                    commit.segments.extend(segments);
                    sent.push((item, packed));
                }
                None => item.settle(Outcome::Failed(FsError::bug("a block to be committed has no place"))),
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
                    item.settle(match result {
                        Ok(attr) => Outcome::Landed(Landed { attr, content, packed }),
                        Err(errno) => Outcome::Refused(errno),
                    });
                }
            }
            Ok(_) => sent.into_iter().for_each(|(item, _)| {
                item.settle(Outcome::Failed(FsError::bug("the metadata server answered for other files")));
            }),
            Err(error) if error.errno == Errno::ENOSPC => {
                let needs_room =
                    |content: &CommitContent| !content.inline().is_empty() || !content.extents().is_empty();
                let (full, light): (Vec<_>, Vec<_>) =
                    sent.into_iter().zip(contents).partition(|(_, content)| needs_room(content));
                let (refused, rest) = if full.is_empty() { (light, full) } else { (full, light) };
                refused.into_iter().for_each(|((item, _), _)| item.settle(Outcome::Refused(Errno::ENOSPC)));
                return rest.into_iter().map(|(one, _)| one).collect();
            }
            Err(error) => sent.into_iter().for_each(|(item, packed)| {
                packed.iter().for_each(|(block, place)| block.doubt(place.segment));
                item.settle(Outcome::Failed(error.clone()));
            }),
        }
        Vec::new()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(SlotId, Lane), Queue>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The places of an item's blocks in a shared segment.
type Packed = Vec<(Arc<Block>, Place)>;

/// Frees the place of a batch, also if it panicked.
struct Landing<'a> {
    packer: &'a Packer,
    key: (SlotId, Lane),
}

impl Drop for Landing<'_> {
    fn drop(&mut self) {
        let mut queues = self.packer.lock();
        if let Some(queue) = queues.get_mut(&self.key) {
            queue.flights -= 1;
            if queue.flights == 0 && queue.waiting.is_empty() {
                queues.remove(&self.key);
            }
        }
    }
}

impl Item {
    fn settle(self, outcome: Outcome) {
        // Whoever waited may have gone away.
        let _ = self.outcome.send(outcome);
    }

    fn data_bytes(&self) -> usize {
        self.take_off.blocks.iter().map(|b| b.length as usize).sum()
    }

    fn extents(&self) -> usize {
        self.take_off.pieces.len() + self.take_off.commit.punch.len()
    }

    fn command_bytes(&self) -> usize {
        self.take_off.commit.encoded_bytes_max(self.take_off.pieces.len())
    }
}

/// As many items, from the first on, as fit together; at least one.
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

/// The item's part of the command, and the segments that it refers to. `None` if a block is stored nowhere.
fn file_commit(item: &Item, packed: &Packed) -> Option<(FileCommit, Vec<NewSegment>)> {
    let mut commit = item.take_off.commit.clone();
    let mut segments = Vec::new();
    if let CommitContent::Extents(extents) | CommitContent::Appended { extents, .. } = &mut commit.content {
        for piece in &item.take_off.pieces {
            let shared =
                packed.iter().find(|(block, _)| block.sequence == piece.block.sequence).map(|(_, place)| *place);
            let place = shared.or_else(|| piece.block.place())?;
            if shared.is_none() {
                piece.block.offer();
            }
            push_joined(extents, piece.extent(place));
            segments.push(NewSegment { id: place.segment, length: place.length });
        }
    }
    Some((commit, segments))
}

/// Appends an extent, as part of the last one if it goes on where that ends.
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
