//! Reads files. Uncommitted writes hide committed content, and holes read as zeros.
//!
//! Not here: which layer holds a byte (`state.rs`).
//!
//! Invariants:
//! - A read in progress takes its memory from the budget.
//! - A random read fetches only the checksum blocks of its own range.
//! - Damaged bytes are never returned. The read fails, and the log names the file.

mod ahead;
pub(super) mod chunks;
mod file_plan;
mod footers;
pub(super) mod local_cache;
mod logged;
pub(super) mod neighbours;
pub(super) mod plan_table;
mod planner;
pub(super) mod prefetch;
mod spans;
mod unopened;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_metrics::{CLIENT, Wait};
use pando_segments::SegmentError;
use pando_tasks::{Dependency, OutageWait};
use pando_types::limits::{CHECKSUM_BLOCK_BYTES, SEGMENT_BYTES_MAX};
use pando_types::request::LoggedBytes;
use pando_types::{Errno, Extent, FsError, SegmentId};

use crate::cache::pages::ChecksummedFile;
use crate::file::Files;
use crate::file::handle::{HandleId, ReadCaches, SeekTo};
use crate::file::open_file::OpenFile;
use crate::file::read::ahead::ends_extent;
use crate::file::read::chunks::ChunkKind;
use crate::file::state::{ByteSource, FileState, MissingPage};
use crate::group::read::{FetchedBlocks, SegmentRead};
use crate::memory::budget::Purpose;
use crate::segments::traffic::count;

/// How long a read waits for memory.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(120);
/// How long a read waits for bytes on another client's staging disk. A running client uploads them
/// in a fraction of this time.
const STAGED_TIME_MAX: Duration = Duration::from_secs(30);
/// How often a read checks whether staged bytes have reached the store.
const STAGED_INTERVAL: Duration = Duration::from_millis(200);
/// The same after [`STAGED_TIME_MAX`], in a client that waits through outages.
const STAGED_INTERVAL_LATE: Duration = Duration::from_secs(2);
/// How long a read is retried while other clients overwrite the file.
const CHANGING_TIME_MAX: Duration = Duration::from_secs(60);
/// How often a read checks whether the commit that it waits for has ended.
const COMMIT_INTERVAL: Duration = Duration::from_millis(1);
/// The largest read. It must fit into the read reserve of the smallest budget.
const READ_BYTES_MAX: usize = 8 << 20;
/// Parts of one read that are fetched at the same time.
const PARTS_PARALLEL_MAX: usize = 32;
/// The limit of content map pages for one read. A read only needs more if the file changes faster
/// than it can be read.
const PAGES_PER_READ_MAX: usize = 64;

/// A part of a read.
enum ReadPart {
    Bytes(Bytes),
    Stored(Extent),
    Zeros(u64),
}

/// Why a part cannot be read.
enum ReadError {
    /// The segment or the imported object does not exist. The content map may be stale.
    Missing(SegmentError),
    /// The bucket of an imported object cannot be read. The content map may be stale.
    Unreachable(SegmentError),
    /// The shard says that the content map is stale.
    Moved,
    Other(FsError),
}

fn changing_too_fast() -> FsError {
    FsError::unavailable("the file changes faster than it can be read")
}

fn missing_segment(error: &SegmentError) -> Option<SegmentId> {
    if let SegmentError::Missing { segment, .. } = error { Some(*segment) } else { None }
}

impl Files {
    /// See [`crate::Client::read`].
    pub(crate) async fn read(self: &Arc<Self>, id: HandleId, offset: u64, length: usize) -> Result<Bytes, FsError> {
        let handle = self.handle(id)?;
        if !handle.mode.read {
            return Err(FsError::user(Errno::EBADF));
        }
        self.place_appends(&handle.file, offset.saturating_add(length as u64)).await?;
        let caches = handle.read_caches();
        let length = length.min(READ_BYTES_MAX);
        // A program that reads directly has a plan of its own.
        let plan = if handle.mode.direct { None } else { self.plan_of(&handle.file) };
        if let Some(plan) = &plan {
            self.follow_plan(&handle.file, plan, id, offset..offset.saturating_add(length as u64));
        }
        let bytes = self.read_file(&handle.file, caches, offset, length).await?;
        if let Some(plan) = &plan {
            self.recognize_format(&handle.file, plan, offset, &bytes);
        }
        count(&self.segments.traffic.read, bytes.len());
        handle.count_read(bytes.len());
        Ok(bytes)
    }

    /// See [`crate::Client::allow_cached_reads`].
    pub(crate) fn allow_cached_reads(&self, id: HandleId) {
        if let Ok(handle) = self.handle(id) {
            handle.allow_cached_reads();
        }
    }

    async fn read_file(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        caches: ReadCaches,
        offset: u64,
        length: usize,
    ) -> Result<Bytes, FsError> {
        let _admitted = self.admit_read(file.inode, length).await;
        let _memory = match self.budget.try_take(Purpose::Read, length as u64) {
            Some(grant) => grant,
            None => {
                let taken = self.take_memory(Purpose::Read, length as u64, MEMORY_WAIT_MAX).await;
                taken.map_err(|e| FsError::unavailable(e.to_string()))?
            }
        };
        let Some(content) = self.cache_key(file).filter(|content| !caches.needs_store() && offset < content.size())
        else {
            return self.read_stored(file, caches, offset, length as u64).await;
        };
        let (from, to) = ChecksummedFile::around(offset, length as u64);
        let bytes = match Wait::LocalCache.during(self.read_local(file, content, from, to)).await {
            Some(bytes) => {
                self.count_local_hit();
                bytes
            }
            None => {
                // Small files are cached by their segments, and counted there.
                CLIENT.local_cache_misses.inc_by(u64::from(!self.is_cached_by_segment(content.size())));
                let bytes = self.read_stored(file, caches, from, to - from).await?;
                self.cache_pages(file, content, from, &bytes).await;
                bytes
            }
        };
        let skipped = bytes.len().min((offset - from) as usize);
        Ok(bytes.slice(skipped..bytes.len().min(skipped + length)))
    }

    pub(super) async fn read_stored(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        caches: ReadCaches,
        offset: u64,
        length: u64,
    ) -> Result<Bytes, FsError> {
        let mut begun = Instant::now();
        let mut failed = None;
        let mut staged = None;
        loop {
            let outages = self.waits().failures();
            let (parts, version) =
                self.with_map(file, |state| Ok((plan(state, offset, length)?, state.version()))).await?;
            self.prefetch(file, offset, length, caches);
            let fetched = self.fetch_parts(file, parts, caches).await;
            // The time of an outage says nothing about how fast the file changes.
            if self.waits().failures() != outages {
                begun = Instant::now();
            }
            match fetched {
                Ok(bytes) => return Ok(bytes),
                // Another client may have overwritten the file, or a server repacked it, even
                // repeatedly.
                Err(ReadError::Missing(error))
                    if failed.is_none_or(|old| {
                        old != (version, missing_segment(&error)) && begun.elapsed() < CHANGING_TIME_MAX
                    }) =>
                {
                    let (since, wait) =
                        staged.get_or_insert_with(|| (Instant::now(), self.waits().begin(Dependency::StagedData)));
                    if Box::pin(self.wait_if_staged(&error, since.elapsed(), wait)).await? {
                        begun = Instant::now();
                    } else {
                        failed = Some((version, missing_segment(&error)));
                    }
                    file.with(|state| state.forget_content());
                }
                Err(ReadError::Missing(error)) => {
                    if let SegmentError::Missing { segment, .. } = error
                        && begun.elapsed() < CHANGING_TIME_MAX + self.segments.store.visibility_delay()
                        && Box::pin(self.segments.appears(segment)).await?
                    {
                        continue;
                    }
                    tracing::error!(file = self.metadata.path(file.inode), %error, "a file needs a segment that is gone");
                    return Err(error.into());
                }
                Err(ReadError::Unreachable(error)) => {
                    if Box::pin(self.is_still_imported(file, offset, length)).await? {
                        return Err(self.unreadable(file, error));
                    }
                }
                Err(ReadError::Moved) if begun.elapsed() < CHANGING_TIME_MAX => {
                    file.with(|state| state.forget_content())
                }
                Err(ReadError::Moved) => return Err(changing_too_fast()),
                Err(ReadError::Other(error)) => return Err(error),
            }
        }
    }

    /// Asks the servers, because the file may have been copied in and its bucket retired.
    async fn is_still_imported(&self, file: &OpenFile, offset: u64, length: u64) -> Result<bool, FsError> {
        file.with(|state| state.forget_content());
        let parts = self.plan(file, offset, length).await?;
        Ok(parts.iter().any(|part| matches!(part, ReadPart::Stored(extent) if extent.segment.is_foreign())))
    }

    /// If the missing segment is on another client's staging disk, pauses briefly and returns true.
    /// Fails with EIO if the segment does not arrive in time.
    async fn wait_if_staged(
        &self,
        error: &SegmentError,
        waited: Duration,
        wait: &mut OutageWait<'_>,
    ) -> Result<bool, FsError> {
        let SegmentError::Missing { segment, .. } = error else { return Ok(false) };
        let Ok(staged) = self.metadata.staged().await else { return Ok(false) };
        let Some((session, location)) = staged.into_iter().find(|(session, _)| *session == segment.session) else {
            return Ok(false);
        };
        let cause = format!("the bytes are staged on {location} and not uploaded");
        if wait.note_failure(&cause) && waited >= STAGED_TIME_MAX {
            Wait::Store.during(tokio::time::sleep(STAGED_INTERVAL_LATE)).await;
            return Ok(true);
        }
        // Do not wait twice: the kernel retries each page of a failed read-ahead separately.
        let is_overdue = self.overdue.get(&session).is_some_and(|since| since.elapsed() < STAGED_TIME_MAX);
        if !is_overdue && waited < STAGED_TIME_MAX {
            Wait::Store.during(tokio::time::sleep(STAGED_INTERVAL)).await;
            return Ok(true);
        }
        if !is_overdue {
            self.overdue.retain(|_, since| since.elapsed() < STAGED_TIME_MAX);
            self.overdue.insert(session, Instant::now());
            tracing::error!(%segment, location, "bytes on a staging disk are not being uploaded; restart the mount there, or give them up");
        }
        Err(FsError::unavailable(cause))
    }

    /// Splits a range into parts by their source. Fetches missing pages of the content map.
    async fn plan(&self, file: &OpenFile, offset: u64, length: u64) -> Result<Vec<ReadPart>, FsError> {
        self.with_map(file, |state| plan(state, offset, length)).await
    }

    /// Runs `look` on the state. Repeats it after fetching each page of the content map that it
    /// lacks.
    pub(super) async fn with_map<T>(
        &self,
        file: &OpenFile,
        look: impl Fn(&FileState) -> Result<T, MissingPage>,
    ) -> Result<T, FsError> {
        let (begun, mut pages) = (Instant::now(), 0);
        while pages < PAGES_PER_READ_MAX {
            match file.query(|state| (!state.is_behind()).then(|| look(state))) {
                None if begun.elapsed() > CHANGING_TIME_MAX && !self.waits().allows(begun.elapsed()) => break,
                None => tokio::time::sleep(COMMIT_INTERVAL).await,
                Some(Ok(found)) => return Ok(found),
                Some(Err(MissingPage(at))) => {
                    pages += 1;
                    let page = self.metadata.content(file.inode, at).await?;
                    file.with(|state| state.insert_page(at, &page));
                }
            }
        }
        Err(changing_too_fast())
    }

    async fn fetch_parts(
        &self,
        file: &OpenFile,
        mut parts: Vec<ReadPart>,
        caches: ReadCaches,
    ) -> Result<Bytes, ReadError> {
        if let [_] = parts[..] {
            return match parts.remove(0) {
                ReadPart::Bytes(bytes) => Ok(bytes),
                ReadPart::Zeros(length) => Ok(Bytes::from(vec![0; length as usize])),
                ReadPart::Stored(extent) => self.fetch(file, extent, caches).await,
            };
        }
        let fetch = |part: ReadPart| async move {
            match part {
                ReadPart::Stored(extent) => Ok(ReadPart::Bytes(self.fetch(file, extent, caches).await?)),
                other => Ok(other),
            }
        };
        let mut fetched = stream::iter(parts.into_iter().map(fetch)).buffered(PARTS_PARALLEL_MAX);
        let mut whole = BytesMut::new();
        // Each part is copied at once, because it keeps a whole checksum block in memory.
        while let Some(part) = fetched.try_next().await? {
            match part {
                ReadPart::Bytes(bytes) => whole.extend_from_slice(&bytes),
                ReadPart::Zeros(length) => whole.resize(whole.len() + length as usize, 0),
                ReadPart::Stored(_) => return Err(ReadError::Other(FsError::bug("a part was not fetched"))),
            }
        }
        Ok(whole.freeze())
    }

    /// The bytes of an extent that the file may no longer have. `None` if they are gone.
    pub(super) async fn fetch_extent(&self, file: &OpenFile, extent: Extent) -> Result<Option<Bytes>, FsError> {
        match self.fetch(file, extent, ReadCaches::All).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(ReadError::Missing(_) | ReadError::Moved) => Ok(None),
            Err(ReadError::Unreachable(error)) => Err(error.into()),
            Err(ReadError::Other(error)) => Err(error),
        }
    }

    /// The bytes of an extent, from the chunk cache where possible.
    async fn fetch(&self, file: &OpenFile, extent: Extent, caches: ReadCaches) -> Result<Bytes, ReadError> {
        let (segment, end) = (extent.segment, extent.segment_offset + extent.length);
        let mut at = extent.segment_offset;
        let mut pieces: Vec<Bytes> = Vec::new();
        while at < end {
            let piece = match self.read_chunk(file, segment, at..end, caches).await {
                Some(piece) => piece,
                None => {
                    let to = self.chunks.next_start(segment, at).map_or(end, |start| start.min(end));
                    let offset = extent.offset + (at - extent.segment_offset);
                    if let Some(shared) = file.plan.get().filter(|_| caches == ReadCaches::All && !segment.is_logged())
                    {
                        shared.plan.lock().note_missing(offset);
                    }
                    let part = Extent { offset, length: to - at, segment, segment_offset: at };
                    // Without the box, each read from memory would copy this large future.
                    Box::pin(self.fetch_part(file, part, caches)).await?
                }
            };
            if piece.len() as u64 == extent.length {
                return Ok(piece);
            }
            at += piece.len() as u64;
            pieces.push(piece);
        }
        Ok(pieces.concat().into())
    }

    /// The start of a range, if a chunk has it. After a prefetch has failed or was cancelled, the
    /// caller fetches the range, and reports that result.
    async fn read_chunk(
        &self,
        file: &OpenFile,
        segment: SegmentId,
        range: Range<u64>,
        caches: ReadCaches,
    ) -> Option<Bytes> {
        let chunk = self.chunks.find(segment, range.start, range.end)?;
        if let Some(since) = caches.memory_since().filter(|since| chunk.begun < *since) {
            self.chunks.evict_older(segment, range, since);
            return None;
        }
        let start = chunk.start;
        let kind = chunk.kind;
        let bytes = Wait::Store.during(chunk.bytes()).await?.ok()?;
        let from = (range.start - start) as usize;
        let to = bytes.len().min((range.end - start) as usize);
        if from >= to {
            return None;
        }
        if kind == ChunkKind::Region
            && let Some(copy) = self.shared_copy(file, segment)
        {
            let blocks = from - from % CHECKSUM_BLOCK_BYTES..bytes.len().min(to.next_multiple_of(CHECKSUM_BLOCK_BYTES));
            Box::pin(self.cache_shared(file, copy, start + blocks.start as u64, &bytes.slice(blocks))).await;
        }
        Some(bytes.slice(from..to))
    }

    /// Reads a part of an extent from the shard, from the local cache or from the store.
    async fn fetch_part(&self, file: &OpenFile, part: Extent, caches: ReadCaches) -> Result<Bytes, ReadError> {
        let segment = part.segment;
        let range = part.segment_offset..part.segment_offset + part.length;
        // Only an imported object has bytes beyond the size of a segment.
        let is_cached = !caches.needs_store() && range.end <= SEGMENT_BYTES_MAX as u64;
        let copy = if is_cached { self.shared_copy(file, segment) } else { None };
        if let Some(copy) = &copy
            && let Some(bytes) = Wait::LocalCache.during(self.read_shared(copy, &range)).await
        {
            self.count_local_hit();
            return Ok(bytes);
        }
        let paid = self.prepaid_bytes(part.length);
        let account = self.pay_read(file.inode, segment, paid).await;
        match self.read_logged(file.inode, part).await.map_err(ReadError::Other)? {
            LoggedBytes::Found(bytes) => {
                self.pay_surplus(account, part.length - paid).await;
                return Ok(bytes);
            }
            LoggedBytes::Moved => return Err(ReadError::Moved),
            LoggedBytes::Stored => {}
        }
        let fetched = self.fetch_blocks(file, part, caches.needs_store()).await;
        let FetchedBlocks { start, bytes, store_bytes } = fetched.map_err(|error| self.read_error(file, error))?;
        self.pay_surplus(account, store_bytes.saturating_sub(paid)).await;
        if file.keeps_blocks {
            self.chunks.keep_spare(segment, start, bytes.clone());
        }
        if let Some(copy) = copy {
            self.cache_shared(file, copy, start, &bytes).await;
        }
        Ok(bytes.slice((range.start - start) as usize..(range.end - start) as usize))
    }

    /// Fetches the checksum blocks around a range. If the range is only a part of one block, the
    /// block is cached for the next read, or for the next small file.
    async fn fetch_blocks(
        &self,
        file: &OpenFile,
        part: Extent,
        is_direct: bool,
    ) -> Result<FetchedBlocks, SegmentError> {
        let segment = part.segment;
        let range = part.segment_offset..part.segment_offset + part.length;
        let read = SegmentRead { segment, range: range.clone(), is_near_end: false, is_direct };
        // A whole extent at the start of a segment that is not known yet is mostly alone there.
        if range.start == 0 && self.segments.block(segment, 0).is_none() && file.query(|state| ends_extent(state, part))
        {
            let fetched = self.segments.fetch(SegmentRead { is_near_end: true, ..read.clone() }).await?;
            if fetched.bytes.len() as u64 >= range.end {
                return Ok(fetched);
            }
        }
        let block = self.segments.block(segment, range.start).filter(|block| *block != range && block.end >= range.end);
        let begin = |block: &Range<u64>| self.chunks.begin_spare(segment, block.start, block.end - block.start);
        let Some((block, fetching)) = block.and_then(|block| begin(&block).map(|fetching| (block, fetching))) else {
            return self.segments.fetch(read).await;
        };
        let fetched = self.segments.fetch(read).await;
        fetching.finish(fetched.as_ref().map(|fetched| fetched.slice(block)).map_err(Clone::clone));
        fetched
    }

    fn read_error(&self, file: &OpenFile, error: SegmentError) -> ReadError {
        match error {
            SegmentError::Missing { .. } | SegmentError::OriginalChanged { .. } => ReadError::Missing(error),
            SegmentError::OriginalUnreadable { .. } => ReadError::Unreachable(error),
            _ => ReadError::Other(self.unreadable(file, error)),
        }
    }

    fn unreadable(&self, file: &OpenFile, error: SegmentError) -> FsError {
        tracing::error!(file = self.metadata.path(file.inode), %error, "bytes of a file cannot be read");
        error.into()
    }

    /// See [`crate::Client::seek`].
    pub(crate) async fn seek(&self, id: HandleId, offset: u64, to: SeekTo) -> Result<u64, FsError> {
        let file = self.handle(id)?.file.clone();
        self.with_map(&file, |state| seek(state, offset, to)).await?.ok_or(FsError::user(Errno::ENXIO))
    }
}

/// The parts of `[offset, offset + length)` that lie within the file.
fn plan(state: &FileState, offset: u64, length: u64) -> Result<Vec<ReadPart>, MissingPage> {
    let end = offset.saturating_add(length).min(state.size());
    let mut parts = Vec::new();
    let mut copied: Vec<u8> = Vec::new();
    let mut at = offset;
    while at < end {
        let (source, to) = state.source(at, end)?;
        match source {
            ByteSource::Dirty => state.copy_dirty(at, to, &mut copied),
            ByteSource::Inline => state.copy_inline(at, to, &mut copied),
            other => {
                if !copied.is_empty() {
                    parts.push(ReadPart::Bytes(std::mem::take(&mut copied).into()));
                }
                push_source(&mut parts, other, to - at);
            }
        }
        at = to;
    }
    if !copied.is_empty() || parts.is_empty() {
        parts.push(ReadPart::Bytes(copied.into()));
    }
    Ok(parts)
}

fn push_source(parts: &mut Vec<ReadPart>, source: ByteSource, length: u64) {
    match source {
        ByteSource::Stored(extent) => push_stored(parts, extent),
        ByteSource::Sealed(piece) => match (piece.block.bytes(piece.at, length), piece.block.location()) {
            (Some(bytes), _) => parts.extend(bytes.into_iter().map(ReadPart::Bytes)),
            (None, Some(location)) => push_stored(parts, piece.extent(location)),
            (None, None) => unreachable!("a block is in memory until it is stored"),
        },
        _ => parts.push(ReadPart::Zeros(length)),
    }
}

/// Appends an extent, or extends the last one if the two are contiguous in their segment.
fn push_stored(parts: &mut Vec<ReadPart>, extent: Extent) {
    match parts.last_mut() {
        Some(ReadPart::Stored(last))
            if last.segment == extent.segment && last.segment_offset + last.length == extent.segment_offset =>
        {
            last.length += extent.length;
        }
        _ => parts.push(ReadPart::Stored(extent)),
    }
}

/// The offset of the next data or hole. Returns `None` if there is none.
fn seek(state: &FileState, offset: u64, target: SeekTo) -> Result<Option<u64>, MissingPage> {
    let size = state.size();
    let mut at = offset;
    while at < size {
        let (source, to) = state.source(at, size)?;
        if matches!(source, ByteSource::Hole) == (target == SeekTo::Hole) {
            return Ok(Some(at));
        }
        at = to;
    }
    Ok((target == SeekTo::Hole && offset < size).then_some(size))
}
