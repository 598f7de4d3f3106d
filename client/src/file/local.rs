//! Reads by way of copies on a local disk, if the client has a cache there.
//!
//! Not here: the cache itself (`cache/local.rs`). Invariant: only committed bytes of one version go in, and come out for that version alone.

use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, MutexGuard, PoisonError};

use bytes::Bytes;
use pando_types::SegmentId;

use crate::cache::local::{COPY_BYTES_MIN, Identity, LocalCopy, Part};
use crate::cache::pages::Pages;
use crate::file::Files;
use crate::file::handle::HandleId;
use crate::file::open_file::OpenFile;
use crate::memory::budget::Purpose;
use crate::memory::pressure::Level;
use crate::meta::past::is_past;

/// What there is of an open file's content on the local disk.
pub(crate) enum Local {
    Part(Arc<Part>),
    Whole(Identity, Arc<LocalCopy>),
}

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
        self.local.as_ref()?.find_checked(committed(&file)?)
    }

    /// What a read of the file would get from the local disk, and which content that is; none without a cache, or while the file has
    /// changes that are not committed.
    pub(super) fn identify(&self, file: &OpenFile) -> Option<Identity> {
        // The numbers of what is in snapshots mean something else for the next process.
        self.local.as_ref().filter(|_| !is_past(file.inode)).and_then(|_| committed(file))
    }

    /// Whole pages of this content, if they are on the local disk and are right there.
    pub(super) async fn read_local(&self, file: &OpenFile, what: Identity, from: u64, to: u64) -> Option<Bytes> {
        let cache = self.local.as_ref()?;
        let found = {
            let mut local = lock(file);
            let is_current = match &*local {
                Some(Local::Whole(whose, _)) => *whose == what,
                Some(Local::Part(part)) => part.what() == what,
                None => false,
            };
            if !is_current {
                let begin = || cache.begin(what).map(Local::Part);
                *local = cache.find(what).map(|copy| Local::Whole(what, copy)).or_else(begin);
            }
            match &*local {
                Some(Local::Whole(_, copy)) => Ok(copy.clone()),
                Some(Local::Part(part)) => Err(part.clone()),
                None => return None,
            }
        };
        let read = match found {
            Ok(copy) => copy.read(from, to).await,
            Err(part) => part.read(from, to).await?,
        };
        read.inspect_err(|error| {
            cache.forget(what, error);
            *lock(file) = None;
        })
        .ok()
    }

    /// What the local disk has of a segment that this file shares with other small ones; none if nothing of it is kept there.
    pub(super) fn shared(&self, file: &OpenFile, segment: SegmentId) -> Option<Arc<Part>> {
        let is_kept = self.is_kept_by_segment(file.with(|state| state.size()));
        self.local.as_ref().filter(|_| is_kept)?.begin(Identity::of_segment(segment))
    }

    /// Whether the local disk keeps a file of this size by the segments that it shares: whole blocks, which need no look-ahead.
    pub(super) fn is_kept_by_segment(&self, size: u64) -> bool {
        self.local.is_some() && size < COPY_BYTES_MIN
    }

    /// A range of it, if it is there and right.
    pub(super) async fn read_shared(&self, part: &Arc<Part>, range: &Range<u64>) -> Option<Bytes> {
        let from = Pages::around(range.start, 0).0;
        let read = part.clone().read(from, range.end).await?;
        let bytes =
            read.inspect_err(|error| self.local.iter().for_each(|cache| cache.forget(part.what(), error))).ok()?;
        Some(bytes.slice((range.start - from) as usize..(range.end - from) as usize))
    }

    /// Keeps whole pages of it.
    pub(super) async fn keep_shared(&self, part: Arc<Part>, offset: u64, bytes: &Bytes) {
        if *self.pressure.borrow() < Level::Pressure {
            self.add(part, offset, bytes).await;
        }
    }

    /// Writes bytes to the disk if there is memory for them until they are there.
    async fn add(&self, part: Arc<Part>, offset: u64, bytes: &Bytes) {
        if let Some(cache) = &self.local
            && let Some(memory) = self.budget.try_take(Purpose::Keep, bytes.len() as u64)
        {
            cache.add(part, offset, bytes.clone(), memory).await;
        }
    }

    /// Keeps whole pages that were read, if they are still of this content.
    pub(super) async fn keep_local(&self, file: &OpenFile, what: Identity, offset: u64, bytes: &Bytes) {
        if committed(file) != Some(what) || *self.pressure.borrow() >= Level::Pressure {
            return;
        }
        let part = match &*lock(file) {
            Some(Local::Part(part)) if part.what() == what => part.clone(),
            _ => return,
        };
        self.add(part, offset, bytes).await;
    }
}

fn lock(file: &OpenFile) -> MutexGuard<'_, Option<Local>> {
    file.local.lock().unwrap_or_else(PoisonError::into_inner)
}

fn committed(file: &OpenFile) -> Option<Identity> {
    // In one step: a commit in between would make what was written look like the version before it.
    file.with(|state| {
        let is_committed = state.is_clean() && !state.lost;
        is_committed.then(|| Identity::of_file(file.inode, state.version(), state.size()))
    })
}
