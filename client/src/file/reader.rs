//! Reading: what was written here, over what is committed, over zeros.
//!
//! Not here: which layer has a byte (`state.rs`). Invariants: a read in progress has memory from the budget; a random read
//! fetches its own range and no more; damaged bytes are an error with the file's name in the log, never data.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_metrics::{CLIENT, Wait};
use pando_segments::SegmentError;
use pando_types::{Errno, Extent, FsError, SegmentId};

use crate::cache::local::Part as LocalPart;
use crate::cache::pages::Pages;
use crate::file::Files;
use crate::file::handle::{HandleId, SeekTo};
use crate::file::metrics::count;
use crate::file::open_file::OpenFile;
use crate::file::prefetch::FETCH_BYTES;
use crate::file::state::{Missing, Source, State};
use crate::memory::budget::Purpose;

/// How long a read waits for memory.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(120);
/// How long a read waits for bytes that are on the staging disk of another client: several times what one needs that is there.
const STAGED_TIME_MAX: Duration = Duration::from_secs(30);
/// How often it looks.
const STAGED_INTERVAL: Duration = Duration::from_millis(200);
/// How long a read begins anew because the file is written over meanwhile: longer than it waits for bytes on the way.
const CHANGING_TIME_MAX: Duration = Duration::from_secs(60);
/// How often a read looks whether the commit that it waits for has ended.
const COMMIT_INTERVAL: Duration = Duration::from_millis(1);
/// Largest read: memory for it must fit into what reads always have.
const READ_BYTES_MAX: usize = 8 << 20;
/// Parts of one read that are fetched at the same time.
const PARTS_PARALLEL_MAX: usize = 8;
/// Pages of the content map fetched for one read, at most: more are a file that changes faster than it can be read.
const PAGES_PER_READ_MAX: usize = 64;

/// A part of a read.
enum Part {
    Bytes(Bytes),
    Stored(Extent),
    Zeros(u64),
}

/// Why a part cannot be read.
enum Fault {
    /// The segment is gone: the content map may be old.
    Missing(SegmentError),
    Other(FsError),
}

impl Files {
    /// See [`crate::Client::read`].
    pub(crate) async fn read(self: &Arc<Self>, id: HandleId, offset: u64, length: usize) -> Result<Bytes, FsError> {
        let handle = self.handle(id)?;
        if !handle.mode.read {
            return Err(FsError::user(Errno::EBADF));
        }
        // O_DIRECT asks for what is stored, by nobody's cache.
        let since = handle.mode.direct.then_some(handle.opened);
        let bytes = self.read_file(&handle.file, since, offset, length.min(READ_BYTES_MAX)).await?;
        count(&self.segments.traffic.read, bytes.len());
        Ok(bytes)
    }

    /// `since`: nothing that was fetched earlier is taken from a cache.
    async fn read_file(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        since: Option<Instant>,
        offset: u64,
        length: usize,
    ) -> Result<Bytes, FsError> {
        let _memory = match self.budget.try_take(Purpose::Read, length as u64) {
            Some(grant) => grant,
            None => {
                let taken = self.take_memory(Purpose::Read, length as u64, MEMORY_WAIT_MAX).await;
                taken.map_err(|e| FsError::unavailable(e.to_string()))?
            }
        };
        let Some(what) = self.identify(file).filter(|what| since.is_none() && offset < what.size()) else {
            return self.read_stored(file, since, offset, length as u64).await;
        };
        let (from, to) = Pages::around(offset, length as u64);
        let bytes = match Wait::LocalCache.during(self.read_local(file, what, from, to)).await {
            Some(bytes) => {
                CLIENT.local_cache_hits.inc();
                bytes
            }
            None => {
                // Small files are cached by their segments, and counted there.
                CLIENT.local_cache_misses.inc_by(u64::from(!self.is_kept_by_segment(what.size())));
                let bytes = self.read_stored(file, None, from, to - from).await?;
                self.keep_local(file, what, from, &bytes).await;
                bytes
            }
        };
        let skipped = bytes.len().min((offset - from) as usize);
        Ok(bytes.slice(skipped..bytes.len().min(skipped + length)))
    }

    async fn read_stored(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        since: Option<Instant>,
        offset: u64,
        length: u64,
    ) -> Result<Bytes, FsError> {
        let (begun, mut failed) = (Instant::now(), None);
        loop {
            let parts = self.plan(file, offset, length).await?;
            let version = file.with(|state| state.version());
            self.look_ahead(file, offset, length);
            match self.fetch_parts(file, parts, since).await {
                Ok(bytes) => return Ok(bytes),
                // Others write over it, once or again and again.
                Err(Fault::Missing(error)) if failed != Some(version) && begun.elapsed() < CHANGING_TIME_MAX => {
                    if !self.is_on_its_way(&error, begun).await? {
                        failed = Some(version);
                    }
                    file.with(|state| state.forget_content());
                }
                Err(Fault::Missing(error)) => {
                    if let SegmentError::Missing { segment, .. } = error
                        && begun.elapsed() < CHANGING_TIME_MAX + self.segments.store.visibility_delay()
                        && self.segments.appears(segment).await?
                    {
                        continue;
                    }
                    tracing::error!(file = self.metadata.path(file.inode), %error, "a file needs a segment that is gone");
                    return Err(error.into());
                }
                Err(Fault::Other(error)) => return Err(error),
            }
        }
    }

    /// Waits a moment if the segment that is missing is on the staging disk of another client; false if it is not. EIO if it does not come.
    async fn is_on_its_way(&self, error: &SegmentError, begun: Instant) -> Result<bool, FsError> {
        let SegmentError::Missing { segment, .. } = error else { return Ok(false) };
        let Ok(staged) = self.metadata.staged().await else { return Ok(false) };
        let Some((session, place)) = staged.into_iter().find(|(session, _)| *session == segment.session) else {
            return Ok(false);
        };
        // The kernel asks again for each page that it could not read ahead.
        let is_overdue = self.overdue.get(&session).is_some_and(|since| since.elapsed() < STAGED_TIME_MAX);
        if !is_overdue && begun.elapsed() < STAGED_TIME_MAX {
            Wait::Store.during(tokio::time::sleep(STAGED_INTERVAL)).await;
            return Ok(true);
        }
        if !is_overdue {
            self.overdue.retain(|_, since| since.elapsed() < STAGED_TIME_MAX);
            self.overdue.insert(session, Instant::now());
            tracing::error!(%segment, place, "bytes are on a staging disk and do not come; start the mount there again, or give them up");
        }
        Err(FsError::unavailable(format!("its bytes are on {place} and do not come")))
    }

    /// The parts of a range, after fetching what is not known of the content map.
    async fn plan(&self, file: &OpenFile, offset: u64, length: u64) -> Result<Vec<Part>, FsError> {
        self.with_map(file, |state| plan(state, offset, length)).await
    }

    /// Looks at the state; fetches pages of the content map as long as it asks for them.
    async fn with_map<T>(&self, file: &OpenFile, look: impl Fn(&State) -> Result<T, Missing>) -> Result<T, FsError> {
        let (begun, mut pages) = (Instant::now(), 0);
        while pages < PAGES_PER_READ_MAX {
            match file.with(|state| (!state.is_behind()).then(|| look(state))) {
                None if begun.elapsed() > CHANGING_TIME_MAX => break,
                None => tokio::time::sleep(COMMIT_INTERVAL).await,
                Some(Ok(found)) => return Ok(found),
                Some(Err(Missing(at))) => {
                    pages += 1;
                    let page = self.metadata.content(file.inode, at).await?;
                    file.with(|state| state.take_page(at, &page));
                }
            }
        }
        Err(FsError::unavailable("the file changes faster than it can be read"))
    }

    async fn fetch_parts(&self, file: &OpenFile, mut parts: Vec<Part>, since: Option<Instant>) -> Result<Bytes, Fault> {
        if let [_] = parts[..] {
            return match parts.remove(0) {
                Part::Bytes(bytes) => Ok(bytes),
                Part::Zeros(length) => Ok(Bytes::from(vec![0; length as usize])),
                Part::Stored(extent) => self.fetch(file, extent, since).await,
            };
        }
        let fetch = |part: Part| async move {
            match part {
                Part::Stored(extent) => Ok(Part::Bytes(self.fetch(file, extent, since).await?)),
                other => Ok(other),
            }
        };
        let parts: Vec<Part> =
            stream::iter(parts.into_iter().map(fetch)).buffered(PARTS_PARALLEL_MAX).try_collect().await?;
        let mut whole = BytesMut::new();
        for part in parts {
            match part {
                Part::Bytes(bytes) => whole.extend_from_slice(&bytes),
                Part::Zeros(length) => whole.resize(whole.len() + length as usize, 0),
                Part::Stored(_) => return Err(Fault::Other(FsError::bug("a part was not fetched"))),
            }
        }
        Ok(whole.freeze())
    }

    /// The bytes of an extent, from chunks where there are any.
    async fn fetch(&self, file: &OpenFile, extent: Extent, since: Option<Instant>) -> Result<Bytes, Fault> {
        let (segment, end) = (extent.segment, extent.segment_offset + extent.length);
        let mut at = extent.segment_offset;
        let mut pieces: Vec<Bytes> = Vec::new();
        while at < end {
            let found = self.chunks.find(segment, at, end);
            if let Some(chunk) = found.filter(|chunk| since.is_none_or(|since| chunk.begun >= since)) {
                let (start, to) = (chunk.start, end.min(chunk.start + chunk.length));
                if let Some(Ok(bytes)) = Wait::Store.during(chunk.bytes()).await {
                    pieces.push(bytes.slice((at - start) as usize..(to - start) as usize));
                    at = to;
                    continue;
                }
                // The fetch ahead failed or was cut off: ask ourselves, and tell what the store says.
            }
            let to = self.chunks.next_start(segment, at).map_or(end, |start| start.min(end));
            let copy = if since.is_none() { self.shared(file, segment) } else { None };
            pieces.push(self.fetch_part(segment, at..to, copy).await.map_err(|error| self.explain(file, error))?);
            at = to;
        }
        Ok(match pieces.len() {
            1 => pieces.remove(0),
            _ => pieces.concat().into(),
        })
    }

    /// A range of a segment, from its copy on the local disk if it is there; else it is kept there.
    async fn fetch_part(
        &self,
        segment: SegmentId,
        range: Range<u64>,
        copy: Option<Arc<LocalPart>>,
    ) -> Result<Bytes, SegmentError> {
        if let Some(copy) = &copy
            && let Some(bytes) = Wait::LocalCache.during(self.read_shared(copy, &range)).await
        {
            CLIENT.local_cache_hits.inc();
            return Ok(bytes);
        }
        let (start, bytes) = self.fetch_blocks(segment, range.clone()).await?;
        if let Some(copy) = copy {
            CLIENT.local_cache_misses.inc();
            self.keep_shared(copy, start, &bytes).await;
        }
        Ok(bytes.slice((range.start - start) as usize..(range.end - start) as usize))
    }

    /// Fetches the blocks around a range. Of one that is fetched for a few bytes, the rest is kept for those who read on, or read the next small
    /// file.
    async fn fetch_blocks(&self, segment: SegmentId, range: Range<u64>) -> Result<(u64, Bytes), SegmentError> {
        let block = self.segments.block(segment, range.start).filter(|block| *block != range && block.end >= range.end);
        let begin = |block: &Range<u64>| self.chunks.begin_spare(segment, block.start, block.end - block.start);
        let Some((block, fetching)) = block.and_then(|block| begin(&block).map(|fetching| (block, fetching))) else {
            return self.segments.read_around(segment, range).await;
        };
        let fetched = self.segments.read(segment, block.clone()).await;
        fetching.finish(fetched.clone());
        Ok((block.start, fetched?))
    }

    fn explain(&self, file: &OpenFile, error: SegmentError) -> Fault {
        if matches!(error, SegmentError::Missing { .. }) {
            return Fault::Missing(error);
        }
        tracing::error!(file = self.metadata.path(file.inode), %error, "bytes of a file cannot be read");
        Fault::Other(error.into())
    }

    /// Fetches ahead of a stream what the policy says, in the background and only with memory that is free.
    fn look_ahead(self: &Arc<Self>, file: &Arc<OpenFile>, offset: u64, length: u64) {
        let (size, window_max) = (file.with(|state| state.size()), self.pressure.borrow().look_ahead_bytes());
        if self.is_kept_by_segment(size) {
            return;
        }
        let ahead = {
            let mut streams = file.streams.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            streams.read(offset, length, size, window_max)
        };
        if ahead.is_empty() {
            return;
        }
        // Only what is known of the map: an unknown page is fetched when a read gets there.
        let Ok(parts) = file.with(|state| plan_stored(state, ahead.start, ahead.end)) else { return };
        for extent in parts {
            let end = extent.segment_offset + extent.length;
            let mut at = extent.segment_offset;
            while at < end {
                let to = end.min(at / FETCH_BYTES * FETCH_BYTES + FETCH_BYTES);
                self.fetch_ahead(extent.segment, at, to);
                at = to;
            }
        }
    }

    fn fetch_ahead(self: &Arc<Self>, segment: SegmentId, at: u64, to: u64) {
        let Some(fetching) = self.chunks.begin(segment, at, to - at) else { return };
        let files = self.clone();
        tokio::spawn(async move {
            let _permit = files.fetches.acquire().await;
            fetching.finish(files.segments.read(segment, at..to).await);
        });
    }

    /// See [`crate::Client::seek`].
    pub(crate) async fn seek(&self, id: HandleId, offset: u64, to: SeekTo) -> Result<u64, FsError> {
        let file = self.handle(id)?.file.clone();
        self.with_map(&file, |state| seek(state, offset, to)).await?.ok_or(FsError::user(Errno::ENXIO))
    }
}

/// The parts of `[offset, offset + length)` that lie within the file.
fn plan(state: &State, offset: u64, length: u64) -> Result<Vec<Part>, Missing> {
    let end = offset.saturating_add(length).min(state.size());
    let mut parts = Vec::new();
    let mut copied: Vec<u8> = Vec::new();
    let mut at = offset;
    while at < end {
        let (source, to) = state.source(at, end)?;
        match source {
            Source::Dirty => state.copy_dirty(at, to, &mut copied),
            Source::Inline => state.copy_inline(at, to, &mut copied),
            other => {
                if !copied.is_empty() {
                    parts.push(Part::Bytes(std::mem::take(&mut copied).into()));
                }
                push_source(&mut parts, other, to - at);
            }
        }
        at = to;
    }
    if !copied.is_empty() || parts.is_empty() {
        parts.push(Part::Bytes(copied.into()));
    }
    Ok(parts)
}

fn push_source(parts: &mut Vec<Part>, source: Source, length: u64) {
    match source {
        Source::Stored(extent) => push_stored(parts, extent),
        Source::Sealed(piece) => match (piece.block.bytes(piece.at, length), piece.block.place()) {
            (Some(bytes), _) => parts.extend(bytes.into_iter().map(Part::Bytes)),
            (None, Some(place)) => push_stored(parts, piece.extent(place)),
            (None, None) => unreachable!("a block is in memory until it has a place"),
        },
        _ => parts.push(Part::Zeros(length)),
    }
}

/// Adds an extent, as part of the last one if it goes on where that ends.
fn push_stored(parts: &mut Vec<Part>, extent: Extent) {
    match parts.last_mut() {
        Some(Part::Stored(last))
            if last.segment == extent.segment && last.segment_offset + last.length == extent.segment_offset =>
        {
            last.length += extent.length;
        }
        _ => parts.push(Part::Stored(extent)),
    }
}

/// The stored extents in a range, as far as the content map is known.
fn plan_stored(state: &State, from: u64, to: u64) -> Result<Vec<Extent>, Missing> {
    let mut extents = Vec::new();
    let mut at = from;
    while at < to {
        let Ok((source, end)) = state.source(at, to) else { break };
        if let Source::Stored(extent) = source {
            extents.push(extent);
        }
        at = end;
    }
    Ok(extents)
}

/// The next data or hole; `None` beyond the end.
fn seek(state: &State, offset: u64, wanted: SeekTo) -> Result<Option<u64>, Missing> {
    let size = state.size();
    let mut at = offset;
    while at < size {
        let (source, to) = state.source(at, size)?;
        if matches!(source, Source::Hole) == (wanted == SeekTo::Hole) {
            return Ok(Some(at));
        }
        at = to;
    }
    Ok((wanted == SeekTo::Hole && offset < size).then_some(size))
}
