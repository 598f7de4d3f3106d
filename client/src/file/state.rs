//! The state of an open file: what is committed, as far as it is known, and over it what was written here since.
//!
//! Pure: no waiting, no clock, no store. Not here: when to commit and how (`flush.rs`), fetching bytes (`reader.rs`).
//! Layers, the first that has a byte decides: dirty pages, sealed blocks, pending cuts and punches (and those of the commit
//! in flight), committed content. Invariants: what was written is read at once; a commit in flight is either landed or
//! turned back; bytes of a lost state are never committed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use pando_types::command::{AttrChange, CommitContent, FileCommit};
use pando_types::limits::BLOCK_BYTES_SMALL;
use pando_types::request::Content;
use pando_types::{Attr, Extent, FileRange, InodeId, SegmentId, Timestamp};
use tokio::sync::mpsc;

use crate::file::content::{ContentMap, Found};
use crate::file::dirty::{DirtyMap, block_of};
use crate::file::pending::Pending;
use crate::file::sealed::{Block, Piece, Progress, SealedMap};
use crate::file::state::appended::{Evidence, Unfinished};
use crate::memory::budget::{Budget, Grant};

mod appended;

/// Runs in one block, so that its extents always fit in one commit.
pub(crate) const RUNS_PER_BLOCK_MAX: usize = 1024;
/// Pieces beyond which a file is committed though nobody asked, so that the list stays bounded.
pub(crate) const PIECES_MAX: usize = 8 << 10;
/// Punched ranges beyond which the same happens.
pub(crate) const PUNCHES_MAX: usize = 512;

/// Where a range of the file comes from.
#[derive(Clone)]
pub(crate) enum Source {
    /// Dirty pages.
    Dirty,
    /// A sealed block.
    Sealed(Piece),
    /// A committed extent.
    Stored(Extent),
    /// Committed inline bytes.
    Inline,
    /// Nothing: zeros.
    Hole,
}

/// The page of the content map at this offset has to be fetched first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Missing(pub(crate) u64);

/// What a commit shall hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// Blocks sealed up to this one,
    pub(crate) sequence: u64,
    /// whole ones of together at most so many pieces (at least one block's),
    pub(crate) pieces_max: usize,
    /// and at least this size if the file has it.
    pub(crate) size: u64,
}

impl Wanted {
    /// Everything.
    pub(crate) const ALL: Wanted = Wanted { sequence: u64::MAX, pieces_max: usize::MAX, size: u64::MAX };
}

/// A commit ready to be sent.
pub(crate) struct TakeOff {
    /// Its content is filled in from `pieces` when they all have a place, unless it is inline.
    pub(crate) commit: FileCommit,
    /// In file order.
    pub(crate) pieces: Vec<Piece>,
    /// The blocks of the pieces.
    pub(crate) blocks: Vec<Arc<Block>>,
}

struct Flight {
    pending: Pending,
    /// Blocks sealed up to here are in it.
    sequence: u64,
    /// Nobody knows whether it was carried out: what will tell.
    evidence: Option<Evidence>,
}

/// See the module.
pub(crate) struct State {
    inode: InodeId,
    attr: Attr,
    content: ContentMap,
    dirty: DirtyMap,
    sealed: SealedMap,
    pending: Pending,
    flight: Option<Flight>,
    /// The newest attributes seen during a commit; they apply once it has ended.
    deferred: Option<Attr>,
    /// The last write that appended, if more of it may come.
    unfinished: Option<Unfinished>,
    sequence: u64,
    unused: Option<mpsc::Sender<SegmentId>>,
    /// When the oldest and newest uncommitted changes were made.
    pub(crate) changed: Option<(Instant, Instant)>,
    /// Pending bytes were lost: nothing more is committed until the file is emptied.
    pub(crate) lost: bool,
}

impl State {
    /// A file of which only attributes are known; a `new` one is known to be empty.
    pub(crate) fn new(attr: Attr, new: bool, budget: &Arc<Budget>, unused: Option<mpsc::Sender<SegmentId>>) -> State {
        let mut content = ContentMap::empty(attr.version);
        if !new {
            content.forget(attr.version);
        }
        State {
            inode: attr.inode,
            attr,
            content,
            dirty: DirtyMap::new(budget),
            sealed: SealedMap::default(),
            pending: Pending::default(),
            flight: None,
            deferred: None,
            unfinished: None,
            sequence: 0,
            unused,
            changed: None,
            lost: false,
        }
    }

    /// The size as it is seen here.
    pub(crate) fn size(&self) -> u64 {
        let before = self.flight.as_ref().map_or(self.attr.size, |f| f.pending.size_after(self.attr.size));
        self.pending.size_after(before)
    }

    /// Nothing waits to be committed: dirty or sealed bytes always come with something pending.
    pub(crate) fn is_clean(&self) -> bool {
        self.flight.is_none() && self.pending.is_empty()
    }

    /// Attributes wait to be committed.
    pub(crate) fn has_pending_attributes(&self) -> bool {
        self.pending.change != AttrChange::default()
    }

    /// It was emptied, to be written anew: others see what it had until that is done.
    pub(crate) fn is_replacing(&self) -> bool {
        self.attr.size > 0 && self.pending.cut == Some(0)
    }

    /// Bytes written and not sealed.
    pub(crate) fn dirty_bytes(&self) -> u64 {
        self.dirty.written().bytes()
    }

    /// So many pieces have gathered that the file must be committed.
    pub(crate) fn is_crowded(&self) -> bool {
        self.sealed.len() > PIECES_MAX || self.pending.punched.len() > PUNCHES_MAX
    }

    /// So many that writers wait for it.
    pub(crate) fn is_overcrowded(&self) -> bool {
        self.sealed.len() > 3 * PIECES_MAX / 2 || self.pending.punched.len() > 2 * PUNCHES_MAX
    }

    /// The committed version that is known.
    pub(crate) fn version(&self) -> u64 {
        self.attr.version
    }

    /// Attributes as they are seen here, over committed ones.
    pub(crate) fn show(&self, mut attr: Attr) -> Attr {
        let committed = attr.allocated;
        // In later attributes what it appends is counted already.
        let flight = self.flight.as_ref().filter(|f| f.pending.appended == 0 || attr.version <= self.attr.version);
        if let Some(flight) = flight {
            flight.pending.show(&mut attr);
        }
        self.pending.show(&mut attr);
        let cut = self.pending.cut.unwrap_or(u64::MAX);
        attr.allocated = committed.min(cut) + self.dirty.written().bytes() + self.sealed.bytes();
        attr
    }

    /// Committed attributes: these, unless a commit of this client has landed since they were told.
    pub(crate) fn newest(&self, attr: &Attr) -> Attr {
        if attr.version < self.attr.version { self.attr.clone() } else { attr.clone() }
    }

    /// The attributes last seen, as they are now.
    pub(crate) fn attr(&self) -> Attr {
        self.show(self.attr.clone())
    }

    /// Committed attributes were seen. While a commit is in flight its own answer says more.
    pub(crate) fn observe(&mut self, attr: &Attr) {
        if self.flight.is_some() && attr.version > self.deferred.as_ref().unwrap_or(&self.attr).version {
            self.deferred = Some(attr.clone());
        }
        if self.flight.is_some() || attr.version < self.attr.version {
            return;
        }
        if attr.version > self.attr.version && attr.version != self.content.version() {
            self.content.forget(attr.version);
        }
        if attr.version > self.attr.version || crate::clock::later(self.attr.ctime, attr.ctime) == attr.ctime {
            let before = std::mem::replace(&mut self.attr, attr.clone()).size;
            self.follow_size(before);
        }
    }

    /// Whether a newer version was seen during the commit in progress. Until that ends, the size
    /// and the content map may be of different versions, and a read could find false holes.
    pub(crate) fn is_behind(&self) -> bool {
        self.deferred.is_some() && self.flight.is_some() && self.in_doubt().is_none()
    }

    fn observe_deferred(&mut self) {
        if let Some(attr) = self.deferred.take().filter(|attr| attr.version > self.attr.version) {
            self.observe(&attr);
        }
    }

    /// A page of the content map was fetched for `from`.
    pub(crate) fn take_page(&mut self, from: u64, page: &Content) {
        self.observe(&page.attr);
        self.content.take(from, page);
    }

    /// The content map is of no use: it names a segment that is gone.
    pub(crate) fn forget_content(&mut self) {
        self.content.forget(self.attr.version);
    }

    /// Memory needed for a write.
    pub(crate) fn need(&self, offset: u64, length: u64) -> u64 {
        self.dirty.need(offset, length)
    }

    /// Takes bytes written at a position.
    pub(crate) fn write(&mut self, offset: u64, data: &[u8], grant: Grant, now: Timestamp, kill_privileges: bool) {
        self.dirty.write(offset, data, grant);
        self.pending.write(offset + data.len() as u64, now, kill_privileges);
    }

    /// Sets the size. Emptying a file that had lost bytes makes it whole again.
    pub(crate) fn truncate(&mut self, size: u64, now: Timestamp, kill_privileges: bool) {
        self.lost &= size != 0;
        if size == self.size() && self.touches_appended(size) {
            return self.pending.write(0, now, kill_privileges);
        }
        self.dirty.remove(size, u64::MAX);
        self.sealed.remove(size, u64::MAX);
        // Nobody knows how large it is while a commit is in doubt.
        let old = if self.in_doubt().is_some() { u64::MAX } else { self.size() };
        self.pending.truncate(size, old, now, kill_privileges);
    }

    /// Makes a range zeros, within the size.
    pub(crate) fn punch(&mut self, from: u64, to: u64, now: Timestamp) {
        let to = to.min(self.size());
        if from >= to {
            return;
        }
        self.dirty.remove(from, to);
        self.sealed.remove(from, to);
        self.pending.punch(from, to, now, false);
    }

    /// Makes the size at least this.
    pub(crate) fn grow(&mut self, size: u64, now: Timestamp) {
        if size > self.size() {
            self.pending.write(size, now, false);
        }
    }

    /// Sets attributes.
    pub(crate) fn set(&mut self, change: &AttrChange, now: Timestamp) {
        self.pending.set(change, now);
    }

    /// The source of the bytes at `at` and where it ends, `end` at most. `at` lies within the size.
    pub(crate) fn source(&self, at: u64, end: u64) -> Result<(Source, u64), Missing> {
        let written = self.dirty.written();
        if let Some(to) = written.end_of(at) {
            return Ok((Source::Dirty, to.min(end)));
        }
        let mut end = end.min(written.next_start(at).unwrap_or(u64::MAX));
        if let Some(piece) = self.sealed.find(at) {
            let to = end.min(at + piece.length);
            return Ok((Source::Sealed(Piece { length: to - at, ..piece }), to));
        }
        end = end.min(self.sealed.next_start(at).unwrap_or(u64::MAX));
        let flight = self.flight.as_ref().map(|f| &f.pending);
        for pending in [Some(&self.pending), flight].into_iter().flatten() {
            match pending.cut {
                Some(cut) if at >= cut => return Ok((Source::Hole, end)),
                Some(cut) => end = end.min(cut),
                None => {}
            }
            if let Some(to) = pending.punched.end_of(at) {
                return Ok((Source::Hole, end.min(to)));
            }
            end = end.min(pending.punched.next_start(at).unwrap_or(u64::MAX));
        }
        if at >= self.attr.size {
            return Ok((Source::Hole, end));
        }
        self.committed_source(at, end.min(self.attr.size))
    }

    fn committed_source(&self, at: u64, end: u64) -> Result<(Source, u64), Missing> {
        match self.content.find(at) {
            Found::Unknown => Err(Missing(at)),
            Found::Stored(extent) => {
                let to = end.min(extent.end());
                Ok((Source::Stored(Extent { length: to - at, ..extent }), to))
            }
            Found::Inline(to) => Ok((Source::Inline, to.min(end))),
            Found::Hole(to) => Ok((Source::Hole, to.min(end))),
        }
    }

    /// Appends a range of dirty pages.
    pub(crate) fn copy_dirty(&self, from: u64, to: u64, out: &mut Vec<u8>) {
        self.dirty.copy(from, to, out);
    }

    /// Appends a range of the inline bytes.
    pub(crate) fn copy_inline(&self, from: u64, to: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.content.inline()[from as usize..to as usize]);
    }

    /// Seals the blocks within `[from, to)` that have been written completely, or that have too many runs.
    pub(crate) fn seal_full(&mut self, from: u64, to: u64) -> Vec<Arc<Block>> {
        let mut sealed = Vec::new();
        let mut at = block_of(from).0;
        while at < to {
            let (start, size) = block_of(at);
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

    /// Seals everything dirty, in blocks of the size that the file has there.
    pub(crate) fn seal_all(&mut self) -> Vec<Arc<Block>> {
        let mut sealed = Vec::new();
        while let Some(first) = self.dirty.written().first() {
            // A large block only where it is full, as for a stream; random writers have small ones.
            let (start, size) = block_of(first);
            let full = self.dirty.written().contains(start, start + size);
            let (end, bytes) = if full { (start + size, size) } else { (u64::MAX, BLOCK_BYTES_SMALL as u64) };
            match self.seal(first, end, bytes) {
                Some(block) => sealed.push(block),
                None => break,
            }
        }
        sealed
    }

    fn seal(&mut self, from: u64, to: u64, bytes_max: u64) -> Option<Arc<Block>> {
        let page = from / crate::file::dirty::PAGE_BYTES * crate::file::dirty::PAGE_BYTES;
        let (runs, grant) = self.dirty.take(page, to, bytes_max, RUNS_PER_BLOCK_MAX);
        if runs.is_empty() {
            return None;
        }
        self.sequence += 1;
        let block = Block::new(self.sequence, runs, grant, self.unused.clone());
        self.sealed.insert(&block);
        Some(block)
    }

    /// Blocks that still have a piece, in the order of sealing.
    pub(crate) fn sealed_blocks(&self) -> Vec<Arc<Block>> {
        self.sealed.blocks()
    }

    /// The last block that was sealed.
    pub(crate) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The content changes with the next commit, not only attributes.
    pub(crate) fn has_pending_content(&self) -> bool {
        self.pending.content
    }

    /// The whole content, if it has at most `bytes_max`, all of it is at hand, and it can be committed in the inode.
    pub(crate) fn inline(&self, bytes_max: usize) -> Option<Vec<u8>> {
        let size = self.size();
        let (appended, cut) = (self.pending.appended > 0, self.pending.cut == Some(0));
        let is_placed = !appended || cut || self.pending.only_appends();
        if size > bytes_max as u64 || self.flight.is_some() || !is_placed {
            return None;
        }
        let mut bytes = Vec::with_capacity(size as usize);
        while (bytes.len() as u64) < size {
            let at = bytes.len() as u64;
            match self.source(at, size).ok()? {
                (Source::Dirty, to) => self.dirty.copy(at, to, &mut bytes),
                (Source::Inline, to) => self.copy_inline(at, to, &mut bytes),
                (Source::Hole, to) => bytes.resize(to as usize, 0),
                (Source::Sealed(piece), _) => {
                    piece.block.bytes(piece.at, piece.length)?.iter().for_each(|b| bytes.extend_from_slice(b));
                }
                (Source::Stored(_), _) => return None,
            }
        }
        Some(bytes)
    }

    /// The content to be committed inline would include committed bytes that are not known here.
    pub(crate) fn inline_lacks_base(&self, bytes_max: usize) -> bool {
        let size = self.size();
        if size > bytes_max as u64 || !self.pending.content || self.flight.is_some() {
            return false;
        }
        let mut at = 0;
        while at < size {
            match self.source(at, size) {
                Err(_) => return true,
                Ok((_, to)) => at = to,
            }
        }
        false
    }

    /// Keeps everything sealed in memory for the commit that is being prepared; false if some of it is on its way to the store already.
    pub(crate) fn claim_blocks(&self) -> bool {
        let are_claimed = self.sealed.blocks().iter().all(|b| b.advance(&[Progress::Resting], Progress::Packing));
        if !are_claimed {
            self.release_blocks();
        }
        are_claimed
    }

    fn release_blocks(&self) {
        for block in self.sealed.blocks() {
            block.advance(&[Progress::Packing], Progress::Resting);
        }
    }

    /// Starts a commit. Without it, `None`: there is nothing to commit.
    pub(crate) fn take_off(&mut self, wanted: &Wanted, inline: Option<Vec<u8>>) -> Option<TakeOff> {
        let sequence = self.last_that_fits(wanted);
        let pieces: Vec<_> = self.sealed.iter().filter(|p| p.block.sequence <= sequence).cloned().collect();
        let blocks: Vec<_> = self.sealed.blocks().into_iter().filter(|b| b.sequence <= sequence).collect();
        let whole = self.dirty.written().is_empty() && pieces.len() == self.sealed.len();
        let mut pending = std::mem::take(&mut self.pending);
        if !whole {
            let end = pieces.iter().map(|p| p.offset + p.length).max().unwrap_or(0);
            self.pending = pending.split(self.attr.size, end.max(wanted.size));
        }
        if pending.is_empty() && pieces.is_empty() {
            return None;
        }
        blocks.iter().for_each(|block| block.resolved());
        pending.content |= !pieces.is_empty();
        let commit = self.file_commit(&pending, inline);
        self.flight = Some(Flight { pending, sequence, evidence: None });
        Some(TakeOff { commit, pieces, blocks })
    }

    /// The last block that still fits, at least the first.
    fn last_that_fits(&self, wanted: &Wanted) -> u64 {
        let mut counts = BTreeMap::<u64, usize>::new();
        for piece in self.sealed.iter().filter(|p| p.block.sequence <= wanted.sequence) {
            *counts.entry(piece.block.sequence).or_default() += 1;
        }
        let (mut sum, mut last) = (0, 0);
        for (sequence, pieces) in counts {
            sum += pieces;
            if last != 0 && sum > wanted.pieces_max {
                break;
            }
            last = sequence;
        }
        last
    }

    fn file_commit(&self, pending: &Pending, inline: Option<Vec<u8>>) -> FileCommit {
        let range = |(from, to): (u64, u64)| FileRange { offset: from, length: to - from };
        let (inode, size, change, changed) = (self.inode, pending.grown, pending.change, Some(pending.changed));
        let moved = false;
        match inline {
            inline if pending.appended > 0 && (inline.is_none() || pending.only_appends()) => {
                let punch = pending.punched.iter().map(range).collect();
                let content = self.append_content(pending, inline);
                FileCommit { inode, cut: pending.cut, punch, content, size, change, changed, base: None, moved }
            }
            Some(bytes) => {
                let size = bytes.len() as u64;
                let content = CommitContent::Inline(bytes);
                // Whoever has emptied the file depends on nothing that was in it.
                let base = (pending.cut != Some(0)).then_some(self.attr.version);
                FileCommit { inode, cut: pending.cut, punch: Vec::new(), content, size, change, changed, base, moved }
            }
            None => {
                let punch = pending.punched.iter().map(range).collect();
                let content = CommitContent::Extents(Vec::new());
                FileCommit { inode, cut: pending.cut, punch, content, size, change, changed, base: None, moved }
            }
        }
    }

    /// The commit in flight was carried out.
    pub(crate) fn land(&mut self, attr: Attr, content: &CommitContent) {
        let Some(flight) = self.flight.take() else { return };
        // A size alone may be what the file had, so that a newer version is another client's.
        let has_bytes = !content.extents().is_empty() || !content.inline().is_empty();
        let expected = self.attr.version + u64::from(has_bytes || flight.pending.rewrites());
        let seen_already = flight.pending.content && self.content.version() == attr.version;
        if self.content.version() == self.attr.version && attr.version == expected {
            let now = (attr.version, attr.size);
            self.content.apply(now, flight.pending.cut, &flight.pending.punched, content);
        } else if !seen_already {
            self.content.forget(attr.version);
        }
        self.finish(&flight, attr);
    }

    fn finish(&mut self, flight: &Flight, attr: Attr) {
        self.sealed.remove_blocks(flight.sequence);
        self.arrive(&flight.pending, attr);
        self.observe_deferred();
        // What has come since is not older than the last of it.
        self.changed = self.changed.filter(|_| !self.is_clean()).map(|(_, last)| (last, last));
    }

    /// The committed content, if all of it is known to lie in the inode.
    pub(crate) fn committed_inline(&self) -> Option<Vec<u8>> {
        let is_whole = matches!(self.content.find(0), Found::Inline(to) if to >= self.attr.size);
        is_whole.then(|| self.content.inline().to_vec())
    }

    /// The commit in flight was not carried out, or nobody knows. Its blocks stay if they are all still in memory and
    /// are stored anew; else the bytes are lost.
    pub(crate) fn turn_back(&mut self) {
        let Some(flight) = self.flight.take() else { return };
        let later = std::mem::replace(&mut self.pending, flight.pending);
        self.pending.merge(later);
        self.release_blocks();
        let at_hand = |b: &Arc<Block>| b.sequence > flight.sequence || b.progress() != Progress::Stored;
        if !self.sealed.blocks().iter().all(at_hand) {
            self.lose();
        }
        self.observe_deferred();
    }

    /// Drops everything that is not committed: the file is what it was, and stays so until it is emptied.
    pub(crate) fn lose(&mut self) {
        self.discard();
        self.lost = true;
    }

    /// Drops everything that is not committed.
    pub(crate) fn discard(&mut self) {
        self.pending = Pending::default();
        self.flight = None;
        self.dirty.clear();
        self.sealed.clear();
        self.content.forget(self.attr.version);
        self.changed = None;
        self.observe_deferred();
    }

    /// Remembers when something changed.
    pub(crate) fn touch(&mut self, now: Instant) {
        self.changed = Some(self.changed.map_or((now, now), |(first, _)| (first, now)));
    }
}

#[cfg(test)]
#[path = "state/state_test.rs"]
mod tests;
