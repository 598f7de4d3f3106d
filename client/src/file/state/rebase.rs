//! Remembers what the uncommitted bytes of mapped pages have replaced, so that they can be merged
//! again if the shard refuses them.
//!
//! Not here: reading and merging the bytes (`file/mapped/rebase.rs`).
//! Invariant: only a byte that is buffered, and that no `write` has set, has a replaced content.

use pando_types::limits::FILE_BYTES_MAX;
use pando_types::{FileRange, RangeSet, Timestamp};

use crate::file::state::base_map::PageBase;
use crate::file::state::page_bases::MappedPages;
use crate::file::state::phase::ActiveCommit;
use crate::file::state::sealed::BlockPiece;
use crate::file::state::{ByteSource, FileState, MissingPage};
use crate::memory::budget::MemoryGrant;

/// What is known about the bytes that a page write buffers.
pub(crate) struct PageWrite {
    /// The version of the file whose other bytes they repeat.
    pub(crate) version: u64,
    /// What the file has in their range.
    pub(crate) replaced: Vec<(FileRange, PageBase)>,
    /// They include changes of other clients that the kernel's pages lack.
    pub(crate) differs_from_pages: bool,
}

/// What must be checked and merged before refused changes are sent again.
pub(crate) struct RebasePlan {
    /// The guard of the refused commit, and that of the next one.
    pub(crate) since: u64,
    version: u64,
    own_changes: u64,
    /// No other client may have changed these. Only a truncation changes the last one.
    pub(crate) exact: RangeSet,
    pub(crate) pages: Vec<(FileRange, PageBase)>,
}

impl FileState {
    /// Records a write of mapped pages.
    pub(crate) fn write_pages(
        &mut self,
        offset: u64,
        data: &[u8],
        grant: MemoryGrant,
        now: Timestamp,
        write: &PageWrite,
    ) {
        let range = FileRange { offset, length: data.len() as u64 };
        let buffered = self.buffered_in(range);
        self.write(offset, data, grant, now, false);
        let Some(mapped) = &mut self.mapped else { return };
        mapped.own_changes += 1;
        // Otherwise the old bases stay until the caller has a copy, and a repeat merges again.
        if !write.differs_from_pages {
            mapped.set(range, PageBase::Current);
        }
        for (part, base) in write.replaced.iter().filter(|(_, base)| !matches!(base, PageBase::Current)) {
            let mut new = RangeSet::from_iter([(part.offset, part.end())]);
            buffered.iter().for_each(|(start, end)| new.remove(start, end));
            new.to_file_ranges().into_iter().for_each(|range| mapped.replaced.set(range, base.clone()));
        }
    }

    /// The parts of a range that are dirty or sealed.
    pub(super) fn buffered_in(&self, range: FileRange) -> RangeSet {
        let written = self.dirty.written();
        let mut buffered = RangeSet::default();
        let mut at = range.offset;
        while at < range.end() {
            let end = written.end_of(at).or_else(|| self.sealed.find(at).map(|piece| at + piece.length));
            if let Some(end) = end {
                buffered.insert(at, end.min(range.end()));
            }
            let next_start = || written.next_start(at).into_iter().chain(self.sealed.next_start(at)).min();
            at = end.or_else(next_start).unwrap_or(u64::MAX);
        }
        buffered
    }

    pub(super) fn has_replaced_content(&self) -> bool {
        self.mapped.as_ref().is_some_and(|mapped| !mapped.replaced.is_empty())
    }

    /// The pieces that are left of a predecessor's commit. A later block may hide others, so what
    /// that block has replaced is no longer known.
    pub(super) fn inherited_page_pieces(&mut self, commit: &ActiveCommit) -> Vec<BlockPiece> {
        let Some(mapped) = &mut self.mapped else { return Vec::new() };
        let mut committed = Vec::new();
        for piece in self.sealed.iter() {
            if piece.block.sequence <= commit.sequence {
                committed.push(piece.clone());
            } else if let Some(later) = piece.clip(0, commit.pending.grown) {
                mapped.replaced.remove(FileRange { offset: later.offset, length: later.length });
            }
        }
        committed
    }

    /// After a commit's blocks are removed: its pieces now lie beneath the pages that were written
    /// again meanwhile.
    pub(super) fn commit_replaced_content(&mut self, pieces: &[BlockPiece]) {
        let Some(mut mapped) = self.mapped.take() else { return };
        for piece in pieces {
            for range in
                mapped.replaced.ranges_where(FileRange { offset: piece.offset, length: piece.length }, |_| true)
            {
                mapped.replaced.remove(range);
                for again in self.buffered_in(range).to_file_ranges() {
                    let committed = piece.clip(again.offset, again.end()).expect("the range lies in the piece");
                    mapped.replaced.set(again, self.base_of(&committed, &mapped.copies));
                }
            }
        }
        self.mapped = Some(mapped);
    }

    pub(super) fn forget_replaced_content(&mut self) {
        if let Some(mapped) = &mut self.mapped {
            mapped.replaced.remove(FileRange::ALL);
            mapped.own_changes += 1;
            mapped.needs_rebase = false;
        }
    }

    /// Whether a refusal may be due to bytes that pages only repeat.
    pub(crate) fn can_rebase(&self) -> bool {
        self.has_replaced_content() && self.all_pending().all(|pending| !pending.rewrites() && pending.appended == 0)
    }

    /// Keeps writers away until the changes are committed. The refused commit has ended.
    pub(crate) fn begin_rebase(&mut self) {
        self.mapped.as_mut().expect("the file has pages").needs_rebase = true;
        self.mark_shared();
        self.lose_lease();
    }

    pub(crate) fn needs_rebase(&self) -> bool {
        self.mapped.as_ref().is_some_and(|mapped| mapped.needs_rebase)
    }

    /// `None` if a program has changed the file meanwhile so that nothing can be merged.
    pub(crate) fn plan_rebase(&mut self) -> Option<RebasePlan> {
        assert!(self.active.is_none(), "a commit ends before its rebase");
        let can_rebase = self.can_rebase();
        let mut exact = self.unsaved_ranges();
        let mapped = self.mapped.as_mut()?;
        mapped.needs_rebase &= can_rebase;
        let pages = mapped.replaced.within(FileRange::ALL);
        pages.iter().for_each(|(range, _)| exact.remove(range.offset, range.end()));
        exact.insert(FILE_BYTES_MAX, FILE_BYTES_MAX + 1);
        let since = self.lease.base_version;
        can_rebase.then_some(RebasePlan {
            since,
            version: self.attr.version,
            own_changes: mapped.own_changes,
            exact,
            pages,
        })
    }

    /// Where the committed bytes of a range are.
    pub(crate) fn committed_bases(&self, range: FileRange) -> Result<Vec<(FileRange, PageBase)>, MissingPage> {
        let copies = &self.mapped.as_ref().expect("the file has pages").copies;
        let end = range.end().min(self.attr.size);
        let mut bases = Vec::new();
        let mut at = range.offset;
        while at < end {
            let (source, to) = self.committed_source(at, end)?;
            let base = match source {
                ByteSource::Hole => PageBase::Zeros,
                ByteSource::Stored(extent) => PageBase::Stored(extent),
                ByteSource::Inline => {
                    PageBase::Copied(copies.copy(self.inode, at, &self.content.inline()[at as usize..to as usize]))
                }
                ByteSource::Dirty | ByteSource::Sealed(_) => unreachable!("the source is committed"),
            };
            bases.push((FileRange::between(at, to), base));
            at = to;
        }
        bases.extend((at < range.end()).then(|| (FileRange::between(at, range.end()), PageBase::Zeros)));
        Ok(bases)
    }

    /// `None` if a program has changed the file since the plan was made.
    fn pages_of(&mut self, plan: &RebasePlan) -> Option<&mut MappedPages> {
        self.mapped.as_deref_mut().filter(|mapped| mapped.own_changes == plan.own_changes)
    }

    /// The first of three steps for a range. A crash between them leaves it without a replaced
    /// content, so the next rebase fails. Each returns false if the plan is outdated.
    pub(crate) fn begin_merge(&mut self, plan: &RebasePlan, offset: u64, unmerged: &[u8]) -> bool {
        let range = FileRange { offset, length: unmerged.len() as u64 };
        let inode = self.inode;
        let Some(mapped) = self.pages_of(plan) else { return false };
        mapped.replaced.remove(range);
        // The kernel's pages keep the bytes from before the merge.
        if !mapped.current_ranges(range).is_empty() {
            let copy = mapped.copies.copy(inode, offset, unmerged);
            mapped.replace_current(range, &PageBase::Copied(copy));
        }
        true
    }

    pub(crate) fn write_merge(
        &mut self,
        plan: &RebasePlan,
        offset: u64,
        merged: &[u8],
        grant: MemoryGrant,
        now: Timestamp,
    ) -> bool {
        let is_current = self.pages_of(plan).is_some();
        if is_current {
            self.write(offset, merged, grant, now, false);
        }
        is_current
    }

    pub(crate) fn end_merge(&mut self, plan: &RebasePlan, replaced: Vec<(FileRange, PageBase)>) -> bool {
        let Some(mapped) = self.pages_of(plan) else { return false };
        replaced.into_iter().for_each(|(range, base)| mapped.replaced.set(range, base));
        true
    }

    /// Lets the next commit pass the changes of others up to the plan, unless that is outdated.
    pub(crate) fn end_rebase(&mut self, plan: &RebasePlan) {
        if let Some(mapped) = self.pages_of(plan) {
            mapped.needs_rebase = false;
            self.lease.base_version = self.lease.base_version.max(plan.version);
        }
    }
}
