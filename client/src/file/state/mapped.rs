//! Keeps the bases of a file's mapped pages in step with its reads, writes and commits.

use std::collections::BTreeSet;
use std::sync::Arc;

use pando_types::{FileRange, SegmentId};

use crate::file::state::base_map::{BaseRole, PageBase};
use crate::file::state::page_bases::MappedPages;
use crate::file::state::page_copies::{PageCopies, PageCopy, SavedRoom};
use crate::file::state::phase::ActiveCommit;
use crate::file::state::sealed::BlockPiece;
use crate::file::state::{ByteSource, FileState, MissingPage};

impl FileState {
    /// Where the bytes of a range are now. Beyond the end the kernel pads its pages with zeros.
    pub(crate) fn sources_as_bases(&self, range: FileRange) -> Result<Vec<(FileRange, PageBase)>, MissingPage> {
        let end = range.end().min(self.size());
        let mut bases = Vec::new();
        let mut at = range.offset;
        while at < end {
            let (source, to) = self.source(at, end)?;
            let base = match source {
                ByteSource::Hole => PageBase::Zeros,
                ByteSource::Stored(extent) => PageBase::Stored(extent),
                ByteSource::Dirty | ByteSource::Sealed(_) | ByteSource::Inline => PageBase::Current,
            };
            bases.push((FileRange::between(at, to), base));
            at = to;
        }
        bases.push((FileRange::between(at, range.end()), PageBase::Zeros));
        Ok(bases)
    }

    /// Records that the kernel has pages of the file at `version`, unless it had some before.
    pub(crate) fn begin_mapping(&mut self, version: u64, copies: &Arc<PageCopies>) {
        self.mapped.get_or_insert_with(|| Box::new(MappedPages::new(version, copies.clone())));
    }

    /// Records what the kernel's pages of a mapped file have or will get.
    pub(crate) fn change_page_base(&mut self, range: FileRange, base: PageBase) {
        if let Some(mapped) = &mut self.mapped {
            mapped.set(range, base);
        }
    }

    /// Takes a copy of what the bases of its range have, which saves their pin and their read.
    pub(crate) fn cache_page_bases(&mut self, copy: Arc<PageCopy>) {
        if let Some(mapped) = &mut self.mapped {
            mapped.cache(copy);
        }
    }

    /// Records a call that changes the file and the kernel's pages alike.
    pub(super) fn note_own_change(&mut self, range: FileRange, base: PageBase) {
        if let Some(mapped) = &mut self.mapped {
            mapped.set(range, base);
            mapped.replaced.remove(range);
            mapped.own_changes += 1;
        }
    }

    /// Records a write that the kernel has made through its pages.
    pub(crate) fn note_cached_write(&mut self, range: FileRange) {
        self.note_own_change(range, PageBase::Current);
    }

    /// Takes a base that a predecessor has saved.
    pub(crate) fn inherit_base(&mut self, role: BaseRole, range: FileRange, base: PageBase) {
        // The other bytes were committed just before a crash, or were never accepted.
        let buffered = self.buffered_in(range).to_file_ranges();
        let Some(mapped) = &mut self.mapped else { return };
        match (role, base) {
            (BaseRole::KernelPages, PageBase::Current) => {
                mapped.bases.remove(range);
                mapped.saved.remove(range);
                buffered.into_iter().for_each(|range| mapped.set(range, PageBase::Current));
            }
            (BaseRole::KernelPages, base) => mapped.set(range, base),
            (BaseRole::UncommittedBytes, base) => {
                buffered.into_iter().for_each(|range| mapped.replaced.set(range, base.clone()));
            }
        }
    }

    /// The starts of the bases that a successor must learn anew, with their present ends.
    pub(crate) fn take_changed_bases(&mut self, role: BaseRole) -> Vec<(u64, Option<(u64, PageBase)>)> {
        let Some(mapped) = &mut self.mapped else { return Vec::new() };
        match role {
            BaseRole::KernelPages => mapped.saved.take_changes(),
            BaseRole::UncommittedBytes => mapped.replaced.take_changes(),
        }
    }

    /// Whether the bases have stopped referring to uncommitted bytes since the last call.
    pub(crate) fn take_settled_bases(&mut self) -> bool {
        self.mapped.as_mut().is_some_and(|mapped| std::mem::take(&mut mapped.has_settled_bases))
    }

    /// The bases in a range without the copies that only save a read, ascending.
    pub(crate) fn saved_bases(&self, range: FileRange) -> Vec<(FileRange, PageBase)> {
        self.mapped.as_ref().map(|mapped| mapped.saved.within(range)).unwrap_or_default()
    }

    pub(crate) fn take_room_to_save(&self, bytes: u64) -> Option<SavedRoom> {
        self.mapped.as_ref()?.copies.take_room_to_save(bytes)
    }

    /// The known bases in a range, ascending.
    pub(crate) fn page_bases(&self, range: FileRange) -> Vec<(FileRange, PageBase)> {
        self.mapped.as_ref().map(|mapped| mapped.bases.within(range)).unwrap_or_default()
    }

    /// Frees a copy whose pages the kernel has dropped, except where it has read them again.
    pub(crate) fn forget_page_copy(&mut self, copy: &Arc<PageCopy>) {
        self.mapped.iter_mut().for_each(|mapped| mapped.bases.remove_copy(copy));
        self.unsave_page_copy(copy);
    }

    /// The same, only for a successor.
    pub(crate) fn unsave_page_copy(&mut self, copy: &Arc<PageCopy>) {
        self.mapped.iter_mut().for_each(|mapped| mapped.saved.remove_copy(copy));
    }

    /// Returns true if the kernel must now drop all pages.
    pub(crate) fn begin_purge_of_bases(&mut self) -> bool {
        self.mapped.as_mut().is_some_and(|mapped| mapped.begin_purge())
    }

    pub(crate) fn end_purge_of_bases(&mut self) {
        self.mapped.iter_mut().for_each(|mapped| mapped.end_purge());
    }

    /// Records that the kernel has no page from before `version`.
    pub(crate) fn note_pages_dropped(&mut self, version: u64) {
        self.mapped.iter_mut().for_each(|mapped| mapped.shown_version = version.max(mapped.shown_version));
    }

    /// Whether another client may have changed the file since the kernel got a page of it.
    pub(crate) fn may_have_stale_pages(&self) -> bool {
        match &self.mapped {
            Some(mapped) => mapped.own_version != self.attr.version || self.is_behind(),
            // A predecessor of an older release has served the pages.
            None => self.is_shared(),
        }
    }

    /// The version of the file that the kernel's pages have, apart from this client's changes.
    pub(crate) fn version_of_pages(&self) -> Option<u64> {
        self.mapped.as_ref().map(|mapped| mapped.shown_version)
    }

    /// No store into a mapping has waited in a silence for a change up to this version.
    pub(crate) fn witnessed_version(&self) -> Option<u64> {
        self.mapped.as_ref().map(|mapped| mapped.witnessed_version.max(mapped.shown_version))
    }

    pub(crate) fn witness(&mut self, version: u64) {
        self.mapped.iter_mut().for_each(|mapped| mapped.witnessed_version = version.max(mapped.witnessed_version));
    }

    /// The kernel's pages have all changes of others up to this version.
    pub(crate) fn oldest_page_version(&self) -> u64 {
        self.mapped.as_ref().map_or(0, |mapped| mapped.own_version)
    }

    /// Whether the bases that only a failure makes needed are pinned too. A file without another
    /// writer costs no request for them.
    pub(crate) fn pins_all_bases(&self) -> bool {
        self.is_shared() || self.may_have_stale_pages()
    }

    pub(crate) fn base_segments(&self) -> BTreeSet<SegmentId> {
        let Some(mapped) = &self.mapped else { return BTreeSet::new() };
        let for_failures = [&mapped.saved, &mapped.replaced].into_iter().filter(|_| self.pins_all_bases());
        for_failures.chain([&mapped.bases]).flat_map(|map| map.segments()).collect()
    }

    pub(crate) fn has_mapped_pages(&self) -> bool {
        self.mapped.is_some()
    }

    /// Whether another client has changed the file since this last returned true.
    pub(crate) fn take_unshown_change(&mut self) -> bool {
        let version = self.attr.version;
        self.mapped.as_mut().is_some_and(|mapped| std::mem::replace(&mut mapped.shown_version, version) != version)
    }

    /// Before a commit's blocks are removed: others may overwrite their bytes from now on.
    pub(super) fn commit_page_bases(&mut self, version: u64, commit: &ActiveCommit) {
        let Some(mut mapped) = self.mapped.take() else { return };
        let mut pieces = self.sealed.iter().filter(|piece| piece.block.sequence <= commit.sequence).peekable();
        let has_grown_alone = commit.pending.grown > self.attr.size && !self.is_shared();
        // Otherwise the next version may be another client's.
        let has_raised_version = pieces.peek().is_some() || commit.pending.rewrites() || has_grown_alone;
        for known in [&mut mapped.own_version, &mut mapped.shown_version] {
            if *known + 1 == version && has_raised_version {
                *known = version;
            }
        }
        for piece in pieces {
            let current = mapped.current_ranges(FileRange { offset: piece.offset, length: piece.length });
            current.to_file_ranges().into_iter().for_each(|range| self.settle_base(&mut mapped, range));
        }
        self.mapped = Some(mapped);
    }

    /// Leaves out what has been written again since the range was sealed.
    fn settle_base(&self, mapped: &mut MappedPages, range: FileRange) {
        let mut at = range.offset;
        while at < range.end() {
            let Ok((source, to)) = self.source(at, range.end()) else { unreachable!("the range is sealed") };
            if let ByteSource::Sealed(piece) = source {
                let base = self.base_of(&piece, &mapped.copies);
                mapped.replace_current(FileRange::between(at, to), &base);
            }
            at = to;
        }
    }

    /// A block in memory may have gone into the inode or the log, where nothing keeps it.
    pub(super) fn base_of(&self, piece: &BlockPiece, copies: &Arc<PageCopies>) -> PageBase {
        match piece.block.bytes(piece.at, piece.length) {
            Some(parts) => PageBase::Copied(copies.copy(self.inode, piece.offset, &parts.concat())),
            None => PageBase::Stored(piece.extent(piece.block.location().expect("a block is in memory or stored"))),
        }
    }
}
