//! What the kernel's page cache may hold of each file that is open for reading.
//!
//! Bookkeeping only; `fs/pages.rs` and `fs/read.rs` act on it.
//! Invariants: a file has a record exactly as long as it has a readable handle;
//! no cached page has zero padding before the record's `padded_from`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dashmap::DashMap;
use pando_client::Moment;
use pando_types::InodeId;

use crate::fs::{Caching, OpenReply, ReadStream};
use crate::thread::Thread;

/// Reading threads remembered of one file; each is looked up in `/proc` when the file grows.
const READERS_MAX: usize = 32;
/// So long after a file was seen to shrink, a `read` that began before may still be in progress.
const SHRINKING_TIME: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Default)]
pub(crate) struct PageCache {
    files: DashMap<InodeId, CachedFile>,
    inodes: DashMap<u64, InodeId>,
}

/// The record of one file.
#[derive(Default)]
pub(crate) struct CachedFile {
    pub(crate) handles: BTreeSet<u64>,
    /// Those of the handles that write through pages.
    pub(crate) cached_writers: BTreeSet<u64>,
    pub(crate) stream: Option<ReadStream>,
    /// False while the file is read with direct I/O only.
    pub(crate) has_pages: bool,
    /// From this offset on, cached pages may hold zeros that are not the file's.
    pub(crate) padded_from: u64,
    /// A padded page may have been cached since the mount last dropped pages.
    pub(crate) is_padded: bool,
    /// The threads that asked about the file last, oldest first, with the size each was told.
    pub(crate) readers: Vec<(Thread, u64)>,
    /// When the file was last seen to shrink by another mount's change.
    shrunk: Option<Instant>,
    /// When this mount last truncated the file.
    cut: Moment,
    /// A truncation by this mount has not been answered yet.
    pub(crate) is_truncating: bool,
    /// The thread of the last one, until the kernel is known to have its size.
    pub(crate) truncator: Option<Thread>,
    /// The size that the kernel was last given.
    pub(crate) size: u64,
    /// When `size` was last set by other means than a reply. The kernel ignores older replies.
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
        self.has_pages && (size > self.padded_from || self.growing.try_lock().is_err())
    }

    /// Whether a truncation by this mount makes the kernel ignore the reply to a request of then.
    pub(crate) fn is_truncated_since(&self, since: Moment) -> bool {
        self.is_truncating || self.cut > since
    }

    /// The kernel is told, in reply to a request of `since`, that the file ends here.
    pub(crate) fn ends_at(&mut self, size: u64, since: Moment) {
        self.padded_from = if self.has_pages { self.padded_from.min(size) } else { size };
        if self.resized <= since {
            if size < self.size {
                (self.is_padded, self.shrunk) = (self.has_pages, Some(Instant::now()));
            }
            self.size = size;
        }
    }

    /// This mount has set the size; the kernel takes it from the reply in any case.
    pub(crate) fn truncated(&mut self, size: u64, now: Moment) {
        (self.resized, self.growths) = (now, self.growths + u64::from(size > self.size));
        self.ends_at(size, now);
        (self.shrunk, self.cut) = (None, now);
    }

    /// A read into pages begins. Returns `growths`.
    pub(crate) fn begin_read(&mut self, handle: u64) -> u64 {
        self.used(handle);
        self.has_pages = true;
        self.note_reader(None);
        self.growths
    }

    /// Whether the kernel may believe the file longer than `end`, and other threads may keep it
    /// from learning better from the asking thread's short read.
    pub(crate) fn may_miss_end(&self, end: u64) -> bool {
        let was_told_more = |(reader, size): &(Thread, u64)| Some(*reader) == Thread::asking() && *size > end;
        let is_shrinking = self.shrunk.is_some_and(|at| at.elapsed() < SHRINKING_TIME);
        self.readers.len() > 1
            && !self.is_truncating
            && (self.size > end || is_shrinking && self.readers.iter().any(was_told_more))
    }

    /// Remembers the thread whose request is being answered.
    pub(crate) fn note_reader(&mut self, told: Option<u64>) {
        let Some(thread) = Thread::asking().filter(|_| self.has_pages) else { return };
        let known = self.readers.extract_if(.., |(reader, _)| *reader == thread).next();
        if self.readers.len() == READERS_MAX {
            self.readers.remove(0);
        }
        self.readers.push((thread, told.or(known.map(|(_, size)| size)).unwrap_or(self.size)));
    }

    /// A request came through this handle, so its open is complete.
    fn used(&mut self, handle: u64) {
        self.dropping_open.take_if(|first| *first <= handle);
    }
}

impl PageCache {
    /// Records a readable handle. It may not keep pages that another open has yet to drop.
    pub(crate) fn open(&self, inode: InodeId, size: u64, mut reply: OpenReply) -> OpenReply {
        self.inodes.insert(reply.handle, inode);
        let new = || CachedFile { size, padded_from: size, ..CachedFile::default() };
        let mut file = self.files.entry(inode).or_insert_with(new);
        file.handles.insert(reply.handle);
        file.has_pages |= matches!(reply.caching, Caching::Fresh | Caching::Keep | Caching::CachedWriter);
        file.is_padded |= reply.caching == Caching::Keep;
        file.note_reader(Some(size));
        match reply.caching {
            Caching::Fresh => file.dropping_open = Some(reply.handle),
            Caching::CachedWriter => _ = file.cached_writers.insert(reply.handle),
            Caching::Keep if file.dropping_open.is_some() => reply.caching = Caching::Fresh,
            _ => {}
        }
        reply
    }

    pub(crate) fn close(&self, handle: u64) {
        let Some((_, inode)) = self.inodes.remove(&handle) else { return };
        self.files.remove_if_mut(&inode, |_, file| {
            file.used(handle);
            file.handles.remove(&handle);
            file.cached_writers.remove(&handle);
            file.handles.is_empty()
        });
    }

    /// Reads or changes a file's record; `None` if it has no readable handle.
    pub(crate) fn with<T>(&self, inode: InodeId, act: impl FnOnce(&mut CachedFile) -> T) -> Option<T> {
        self.files.get_mut(&inode).map(|mut file| act(&mut file))
    }
}
