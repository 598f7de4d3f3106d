//! Serves the pages of shared mappings, and merges them with the changes of other clients.
//!
//! Not here: the records of what the kernel was given (`state/page_bases.rs`).
//! Invariant: a page that is written back changes only the bytes that a program has changed in it.
//! If those are not known, the write fails.

mod late_stores;
mod pins;
pub(super) mod rebase;
pub(super) mod unwanted;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use pando_metaclient::BootInstant;
use pando_metaclient::Precondition;
use pando_types::limits::INLINE_BYTES_MAX;
use pando_types::request::{CheckUnchanged, LEASED_RANGES_MAX};
use pando_types::{Extent, FileRange, FsError, RangeSet};
use tokio::sync::RwLockReadGuard;

use crate::file::Files;
use crate::file::handle::{HandleId, ReadCaches};
use crate::file::mapped::unwanted::{Unwanted, UnwantedPages};
use crate::file::metadata::is_outage;
use crate::file::open_file::OpenFile;
use crate::file::state::FileState;
use crate::file::state::base_map::PageBase;
use crate::file::state::rebase::PageWrite;

/// How long a closing client waits for the pages that are being written.
const STOP_TIME_MAX: Duration = Duration::from_secs(1);

const UNKNOWN_BASE: &str = "a mapped file has changed behind its pages, and the earlier content of a page is gone";
const LATE_STORE: &str = "another client has changed the same bytes while this one was cut off; that change stays";

/// A range that no other client has changed since its read.
struct LeasedPages<'a> {
    _merging: RwLockReadGuard<'a, ()>,
    /// The version of the file at which that was last certain.
    version: u64,
    /// Set if the file may differ from what the kernel was given.
    merge: Option<PageMerge>,
}

/// The content of a range before and after the changes of a mapping.
struct PageMerge {
    current: Vec<u8>,
    merged: Vec<u8>,
}

/// Marks the end of a read of pages, also if it fails or is cancelled.
struct PageReadGuard<'a>(&'a OpenFile);

impl Drop for PageReadGuard<'_> {
    fn drop(&mut self) {
        self.0.with(FileState::end_page_read);
    }
}

impl LeasedPages<'_> {
    fn differs_from(&self, pages: &[u8]) -> bool {
        self.merge.as_ref().is_some_and(|merge| merge.merged != pages)
    }
}

fn dropped_pages() -> FsError {
    FsError::unavailable("pages of a mapped file were still waiting for the metadata servers")
}

/// Whether bytes may lie in the inode or in the log, where no pin keeps them.
fn is_fleeting((range, base): &(FileRange, PageBase)) -> bool {
    match base {
        PageBase::Current => range.offset < INLINE_BYTES_MAX as u64,
        base => base.segment().is_some_and(|segment| segment.is_logged()),
    }
}

/// Takes from `page` the bytes that differ from `base`. Returns whether that undoes another change.
fn apply_changes(current: &mut [u8], page: &[u8], base: &[u8]) -> bool {
    let mut has_conflict = false;
    for ((current, byte), &base) in current.iter_mut().zip(page).zip(base) {
        if *byte != base {
            has_conflict |= *current != base && *current != *byte;
            *current = *byte;
        }
    }
    has_conflict
}

fn add_differences(found: &mut RangeSet, offset: u64, old: &[u8], new: &[u8]) {
    let mut at = 0;
    while at < old.len() {
        let differs = old[at] != new[at];
        let end = (at..old.len()).find(|&next| (old[next] != new[next]) != differs).unwrap_or(old.len());
        if differs {
            found.insert(offset + at as u64, offset + end as u64);
        }
        at = end;
    }
}

/// From the first byte that differs to the last one.
fn changed_span(old: &[u8], new: &[u8]) -> Range<usize> {
    let differing = || old.iter().zip(new).map(|(old, new)| old != new);
    let start = differing().position(|differs| differs).unwrap_or(0);
    start..differing().rposition(|differs| differs).map_or(0, |last| last + 1)
}

impl Files {
    /// See [`crate::Client::read_pages`].
    pub(crate) async fn read_pages(
        self: &Arc<Self>,
        id: HandleId,
        offset: u64,
        length: usize,
    ) -> Result<Bytes, FsError> {
        let file = self.handle(id)?.file.clone();
        if !file.query(|state| state.is_mappable) {
            return self.read(id, offset, length).await;
        }
        let range = FileRange { offset, length: length as u64 };
        file.with(|state| state.begin_page_read(range));
        let _reading = PageReadGuard(&file);
        let sources = |state: &FileState| Ok((state.version(), state.sources_as_bases(range)?));
        let (version, bases) = self.with_map(&file, sources).await?;
        let bytes = self.read(id, offset, length).await?;
        self.start_pinning(&file);
        let has_data = bases.iter().any(|(_, base)| !matches!(base, PageBase::Zeros));
        let copy = if has_data { self.page_copies.try_copy(file.inode, offset, &bytes) } else { None };
        let segments = bases.iter().filter_map(|(_, base)| base.segment()).collect();
        let has_sources = file.with(|state| {
            state.begin_mapping(version, &self.page_copies);
            let is_unchanged = state.version() == version && !state.is_bypassed(range);
            let will_last = is_unchanged && !bases.iter().any(is_fleeting);
            if will_last {
                bases.into_iter().for_each(|(range, base)| state.change_page_base(range, base));
                copy.iter().for_each(|copy| state.cache_page_bases(copy.clone()));
            }
            will_last
        });
        let needs_pin = copy.is_none() || file.query(FileState::pins_all_bases);
        if !has_sources || needs_pin && !Box::pin(self.pin_for_fault(&file, segments)).await {
            let copy = copy.unwrap_or_else(|| self.page_copies.copy(file.inode, offset, &bytes));
            file.with(|state| {
                state.change_page_base(FileRange::between(copy.range().end(), range.end()), PageBase::Zeros);
                state.change_page_base(copy.range(), PageBase::Copied(copy));
            });
        }
        self.note_pages_read(&file, range);
        Ok(bytes)
    }

    /// See [`crate::Client::write_pages`].
    pub(crate) async fn write_pages(
        self: &Arc<Self>,
        id: HandleId,
        offset: u64,
        pages: &[u8],
        precondition: &Precondition,
    ) -> Result<Option<UnwantedPages>, FsError> {
        let handle = self.handle(id)?;
        let file = handle.file.clone();
        let range = FileRange { offset, length: pages.len() as u64 };
        self.start_pinning(&file);
        let mut is_stopping = self.is_stopping.subscribe();
        let mut is_admitted = false;
        let mut is_bypassed = false;
        let leased = loop {
            let prepared = tokio::select! {
                biased;
                prepared = self.prepare_pages(&file, range, pages, &mut is_bypassed) => Some(prepared?),
                _ = is_stopping.wait_for(|is_stopping| *is_stopping) => None,
            };
            let Some(leased) = prepared else {
                self.record_unwritten(file.inode, offset..range.end(), None);
                return Err(dropped_pages());
            };
            let (start, data) = match &leased.merge {
                // The rest of the pages may be another client's, if this one has lost its lease.
                Some(PageMerge { current, merged }) => {
                    let changed = changed_span(current, merged);
                    (offset + changed.start as u64, &merged[changed])
                }
                None => (offset, pages),
            };
            if data.is_empty() {
                break leased;
            }
            if !std::mem::replace(&mut is_admitted, true) {
                self.admit_write(id, start, data.len()).await?;
            }
            let write = PageWrite {
                version: leased.version,
                replaced: self.replaced_content(
                    &file,
                    FileRange { offset: start, length: data.len() as u64 },
                    offset,
                    &leased,
                ),
                differs_from_pages: leased.differs_from(pages),
            };
            if self.write_merged(&handle, start, data, &write, precondition).await? {
                break leased;
            }
        };
        if !leased.differs_from(pages) {
            self.copy_if_room(&file, offset, pages);
            return Ok(None);
        }
        let copy = self.page_copies.copy(file.inode, offset, pages);
        file.with(|state| {
            state.begin_mapping(0, &self.page_copies);
            state.change_page_base(range, PageBase::Copied(copy.clone()));
            // The kernel may write the pages again before it drops them.
            if is_bypassed {
                state.mark_bypassed(range);
            }
        });
        Ok(Some(UnwantedPages { file: file.clone(), pages: Unwanted::Merged(copy) }))
    }

    /// What the file has in a part of the leased pages, which begin at `offset`.
    fn replaced_content(
        &self,
        file: &OpenFile,
        part: FileRange,
        offset: u64,
        leased: &LeasedPages<'_>,
    ) -> Vec<(FileRange, PageBase)> {
        let Some(merge) = &leased.merge else { return file.query(|state| state.saved_bases(part)) };
        let bytes = &merge.current[(part.offset - offset) as usize..][..part.length as usize];
        let copy = self.page_copies.try_copy(file.inode, part.offset, bytes);
        if copy.is_none()
            && let Ok(sources) = file.query(|state| state.sources_as_bases(part))
            && !sources.iter().any(is_fleeting)
        {
            return sources;
        }
        vec![(part, PageBase::Copied(copy.unwrap_or_else(|| self.page_copies.copy(file.inode, part.offset, bytes))))]
    }

    /// Saves these pages a pin, and their next merge a read.
    fn copy_if_room(&self, file: &OpenFile, offset: u64, pages: &[u8]) {
        if let Some(copy) = self.page_copies.try_copy(file.inode, offset, pages) {
            file.with(|state| state.cache_page_bases(copy));
        }
    }

    /// The kernel drops a page whose write fails, so this waits through an outage of the shard.
    /// Sets `is_bypassed` if a direct write has changed bytes of the pages.
    async fn prepare_pages<'a>(
        self: &Arc<Self>,
        file: &'a Arc<OpenFile>,
        range: FileRange,
        pages: &[u8],
        is_bypassed: &mut bool,
    ) -> Result<LeasedPages<'a>, FsError> {
        let was_cut_off = |since| self.waits_for_shard(file) && self.metadata.was_cut_off(file.inode, since);
        let is_unconfirmed = || self.waits_for_shard(file) && !self.metadata.is_confirmed(file.inode);
        // The only writer of a file need not wait for its first poll.
        let is_cut_off = || was_cut_off(BootInstant::now()) || is_unconfirmed() && file.query(FileState::is_shared);
        loop {
            let merging = file.merging.read().await;
            let begun = BootInstant::now();
            // Others take the lease of a silent client, and may write their rows of these pages.
            if file.query(|state| state.has_lease(range)) && is_cut_off() {
                file.with(FileState::lose_lease);
            }
            if file.query(|state| self.lacks_lease(state, range)) {
                drop(merging);
                Box::pin(self.acquire_range(file, range)).await?;
                if is_cut_off() {
                    self.pause_for_shard().await?;
                }
                continue;
            }
            let version = file.query(FileState::version);
            *is_bypassed |= file.with(|state| state.take_bypassed(range));
            if !*is_bypassed && !file.query(FileState::may_have_stale_pages) {
                return Ok(LeasedPages { _merging: merging, version, merge: None });
            }
            let merge = Box::pin(self.merge(file, range, pages, *is_bypassed)).await;
            let version = file.query(FileState::version);
            match merge {
                Err(error) if is_outage(&error) && is_unconfirmed() => self.pause_for_shard().await?,
                Ok(_) if was_cut_off(begun) || file.query(|state| self.lacks_lease(state, range)) => {}
                merge => return Ok(LeasedPages { _merging: merging, version, merge: Some(merge?) }),
            }
        }
    }

    /// Records the pages that still wait for their leases as lost, and fails if there are any.
    pub(super) async fn stop_page_writes(&self) -> Result<(), FsError> {
        let ended = || tokio::time::timeout(STOP_TIME_MAX, self.is_stopping.closed());
        let result = ended().await.map_err(|_| dropped_pages());
        self.is_stopping.send_replace(true);
        ended().await.ok();
        result
    }

    async fn read_padded(self: &Arc<Self>, file: &Arc<OpenFile>, range: FileRange) -> Result<Vec<u8>, FsError> {
        let mut bytes = self.read_stored(file, ReadCaches::All, range.offset, range.length).await?.to_vec();
        bytes.resize(range.length as usize, 0);
        Ok(bytes)
    }

    /// Adds the changes that a program has made in its pages to the file's content in their range.
    async fn merge(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        range: FileRange,
        pages: &[u8],
        is_bypassed: bool,
    ) -> Result<PageMerge, FsError> {
        let current = self.read_padded(file, range).await?;
        let mut merged = current.clone();
        let bases = file.query(|state| state.page_bases(range));
        let within = |part: FileRange| (part.offset - range.offset) as usize..(part.end() - range.offset) as usize;
        let mut unexplained = RangeSet::default();
        let mut has_conflict = false;
        let mut at = range.offset;
        for (part, base) in bases.into_iter().chain([(FileRange::between(range.end(), range.end()), PageBase::Zeros)]) {
            let unknown = within(FileRange::between(at, part.offset));
            add_differences(&mut unexplained, at, &merged[unknown.clone()], &pages[unknown.clone()]);
            merged[unknown.clone()].copy_from_slice(&pages[unknown]);
            let current = &mut merged[within(part)];
            let page = &pages[within(part)];
            if matches!(base, PageBase::Current) {
                current.copy_from_slice(page);
            } else {
                let base =
                    self.read_base(file, part, &base).await?.ok_or_else(|| self.refuse_pages(file, UNKNOWN_BASE))?;
                has_conflict |= apply_changes(current, page, &base);
            }
            at = part.end();
        }
        if !unexplained.is_empty() && (is_bypassed || !self.are_own_stores(file, range, unexplained).await?) {
            return Err(self.refuse_pages(file, UNKNOWN_BASE));
        }
        if self.may_have_late_stores_in(file, range) {
            let changed = changed_span(&current, &merged);
            let stores = FileRange { offset: range.offset + changed.start as u64, length: changed.len() as u64 };
            if has_conflict || !changed.is_empty() && self.was_truncated(file, stores).await? {
                return Err(self.refuse_pages(file, LATE_STORE));
            }
        }
        Ok(PageMerge { current, merged })
    }

    /// The bytes of a base in a range. `None` if they are gone.
    async fn read_base(&self, file: &OpenFile, range: FileRange, base: &PageBase) -> Result<Option<Bytes>, FsError> {
        match base {
            PageBase::Zeros => Ok(Some(vec![0; range.length as usize].into())),
            PageBase::Copied(copy) => Ok(Some(Bytes::copy_from_slice(copy.bytes_of(range)))),
            PageBase::Stored(extent) => {
                let segment_offset = extent.segment_offset.wrapping_add(range.offset.wrapping_sub(extent.offset));
                let stored = Extent { offset: range.offset, length: range.length, segment_offset, ..*extent };
                self.fetch_extent(file, stored).await
            }
            PageBase::Current => unreachable!("only the file has these bytes"),
        }
    }

    fn refuse_pages(&self, file: &OpenFile, reason: &str) -> FsError {
        tracing::error!(file = self.metadata.path(file.inode), reason, "pages of a mapping are not saved");
        FsError::unavailable(reason)
    }

    /// Whether no other client has written the bytes in which pages without a base differ.
    async fn are_own_stores(&self, file: &OpenFile, pages: FileRange, mut bytes: RangeSet) -> Result<bool, FsError> {
        for (range, source) in self.with_map(file, |state| state.sources_as_bases(pages)).await? {
            if matches!(source, PageBase::Zeros) {
                bytes.remove(range.offset, range.end());
            }
        }
        if !self.metadata.has_write_leases() {
            return Ok(bytes.is_empty());
        }
        self.are_unchanged(file, &bytes, file.query(FileState::oldest_page_version)).await
    }

    /// Whether the write history proves that no other client has changed these bytes.
    async fn are_unchanged(&self, file: &OpenFile, bytes: &RangeSet, since: u64) -> Result<bool, FsError> {
        for ranges in bytes.to_file_ranges().chunks(LEASED_RANGES_MAX) {
            let check = CheckUnchanged { inode: file.inode, ranges: ranges.to_vec(), since, ignores_gaps: false };
            if !self.metadata.is_unchanged(check).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// See [`crate::Client::note_direct_writer`].
    pub(crate) fn note_direct_writer(&self, id: HandleId) {
        if let Ok(handle) = self.handle(id) {
            handle.is_direct_writer.store(true, Ordering::Relaxed);
        }
    }

    /// See [`crate::Client::has_mapped_pages`].
    pub(crate) fn has_mapped_pages(&self, id: HandleId) -> bool {
        self.handle(id).is_ok_and(|handle| handle.file.query(FileState::has_mapped_pages))
    }

    /// See [`crate::Client::take_unshown_change`].
    pub(crate) fn take_unshown_change(&self, id: HandleId) -> bool {
        self.handle(id).is_ok_and(|handle| handle.file.with(FileState::take_unshown_change))
    }
}
