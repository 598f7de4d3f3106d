//! The state of an open file: its known committed content, and this client's uncommitted changes.
//!
//! A byte comes from the first of these layers that covers it:
//! 1. dirty pages (`state/dirty.rs`)
//! 2. sealed blocks (`state/sealed.rs`)
//! 3. truncations and holes that are pending or in the active commit (`state/pending.rs`)
//! 4. committed content (`state/content.rs`)
//!
//! This module never waits and does no I/O. Not here: sending commits (`commit.rs`), fetching bytes
//! (`read.rs`).
//!
//! Invariants: a write is visible to reads at once, and a file that has lost bytes commits nothing
//! until it is truncated to zero.

pub(super) mod appended;
pub(super) mod base_map;
pub(super) mod buffered;
mod bypassed;
pub(super) mod commit;
mod content;
pub(super) mod dirty;
mod early_close;
mod failures;
pub(super) mod fence;
mod lease;
mod lost;
mod mapped;
mod page_bases;
pub(super) mod page_copies;
pub(super) mod pending;
pub(super) mod phase;
pub(super) mod quota;
pub(super) mod rebase;
pub(super) mod sealed;
mod step;
pub(super) mod strides;
pub(super) mod uncommitted;

use std::sync::Arc;
use std::time::Instant;

use pando_types::command::AttrChange;
use pando_types::limits::{BLOCK_BYTES_SMALL, SMALL_BLOCKS_UNTIL};
use pando_types::request::Content;
use pando_types::{Attr, Extent, FileRange, InodeId, Timestamp};

use crate::file::handle::OpenMode;
use crate::file::losses::LossEvent;
use crate::file::state::base_map::PageBase;
use crate::file::state::content::{CommittedRange, ContentMap};
use crate::file::state::dirty::{DirtyMap, PAGE_BYTES, block_of};
use crate::file::state::page_bases::{BypassedPages, MappedPages};
use crate::file::state::pending::PendingChange;
use crate::file::state::phase::{
    AcceptedAppend, ActiveCommit, Failures, Fencing, Setback, UnfinishedAppend, WriteLease,
};
use crate::file::state::sealed::{BlockPiece, SealedBlock, SealedMap};
use crate::memory::budget::{Budget, MemoryGrant};

/// The limit of runs in one block, so that its extents always fit into one commit.
pub(crate) const RUNS_PER_BLOCK_MAX: usize = 1024;
/// Write-back commits a file that has more pieces, so that their number stays bounded. They hold
/// 128 GiB of a stream, including its small blocks.
pub(crate) const PIECES_MAX: usize = (8 << 10) + 256;
/// Write-back also commits a file that has more punched ranges than this.
pub(crate) const PUNCHES_MAX: usize = 512;

/// Where a range of the file comes from.
#[derive(Clone)]
pub(crate) enum ByteSource {
    /// Dirty pages.
    Dirty,
    /// A sealed block.
    Sealed(BlockPiece),
    /// A committed extent.
    Stored(Extent),
    /// Committed inline bytes.
    Inline,
    /// Zeros.
    Hole,
}

/// The page of the content map at this offset has to be fetched first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MissingPage(pub(crate) u64);

/// The content and attributes of an open file as this client sees them.
pub(crate) struct FileState {
    inode: InodeId,
    attr: Attr,
    content: ContentMap,
    dirty: DirtyMap,
    sealed: SealedMap,
    pending: PendingChange,
    active: Option<ActiveCommit>,
    /// The newest attributes seen during a commit; they apply once it has ended.
    deferred: Option<Attr>,
    /// The last append, if more parts of the same write may follow.
    unfinished: Option<UnfinishedAppend>,
    setback: Option<Setback>,
    /// See [`FileState::abandon`].
    is_abandoned: bool,
    fencing: Fencing,
    lease: WriteLease,
    last_append: Option<AcceptedAppend>,
    /// `None` until the kernel has got a page that a program can change.
    mapped: Option<Box<MappedPages>>,
    bypassed: BypassedPages,
    /// A handle could be mapped for writing.
    pub(crate) is_mappable: bool,
    /// The open handles that can write.
    pub(crate) writers: usize,
    failures: Failures,
    sequence: u64,
    /// When the oldest and newest uncommitted changes were made.
    pub(crate) changed: Option<(Instant, Instant)>,
    /// What the running step has lost or replaced.
    events: Vec<LossEvent>,
    /// The directory that has the file's name, if the file is written and that is known.
    pub(crate) directory: Option<InodeId>,
    /// Set if a `close` has returned without waiting for the changes that are uncommitted now.
    version_at_close: Option<u64>,
    /// The offset from which a stream is sealed in large blocks.
    pub(crate) large_blocks_from: u64,
    /// Bytes may be committed while only the staging disk has them.
    pub(crate) may_stage: bool,
}

impl FileState {
    /// The content is unknown at first, unless the file is `new` and therefore empty.
    pub(crate) fn new(attr: Attr, new: bool, budget: &Arc<Budget>) -> FileState {
        let mut content = ContentMap::empty(attr.version);
        if !new {
            content.forget(attr.version);
        }
        FileState {
            inode: attr.inode,
            attr,
            content,
            dirty: DirtyMap::new(budget),
            sealed: SealedMap::default(),
            pending: PendingChange::default(),
            active: None,
            deferred: None,
            unfinished: None,
            setback: None,
            is_abandoned: false,
            fencing: Fencing::default(),
            lease: WriteLease::default(),
            last_append: None,
            mapped: None,
            bypassed: BypassedPages::default(),
            is_mappable: false,
            writers: 0,
            failures: Failures::default(),
            sequence: 0,
            changed: None,
            events: Vec::new(),
            directory: None,
            version_at_close: None,
            large_blocks_from: SMALL_BLOCKS_UNTIL,
            may_stage: false,
        }
    }

    pub(crate) fn add_handle(&mut self, mode: OpenMode) {
        self.may_stage |= mode.staged;
        self.is_mappable |= mode.read && mode.write;
        self.writers += usize::from(mode.write);
    }

    /// The size including uncommitted changes.
    pub(crate) fn size(&self) -> u64 {
        self.all_pending().fold(self.attr.size, |size, pending| pending.size_after(size))
    }

    /// The shard may already have applied the active commit.
    fn committed_size_max(&self) -> u64 {
        self.active.iter().map(|active| active.pending.size_after(self.attr.size)).fold(self.attr.size, u64::max)
    }

    /// The changes of the active commit, and then the later ones.
    fn all_pending(&self) -> impl Iterator<Item = &PendingChange> {
        self.active.iter().map(|active| &active.pending).chain([&self.pending])
    }

    /// Whether there is nothing to commit. Dirty and sealed bytes always come with a pending
    /// change.
    pub(crate) fn is_clean(&self) -> bool {
        self.active.is_none() && self.pending.is_empty()
    }

    pub(crate) fn has_pending_attributes(&self) -> bool {
        self.pending.change != AttrChange::default()
    }

    /// Whether a truncation to zero is pending. Other clients see the old content until the commit.
    pub(crate) fn is_replacing(&self) -> bool {
        self.attr.size > 0 && self.pending.cut == Some(0)
    }

    /// The offset from which the next commit drops the committed content.
    pub(crate) fn pending_cut(&self) -> Option<u64> {
        self.pending.cut
    }

    /// Bytes written and not sealed.
    pub(crate) fn dirty_bytes(&self) -> u64 {
        self.dirty.written().bytes()
    }

    /// Whether the file has so many pieces or holes that write-back must commit it.
    pub(crate) fn needs_commit(&self) -> bool {
        self.sealed.len() > PIECES_MAX || self.pending.punched.len() > PUNCHES_MAX
    }

    /// Whether the file has so many pieces or holes that writers must wait for a commit.
    pub(crate) fn blocks_writers(&self) -> bool {
        self.sealed.len() > 3 * PIECES_MAX / 2 || self.pending.punched.len() > 2 * PUNCHES_MAX
    }

    /// The last known committed version.
    pub(crate) fn version(&self) -> u64 {
        self.attr.version
    }

    /// Applies the uncommitted changes to committed attributes.
    pub(crate) fn overlay(&self, mut attr: Attr) -> Attr {
        let committed = attr.allocated;
        // Attributes of a later version already include the bytes that the active commit appends.
        let active = self.active.as_ref().filter(|f| f.pending.appended == 0 || attr.version <= self.attr.version);
        if let Some(active) = active {
            active.pending.overlay(&mut attr);
        }
        self.pending.overlay(&mut attr);
        let cut = self.pending.cut.unwrap_or(u64::MAX);
        attr.allocated = committed.min(cut) + self.dirty.written().bytes() + self.sealed.bytes();
        attr
    }

    /// Returns `attr`, or the known committed attributes if their version is newer.
    pub(crate) fn newest(&self, attr: &Attr) -> Attr {
        if attr.version < self.attr.version { self.attr.clone() } else { attr.clone() }
    }

    /// The attributes including uncommitted changes.
    pub(crate) fn attr(&self) -> Attr {
        self.overlay(self.attr.clone())
    }

    /// Records committed attributes from the server. During a commit they are deferred until it
    /// ends.
    pub(crate) fn observe(&mut self, attr: &Attr) {
        if self.active.is_some() && attr.version > self.deferred.as_ref().unwrap_or(&self.attr).version {
            self.deferred = Some(attr.clone());
        }
        if self.active.is_some() || attr.version < self.attr.version {
            return;
        }
        if attr.version > self.attr.version && attr.version != self.content.version() {
            self.content.forget(attr.version);
        }
        if attr.version > self.attr.version || pando_metaclient::clock::later(self.attr.ctime, attr.ctime) == attr.ctime
        {
            let before = std::mem::replace(&mut self.attr, attr.clone()).size;
            self.follow_size(before);
        }
    }

    /// Whether a newer version was seen during the commit in progress. Until that ends, the size
    /// and the content map may be of different versions, and a read could find false holes.
    pub(crate) fn is_behind(&self) -> bool {
        self.deferred.is_some() && self.active.is_some()
    }

    fn observe_deferred(&mut self) {
        if let Some(attr) = self.deferred.take().filter(|attr| attr.version > self.attr.version) {
            self.observe(&attr);
        }
    }

    /// Adds the page of the content map that was fetched for offset `from`.
    pub(crate) fn insert_page(&mut self, from: u64, page: &Content) {
        self.observe(&page.attr);
        self.content.insert_page(from, page);
    }

    /// Drops the content map because it is stale.
    pub(crate) fn forget_content(&mut self) {
        self.content.forget(self.attr.version);
    }

    /// Memory needed for a write.
    pub(crate) fn need(&self, offset: u64, length: u64) -> u64 {
        self.dirty.need(offset, length)
    }

    /// Records a write at an offset, without its effect on mapped pages.
    pub(crate) fn write(
        &mut self,
        offset: u64,
        data: &[u8],
        grant: MemoryGrant,
        now: Timestamp,
        kill_privileges: bool,
    ) {
        let end = offset + data.len() as u64;
        self.note_written(offset, data);
        self.dirty.write(offset, data, grant);
        self.pending.write(end, now, kill_privileges);
        self.failures.is_current = false;
        self.events.push(LossEvent::Replaced(offset..end));
    }

    /// Sets the size. A size of zero makes a file usable again after it has lost bytes.
    pub(crate) fn truncate(&mut self, size: u64, now: Timestamp, kill_privileges: bool) {
        self.setback.take_if(|setback| size == 0 || matches!(setback, Setback::Refused(_)));
        self.version_at_close.take_if(|_| size == 0);
        self.events.push(LossEvent::Replaced(size..u64::MAX));
        self.note_own_change(FileRange::between(size, u64::MAX), PageBase::Zeros);
        if size == 0 {
            self.note_emptied();
        }
        if size == self.size() && self.touches_appended(size) {
            return self.pending.write(0, now, kill_privileges);
        }
        self.dirty.remove(size, u64::MAX);
        self.sealed.remove(size, u64::MAX);
        // The old size is unknown while a commit has no answer.
        let old = if self.unanswered().is_some() { u64::MAX } else { self.size() };
        self.pending.truncate(size, old, now, kill_privileges);
    }

    /// After a truncation of a damaged file: tells the shard of it even if the size stays, because
    /// it ends the damage beyond.
    pub(crate) fn cut_at_end(&mut self, now: Timestamp) {
        if !self.touches_appended(u64::MAX) {
            let size = self.size();
            self.pending.truncate(size, u64::MAX, now, false);
        }
    }

    /// Punches a hole, without changing the size.
    pub(crate) fn punch(&mut self, from: u64, to: u64, now: Timestamp) {
        let to = to.min(self.size());
        if from >= to {
            return;
        }
        self.dirty.remove(from, to);
        self.sealed.remove(from, to);
        self.pending.punch(from, to, now, false);
        self.note_own_change(FileRange::between(from, to), PageBase::Zeros);
        self.events.push(LossEvent::Replaced(from..to));
    }

    /// Extends the file to `size` if it is shorter.
    pub(crate) fn grow(&mut self, size: u64, now: Timestamp) {
        if size > self.size() {
            self.pending.write(size, now, false);
        }
    }

    /// Sets attributes.
    pub(crate) fn set(&mut self, change: &AttrChange, now: Timestamp) {
        self.pending.set(change, now);
    }

    /// The source of the byte at `at`, and the offset where that source ends (at most `end`). `at`
    /// must be less than the size.
    pub(crate) fn source(&self, at: u64, end: u64) -> Result<(ByteSource, u64), MissingPage> {
        let written = self.dirty.written();
        if let Some(to) = written.end_of(at) {
            return Ok((ByteSource::Dirty, to.min(end)));
        }
        let mut end = end.min(written.next_start(at).unwrap_or(u64::MAX));
        if let Some(piece) = self.sealed.find(at) {
            let to = end.min(at + piece.length);
            return Ok((ByteSource::Sealed(BlockPiece { length: to - at, ..piece }), to));
        }
        end = end.min(self.sealed.next_start(at).unwrap_or(u64::MAX));
        let active = self.active.as_ref().map(|f| &f.pending);
        for pending in [Some(&self.pending), active].into_iter().flatten() {
            match pending.cut {
                Some(cut) if at >= cut => return Ok((ByteSource::Hole, end)),
                Some(cut) => end = end.min(cut),
                None => {}
            }
            if let Some(to) = pending.punched.end_of(at) {
                return Ok((ByteSource::Hole, end.min(to)));
            }
            end = end.min(pending.punched.next_start(at).unwrap_or(u64::MAX));
        }
        if at >= self.attr.size {
            return Ok((ByteSource::Hole, end));
        }
        self.committed_source(at, end.min(self.attr.size))
    }

    fn committed_source(&self, at: u64, end: u64) -> Result<(ByteSource, u64), MissingPage> {
        match self.content.find(at) {
            CommittedRange::Unknown => Err(MissingPage(at)),
            CommittedRange::Stored(extent) => {
                let to = end.min(extent.end());
                Ok((ByteSource::Stored(Extent { length: to - at, ..extent }), to))
            }
            CommittedRange::Inline(to) => Ok((ByteSource::Inline, to.min(end))),
            CommittedRange::Hole(to) => Ok((ByteSource::Hole, to.min(end))),
        }
    }

    /// Appends a range of dirty bytes to `out`.
    pub(crate) fn copy_dirty(&self, from: u64, to: u64, out: &mut Vec<u8>) {
        self.dirty.copy(from, to, out);
    }

    /// Appends a range of the inline bytes to `out`.
    pub(crate) fn copy_inline(&self, from: u64, to: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.content.inline()[from as usize..to as usize]);
    }

    /// Seals the completely written blocks that overlap `[from, to)`. Seals one more block if there
    /// are too many dirty runs.
    pub(crate) fn seal_full(&mut self, from: u64, to: u64) -> Vec<Arc<SealedBlock>> {
        let mut sealed = Vec::new();
        let mut at = block_of(from, self.large_blocks_from).0;
        while at < to {
            let (start, size) = block_of(at, self.large_blocks_from);
            if self.dirty.written().contains(start, start + size) {
                sealed.extend(self.seal(start, start + size, size));
            }
            at = start + size;
        }
        if self.dirty.written().len() >= RUNS_PER_BLOCK_MAX {
            sealed.extend(self.seal(0, u64::MAX, BLOCK_BYTES_SMALL as u64));
        }
        sealed
    }

    /// Seals all dirty pages.
    pub(crate) fn seal_all(&mut self) -> Vec<Arc<SealedBlock>> {
        let mut sealed = Vec::new();
        while let Some(first) = self.dirty.written().first() {
            // Only a completely written range becomes a large block. Random writes get small
            // blocks.
            let (start, size) = block_of(first, self.large_blocks_from);
            let full = self.dirty.written().contains(start, start + size);
            let (end, bytes) = if full { (start + size, size) } else { (u64::MAX, BLOCK_BYTES_SMALL as u64) };
            match self.seal(first, end, bytes) {
                Some(block) => sealed.push(block),
                None => break,
            }
        }
        sealed
    }

    fn seal(&mut self, from: u64, to: u64, bytes_max: u64) -> Option<Arc<SealedBlock>> {
        let page = from / PAGE_BYTES * PAGE_BYTES;
        let (runs, grant) = self.dirty.take(page, to, bytes_max, RUNS_PER_BLOCK_MAX);
        if runs.is_empty() {
            return None;
        }
        self.sequence += 1;
        let block = SealedBlock::new(self.sequence, runs, grant);
        self.sealed.insert(&block);
        Some(block)
    }

    /// Blocks that still have a piece, in the order of sealing.
    pub(crate) fn sealed_blocks(&self) -> Vec<Arc<SealedBlock>> {
        self.sealed.blocks()
    }

    /// The sequence number of the last sealed block.
    pub(crate) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Whether the next commit changes the content, and not only attributes.
    pub(crate) fn has_pending_content(&self) -> bool {
        self.pending.content
    }

    /// Records the time of a change, for write-back.
    pub(crate) fn touch(&mut self, now: Instant) {
        self.changed = Some(self.changed.map_or((now, now), |(first, _)| (first, now)));
    }
}

#[cfg(test)]
#[path = "state/state_test.rs"]
mod tests;
