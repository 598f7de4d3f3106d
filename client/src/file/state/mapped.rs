//! Keeps the bases of a file's mapped pages in step with its reads, writes and commits.

use std::collections::BTreeSet;
use std::sync::Arc;

use pando_types::{FileRange, SegmentId};

use crate::file::state::page_bases::{MappedPages, PageBase};
use crate::file::state::page_copies::{PageCopies, PageCopy};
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

    /// The known bases in a range, ascending.
    pub(crate) fn page_bases(&self, range: FileRange) -> Vec<(FileRange, PageBase)> {
        self.mapped.as_ref().map(|mapped| mapped.within(range)).unwrap_or_default()
    }

    /// Frees a copy whose pages the kernel has dropped, except where it has read them again.
    pub(crate) fn forget_page_copy(&mut self, copy: &Arc<PageCopy>) {
        let Some(mapped) = &mut self.mapped else { return };
        for (range, base) in mapped.within(copy.range()) {
            if matches!(&base, PageBase::Copied(other) if Arc::ptr_eq(other, copy)) {
                mapped.remove(range);
            }
        }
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

    /// The kernel's pages have all changes of others up to this version.
    pub(crate) fn oldest_page_version(&self) -> u64 {
        self.mapped.as_ref().map_or(0, |mapped| mapped.own_version)
    }

    pub(crate) fn base_segments(&self) -> BTreeSet<SegmentId> {
        self.mapped.as_ref().map(|mapped| mapped.segments()).unwrap_or_default()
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
            for (range, base) in mapped.within(FileRange { offset: piece.offset, length: piece.length }) {
                if matches!(base, PageBase::Current) {
                    self.settle_base(&mut mapped, range);
                }
            }
        }
        self.mapped = Some(mapped);
    }

    /// Leaves out what has been written again since the range was sealed.
    fn settle_base(&self, mapped: &mut MappedPages, range: FileRange) {
        let mut at = range.offset;
        while at < range.end() {
            let Ok((source, to)) = self.source(at, range.end()) else { unreachable!("the range is sealed") };
            if let ByteSource::Sealed(piece) = source {
                mapped.set(FileRange::between(at, to), self.base_of(&piece, &mapped.copies));
            }
            at = to;
        }
    }

    /// A block in memory may have gone into the inode or the log, where nothing keeps it.
    fn base_of(&self, piece: &BlockPiece, copies: &Arc<PageCopies>) -> PageBase {
        match piece.block.bytes(piece.at, piece.length) {
            Some(parts) => PageBase::Copied(copies.copy(self.inode, piece.offset, &parts.concat())),
            None => PageBase::Stored(piece.extent(piece.block.location().expect("a block is in memory or stored"))),
        }
    }
}
