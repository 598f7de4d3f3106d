//! Tracks the kernel's page cache for each file that is open for reading.
//!
//! This is only bookkeeping; `fs/pages.rs` and `fs/read.rs` act on it.
//!
//! Invariants:
//! - A file has a record exactly as long as it has a readable handle.
//! - No cached page has zero padding before the record's `padded_from`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ahash::RandomState;
use dashmap::DashMap;
use pando_client::Moment;
use pando_client::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::{Attr, FsError, InodeId};
use serde::{Deserialize, Serialize};

use crate::calling_thread::ThreadId;
use crate::open_reply::{Caching, OpenReply};

/// The most reading threads remembered for one file. Each is inspected when the file grows.
const READERS_MAX: usize = 32;
/// For this long after a file has shrunk, an earlier `read` may still be in progress.
const SHRINKING_TIME: Duration = Duration::from_secs(1);

/// The records of all files with a readable handle.
pub(crate) struct PageCache {
    state: MountState,
    files: DashMap<InodeId, CachedFile, RandomState>,
    inodes: DashMap<u64, InodeId, RandomState>,
}

/// These fields of a [`CachedFile`] with pages, if they have changed since the open.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct KernelSize {
    size: u64,
    padded_from: u64,
    version: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct SavedSize(InodeId, KernelSize);

impl Saved for SavedSize {
    const KIND: StateKind = StateKind::KernelSize;
}

/// The record of one file.
#[derive(Default)]
pub(crate) struct CachedFile {
    pub(crate) handles: BTreeSet<u64>,
    /// The handles that write through pages.
    pub(crate) cached_writers: BTreeSet<u64>,
    /// False while the file is read with direct I/O only.
    pub(crate) has_pages: bool,
    /// From this offset on, cached pages may hold zeros that are not the file's.
    pub(crate) padded_from: u64,
    /// A padded page may have been cached since the mount last dropped pages.
    pub(crate) is_padded: bool,
    /// The most recent threads that used the file, oldest first, with the size sent to each.
    pub(crate) readers: Vec<(ThreadId, u64)>,
    /// When the file was last seen to shrink by another mount's change.
    shrunk: Option<Instant>,
    /// When this mount last truncated the file.
    truncated_at: Moment,
    /// A truncation by this mount has not been answered yet.
    pub(crate) is_truncating: bool,
    /// The thread of the last truncation, until the kernel is known to have the new size.
    pub(crate) truncator: Option<ThreadId>,
    /// The size that the kernel was last given.
    pub(crate) size: u64,
    /// No cached page is older than this version. `None` if a predecessor has not saved it.
    version: Option<u64>,
    /// What a successor would get.
    saved: KernelSize,
    size_record: StateRecord,
    /// When `size` was last set by a write, truncation or notification. The kernel ignores older
    /// replies.
    pub(crate) resized: Moment,
    /// Counts growths: a short read that spans one is outdated.
    pub(crate) growths: u64,
    /// Held while the pages are dropped and the size is raised.
    pub(crate) growing: Arc<tokio::sync::Mutex<()>>,
    /// The open of this handle drops outdated pages, and may not have done so yet.
    dropping_open: Option<u64>,
}

impl CachedFile {
    /// Whether the kernel could show padding as content if it took this size from a reply.
    pub(crate) fn exposes_padding(&self, size: u64) -> bool {
        self.has_pages && (self.passes_padding(size) || self.growing.try_lock().is_err())
    }

    /// Whether the pages may be outdated although the size is the same. The kernel would only
    /// compare the mtime, which proves nothing.
    pub(crate) fn is_overwritten(&self, attr: &Attr) -> bool {
        self.has_pages && attr.size == self.size && self.version.is_some_and(|version| version < attr.version)
    }

    /// Records the version in a reply after which the kernel has no older pages.
    pub(crate) fn note_version(&mut self, version: u64) {
        self.version = self.version.max(Some(version));
    }

    /// Records the version at an open. The pages of earlier handles may be older.
    pub(crate) fn note_opened(&mut self, version: u64) {
        self.version.get_or_insert(version);
    }

    /// A smaller size needs no drop, which would make the kernel ignore it.
    fn passes_padding(&self, size: u64) -> bool {
        size > self.padded_from && size >= self.size
    }

    /// Whether a truncation by this mount makes the kernel ignore the reply to a request that began
    /// at `since`.
    pub(crate) fn is_truncated_since(&self, since: Moment) -> bool {
        self.is_truncating || self.truncated_at > since
    }

    /// Records the size in the reply to a request that began at `since`.
    pub(crate) fn note_size(&mut self, size: u64, since: Moment) {
        self.padded_from = if self.has_pages { self.padded_from.min(size) } else { size };
        if self.resized <= since {
            if size < self.size {
                (self.is_padded, self.shrunk) = (self.has_pages, Some(Instant::now()));
            }
            self.size = size;
        }
    }

    /// Records a larger size from a request that began at `since`. Returns whether the pages must
    /// be dropped and the kernel's size raised.
    pub(crate) fn begin_growth(&mut self, size: u64, since: Moment) -> bool {
        let must_drop = self.passes_padding(size) && !self.is_truncated_since(since);
        match must_drop {
            true => (self.padded_from, self.growths) = (size, self.growths + 1),
            false => self.note_size(size, since),
        }
        must_drop
    }

    /// The offset from which the caller must drop the pages, before the kernel gets `size`.
    pub(crate) fn take_padding(&mut self) -> Option<u64> {
        self.is_padded.then(|| std::mem::replace(&mut self.padded_from, self.size))
    }

    /// Records a truncation by this mount. The kernel always accepts the size in that reply.
    pub(crate) fn truncated(&mut self, size: u64, now: Moment) {
        (self.resized, self.growths) = (now, self.growths + u64::from(size > self.size));
        self.note_size(size, now);
        (self.shrunk, self.truncated_at) = (None, now);
    }

    /// Records the start of a read into pages. Returns `growths`.
    pub(crate) fn begin_read(&mut self, handle: u64, thread: Option<ThreadId>) -> u64 {
        self.finish_open(handle);
        self.has_pages = true;
        self.note_reader(thread, None);
        self.growths
    }

    /// Whether the kernel may have a size above `end`, and requests of other threads may stop it
    /// from lowering the size after a short read by `thread`.
    pub(crate) fn may_miss_end(&self, end: u64, thread: Option<ThreadId>) -> bool {
        let saw_larger_size = |(reader, size): &(ThreadId, u64)| Some(*reader) == thread && *size > end;
        let is_shrinking = self.shrunk.is_some_and(|at| at.elapsed() < SHRINKING_TIME);
        self.readers.len() > 1
            && !self.is_truncating
            && (self.size > end || is_shrinking && self.readers.iter().any(saw_larger_size))
    }

    /// Records a thread that uses the file, and the size in its reply if there is one.
    pub(crate) fn note_reader(&mut self, thread: Option<ThreadId>, reply_size: Option<u64>) {
        let Some(thread) = thread.filter(|_| self.has_pages) else { return };
        let previous = self.readers.extract_if(.., |(reader, _)| *reader == thread).next();
        if self.readers.len() == READERS_MAX {
            self.readers.remove(0);
        }
        self.readers.push((thread, reply_size.or(previous.map(|(_, size)| size)).unwrap_or(self.size)));
    }

    fn size_to_save(&self) -> Option<KernelSize> {
        let mut current = KernelSize { size: self.size, padded_from: self.padded_from, version: self.version };
        if !self.has_pages || current == self.saved {
            return None;
        }
        // The padded pages may not be dropped yet.
        if self.growing.try_lock().is_err() {
            current.padded_from = current.padded_from.min(self.saved.padded_from);
        }
        Some(current).filter(|current| *current != self.saved)
    }

    /// A request came through this handle, so its open is complete.
    fn finish_open(&mut self, handle: u64) {
        self.dropping_open.take_if(|first| *first <= handle);
    }
}

impl PageCache {
    pub(crate) fn new(state: MountState) -> PageCache {
        PageCache { state, files: DashMap::default(), inodes: DashMap::default() }
    }

    /// Records a readable handle. Its reply must not keep pages that another open has yet to drop.
    pub(crate) fn open(&self, inode: InodeId, size: u64, mut reply: OpenReply, thread: Option<ThreadId>) -> OpenReply {
        self.inodes.insert(reply.handle, inode);
        let saved = KernelSize { size, padded_from: size, version: None };
        let new = || CachedFile { size, saved, padded_from: size, ..CachedFile::default() };
        let mut file = self.files.entry(inode).or_insert_with(new);
        file.handles.insert(reply.handle);
        file.has_pages |= matches!(reply.caching, Caching::Fresh | Caching::Keep | Caching::CachedWriter);
        file.is_padded |= reply.caching == Caching::Keep;
        file.note_reader(thread, Some(size));
        match reply.caching {
            Caching::Fresh => file.dropping_open = Some(reply.handle),
            Caching::CachedWriter => _ = file.cached_writers.insert(reply.handle),
            Caching::Keep if file.dropping_open.is_some() => reply.caching = Caching::Fresh,
            _ => {}
        }
        reply
    }

    /// Records a readable handle of a predecessor. If it `may_have_pages`, the kernel may have any
    /// page of the file, with padding from the size at the open on.
    pub(crate) fn inherit(&self, inode: InodeId, reply: OpenReply, size_at_open: u64, may_have_pages: bool) {
        self.open(inode, size_at_open, reply, None);
        self.files.entry(inode).and_modify(|file| {
            file.dropping_open = None;
            file.has_pages |= may_have_pages;
            file.is_padded |= may_have_pages;
            file.padded_from = file.padded_from.min(size_at_open);
        });
    }

    /// Call it after [`Self::inherit`] for all handles.
    pub(crate) fn inherit_sizes(&self) -> Result<(), FsError> {
        for (SavedSize(inode, saved), record) in self.state.inherit()? {
            self.files.entry(inode).and_modify(|file| {
                file.padded_from = saved.padded_from;
                file.size = saved.size;
                file.version = saved.version;
                file.saved = saved;
                file.size_record = record;
            });
        }
        Ok(())
    }

    pub(crate) fn close(&self, handle: u64) {
        let Some((_, inode)) = self.inodes.remove(&handle) else { return };
        self.files.remove_if_mut(&inode, |_, file| {
            file.finish_open(handle);
            file.handles.remove(&handle);
            file.cached_writers.remove(&handle);
            file.handles.is_empty()
        });
    }

    /// Call it after pages were dropped under [`CachedFile::growing`].
    pub(crate) fn save(&self, inode: InodeId) {
        self.with(inode, |_| ());
    }

    /// Reads or changes a file's record; `None` if it has no readable handle.
    pub(crate) fn with<T>(&self, inode: InodeId, access: impl FnOnce(&mut CachedFile) -> T) -> Option<T> {
        let file = &mut *self.files.get_mut(&inode)?;
        let result = access(file);
        if let Some(changed) = file.size_to_save() {
            file.saved = changed;
            self.state.save(&mut file.size_record, || SavedSize(inode, changed));
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_from_before_a_local_truncation_is_no_growth() {
        let mut file = CachedFile { size: 100, padded_from: 100, has_pages: true, ..CachedFile::default() };
        let (before, after) = (Moment::FIRST, Moment::FIRST.next());
        file.truncated(10, after);
        assert!(!file.begin_growth(100, before));
        assert_eq!(file.size, 10);
        assert!(file.begin_growth(100, after));
    }
}
