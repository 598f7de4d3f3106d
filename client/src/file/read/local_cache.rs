//! Reads through the local cache, if the client has one.
//!
//! Not here: the cache itself (`cache/local.rs`).
//!
//! Invariant: only committed bytes are cached, and they are only returned for the same version.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use pando_metaclient::snapshot_inodes::is_snapshot_inode;
use pando_metrics::CLIENT;
use pando_types::{Attr, Extent, InodeId, SegmentId};
use parking_lot::MutexGuard;

use crate::cache::admission::Admission;
use crate::cache::local::{COPY_BYTES_MIN, ContentId, DiskCache, LocalCopy, PartialCopy, View};
use crate::cache::pages::ChecksummedFile;
use crate::file::Files;
use crate::file::handle::HandleId;
use crate::file::open_file::{CachedCopy, OpenFile};
use crate::memory::budget::Purpose;
use crate::memory::pressure::Level;

impl Files {
    /// See [`crate::Client::has_local_cache`].
    pub(crate) fn has_local_cache(&self) -> bool {
        self.local.is_some()
    }

    /// See [`crate::Client::local_cache_folder`].
    pub(crate) fn local_cache_folder(&self) -> Option<&Path> {
        self.local.as_ref().map(|cache| cache.folder())
    }

    /// See [`crate::Client::local_copy`].
    pub(crate) fn local_copy(&self, id: HandleId) -> Option<Arc<LocalCopy>> {
        let file = self.handle(id).ok()?.file.clone();
        let cache = self.local.as_ref()?;
        cache.find_checked(self.committed(&file)?, view(&file)).inspect(|_| cache.note_hit())
    }

    /// See [`crate::Client::keep_in_local_cache`].
    pub(crate) fn keep_in_local_cache(&self, inode: InodeId) {
        if let Some(file) = self.table.find(inode) {
            *file.admission.lock() = Some(Admission::ALWAYS);
        }
    }

    pub(super) fn count_local_hit(&self) {
        CLIENT.local_cache_hits.inc();
        self.local.iter().for_each(|cache| cache.note_hit());
    }

    /// The entries that may make room for a file. The first call after an open counts as its miss.
    /// Each snapshot of a file has its own misses, because it may have another version.
    fn admission(&self, cache: &DiskCache, file: &OpenFile) -> Admission {
        *file.admission.lock().get_or_insert_with(|| cache.note_miss(file.inode))
    }

    /// In a cache group the bytes are on some disk already, so a file is copied at its second read.
    fn is_worth_a_copy(&self, cache: &DiskCache, file: &OpenFile) -> bool {
        !self.segments.holds_pieces()
            || self.admission(cache, file) == Admission::ALWAYS
            || cache.was_missed_twice(file.inode)
    }

    /// The key of the file's content in the local cache. Returns `None` if there is no cache, or if
    /// the file has uncommitted changes.
    pub(super) fn cache_key(&self, file: &OpenFile) -> Option<ContentId> {
        self.local.as_ref().and_then(|_| self.committed(file))
    }

    fn committed(&self, file: &OpenFile) -> Option<ContentId> {
        // Inode numbers in snapshots are only valid in this process, but the cache outlives it.
        let inode = Some(self.metadata.live_inode(file.inode)).filter(|inode| !is_snapshot_inode(*inode))?;
        // One lock covers both reads. A commit between them would give new bytes the old version.
        file.query(|state| {
            let is_committed = state.is_clean() && !state.is_lost();
            is_committed.then(|| ContentId::of_file(inode, state.version(), state.size()))
        })
    }

    /// Reads whole pages, if they are cached and intact.
    pub(super) async fn read_local(&self, file: &OpenFile, content: ContentId, from: u64, to: u64) -> Option<Bytes> {
        let cache = self.local.as_ref()?;
        let found = {
            let mut local = lock(file);
            let is_current = match &*local {
                Some(CachedCopy::Complete(cached, _)) => *cached == content,
                Some(CachedCopy::Partial(part)) => part.content() == content,
                None => false,
            };
            if !is_current {
                let begin = || {
                    let has_copy = content.size() >= COPY_BYTES_MIN && self.is_worth_a_copy(cache, file);
                    has_copy
                        .then(|| cache.begin(content, view(file), self.admission(cache, file)))?
                        .map(CachedCopy::Partial)
                };
                *local = cache.find(content, view(file)).map(|copy| CachedCopy::Complete(content, copy)).or_else(begin);
            }
            match &*local {
                Some(CachedCopy::Complete(_, copy)) => Ok(copy.clone()),
                Some(CachedCopy::Partial(part)) => Err(part.clone()),
                None => return None,
            }
        };
        let read = match found {
            Ok(copy) => copy.read(from, to).await,
            Err(part) => part.read(from, to).await?,
        };
        read.inspect_err(|error| {
            cache.forget(content, error);
            *lock(file) = None;
        })
        .ok()
    }

    /// The cached copy of a segment that this file shares with other small files. Returns `None` if
    /// the file is not cached by segment.
    pub(super) fn shared_copy(&self, file: &OpenFile, segment: SegmentId) -> Option<Arc<PartialCopy>> {
        let is_cached = self.is_cached_by_segment(file.query(|state| state.size()));
        let cache = self.local.as_ref().filter(|_| is_cached)?;
        let content = ContentId::of_segment(segment);
        let begin = |admission| cache.begin(content, view(file), admission);
        begin(Admission::IF_FREE).or_else(|| begin(self.admission(cache, file)))
    }

    /// Whether the cached copy of its segment has an extent of a small file.
    pub(super) fn has_shared_copy(&self, file: &OpenFile, extent: Extent) -> bool {
        let range = extent.segment_offset..extent.segment_offset + extent.length;
        self.shared_copy(file, extent.segment).is_some_and(|copy| copy.has(range))
    }

    /// Whether the local cache has a part of a file that is not open.
    pub(super) fn is_cached_locally(&self, attr: &Attr, part: Extent) -> bool {
        let Some(cache) = &self.local else { return false };
        if self.is_cached_by_segment(attr.size) {
            return cache
                .has(ContentId::of_segment(part.segment), part.segment_offset..part.segment_offset + part.length);
        }
        let content = ContentId::of_file(self.metadata.live_inode(attr.inode), attr.version, attr.size);
        cache.has(content, part.offset..part.end())
    }

    /// Whether the local cache has all of a range of a large file.
    pub(super) fn has_local_copy(&self, file: &OpenFile, range: &Range<u64>) -> bool {
        let Some(cache) = &self.local else { return false };
        self.committed(file).is_some_and(|content| cache.has(content, range.clone()))
    }

    /// Whether a file of this size is cached by its shared segments. Such a file is fetched in
    /// whole checksum blocks, and needs no prefetching.
    pub(super) fn is_cached_by_segment(&self, size: u64) -> bool {
        self.local.is_some() && size < COPY_BYTES_MIN && !self.segments.holds_pieces()
    }

    /// Reads a range of a shared segment, if it is cached and intact.
    pub(super) async fn read_shared(&self, part: &Arc<PartialCopy>, range: &Range<u64>) -> Option<Bytes> {
        let from = ChecksummedFile::around(range.start, 0).0;
        let read = part.clone().read(from, range.end).await?;
        let bytes =
            read.inspect_err(|error| self.local.iter().for_each(|cache| cache.forget(part.content(), error))).ok()?;
        Some(bytes.slice((range.start - from) as usize..(range.end - from) as usize))
    }

    /// Caches whole pages of a shared segment that a read has missed.
    pub(super) async fn cache_shared(&self, file: &OpenFile, part: Arc<PartialCopy>, offset: u64, bytes: &Bytes) {
        CLIENT.local_cache_misses.inc();
        if *self.pressure.borrow() < Level::Pressure {
            self.write_to_cache(file, part, offset, bytes).await;
        }
    }

    /// Writes bytes to the cache, if the budget has memory to hold them meanwhile.
    async fn write_to_cache(&self, file: &OpenFile, part: Arc<PartialCopy>, offset: u64, bytes: &Bytes) {
        if let Some(cache) = &self.local
            && let Some(memory) = self.budget.try_take(Purpose::Buffer, bytes.len() as u64)
        {
            cache.add(part, offset, bytes.clone(), self.admission(cache, file), memory).await;
        }
    }

    /// Caches whole pages that were read, unless the file has changed since.
    pub(super) async fn cache_pages(&self, file: &OpenFile, content: ContentId, offset: u64, bytes: &Bytes) {
        if self.committed(file) != Some(content) || *self.pressure.borrow() >= Level::Pressure {
            return;
        }
        let part = match &*lock(file) {
            Some(CachedCopy::Partial(part)) if part.content() == content => part.clone(),
            _ => return,
        };
        self.write_to_cache(file, part, offset, bytes).await;
    }
}

fn view(file: &OpenFile) -> View {
    if is_snapshot_inode(file.inode) { View::Snapshot } else { View::Live }
}

fn lock(file: &OpenFile) -> MutexGuard<'_, Option<CachedCopy>> {
    file.local.lock()
}
