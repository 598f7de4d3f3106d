//! Reads segments and verifies every byte.
//!
//! A read fetches the 64 KiB blocks around its range, and takes their checksums from a cache. On a
//! miss, the segment's tail is fetched in parallel with the data, once for all concurrent readers.
//! A read near the end of the data takes the tail from its own answer.
//!
//! Not here: requests and retries (`objects.rs`), prefetching (the client).
//!
//! Invariants:
//! - Only bytes of verified blocks are returned.
//! - The cache and the table of running fetches are bounded.
//! - A block with a wrong checksum is fetched a second time, because the network may have damaged
//!   it.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::future::{BoxFuture, WeakShared};
use object_store::GetRange;
use object_store::path::Path;
use pando_types::SegmentId;
use pando_types::limits::{CHECKSUM_BLOCK_BYTES, STORE_REQUESTS_MAX};
use parking_lot::Mutex;

use crate::error::SegmentError;
use crate::format::{self, Checks, FormatError, SegmentOwner, TAIL_BYTES_MAX};
use crate::store::checks_cache::ChecksCache;
use crate::store::objects::{ObjectPart, Objects, RequestFailure};

type Fetch = BoxFuture<'static, Result<Arc<Checks>, SegmentError>>;

/// A read near the end asks for this much more. It covers the footer of over a thousand files.
const FOOTER_BYTES_USUAL: u64 = 32 << 10;

/// Where the range of a read ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RangeEnd {
    /// Within the data. Less data is damage.
    Inside,
    /// Probably at or after the end of the data.
    NearEnd,
}

/// Reads from one store.
#[derive(Debug)]
pub(crate) struct Reader {
    pub(crate) objects: Objects,
    pub(crate) cache: ChecksCache,
    fetches: Mutex<HashMap<SegmentId, WeakShared<Fetch>>>,
}

impl Reader {
    pub(crate) fn new(objects: Objects) -> Reader {
        Reader { objects, cache: ChecksCache::default(), fetches: Mutex::default() }
    }

    /// Reads a range of a segment's data.
    pub(crate) async fn read(
        self: &Arc<Self>,
        id: SegmentId,
        key: Path,
        range: Range<u64>,
    ) -> Result<Bytes, SegmentError> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let (start, bytes) = self.read_blocks(id, key, range.clone(), RangeEnd::Inside).await?;
        Ok(bytes.slice((range.start - start) as usize..(range.end - start) as usize))
    }

    /// Reads the whole blocks around a range. Returns their offset and their bytes.
    pub(crate) fn read_blocks<'a>(
        self: &'a Arc<Self>,
        id: SegmentId,
        key: Path,
        range: Range<u64>,
        range_end: RangeEnd,
    ) -> BoxFuture<'a, Result<(u64, Bytes), SegmentError>> {
        // Boxed, so that each crate that reads a file does not compile the store's retries again.
        Box::pin(async move {
            match self.read_once(id, &key, &range, range_end).await {
                Err(SegmentError::Corrupt { .. }) => {
                    self.forget(id);
                    self.read_once(id, &key, &range, range_end).await
                }
                done => done,
            }
        })
    }

    pub(crate) fn known_length(&self, id: SegmentId) -> Option<u64> {
        Some(self.cache.find(id)?.data_length)
    }

    /// The block that holds a byte, if the segment's checks are in the cache.
    pub(crate) fn block(&self, id: SegmentId, at: u64) -> Option<Range<u64>> {
        let data_length = self.known_length(id)?;
        let start = at - at % CHECKSUM_BLOCK_BYTES as u64;
        (at < data_length).then(|| start..data_length.min(start + CHECKSUM_BLOCK_BYTES as u64))
    }

    /// The length of the data.
    pub(crate) async fn length(self: &Arc<Self>, id: SegmentId, key: Path) -> Result<u64, SegmentError> {
        Ok(self.checks(id, &key).await?.data_length)
    }

    /// The owner table and the length of the data.
    pub(crate) async fn owners(
        self: &Arc<Self>,
        id: SegmentId,
        key: Path,
    ) -> Result<(Vec<SegmentOwner>, u64), SegmentError> {
        let checks = self.checks(id, &key).await?;
        let range = checks.owners_range();
        let bytes = match range.is_empty() {
            true => Bytes::new(),
            false => self.objects.read_exact(&key, range).await.map_err(|failure| self.segment_error(id, failure))?,
        };
        let owners = format::decode_owners(&checks, &bytes).map_err(|e| self.format_error(id, e))?;
        Ok((owners, checks.data_length))
    }

    /// Reads and verifies the whole object, including its footer and seal.
    pub(crate) async fn read_whole(&self, id: SegmentId, key: Path) -> Result<Bytes, SegmentError> {
        let read = self.objects.read(&key, GetRange::Offset(0)).await;
        let object = read.map_err(|failure| self.segment_error(id, failure))?.bytes;
        let checks =
            format::decode_tail(id, &object[object.len().saturating_sub(TAIL_BYTES_MAX)..], object.len() as u64)
                .map_err(|e| self.format_error(id, e))?;
        match checks.verify(0, &object[..checks.data_length as usize]) {
            Ok(()) => Ok(object),
            Err(block) => Err(self.checksum_error(id, block)),
        }
    }

    /// The checks of an object that is about to be stored, if it is a segment.
    pub(crate) fn checks_of(&self, id: SegmentId, object: &[Bytes]) -> Option<Checks> {
        let object_bytes: usize = object.iter().map(Bytes::len).sum();
        let mut missing = TAIL_BYTES_MAX.min(object_bytes);
        let mut slices = Vec::new();
        for part in object.iter().rev() {
            let slice = &part[part.len().saturating_sub(missing)..];
            missing -= slice.len();
            slices.push(slice);
        }
        let mut tail = BytesMut::with_capacity(TAIL_BYTES_MAX);
        slices.iter().rev().for_each(|slice| tail.extend_from_slice(slice));
        format::decode_tail(id, &tail, object_bytes as u64).ok()
    }

    pub(crate) fn remember(&self, id: SegmentId, checks: Checks) {
        self.cache.insert(id, Arc::new(checks));
    }

    pub(crate) fn forget(&self, id: SegmentId) {
        self.cache.remove(id);
    }

    async fn read_once(
        self: &Arc<Self>,
        id: SegmentId,
        key: &Path,
        range: &Range<u64>,
        range_end: RangeEnd,
    ) -> Result<(u64, Bytes), SegmentError> {
        let block = CHECKSUM_BLOCK_BYTES as u64;
        let start = range.start - range.start % block;
        let end = range.end.checked_next_multiple_of(block).unwrap_or(u64::MAX);
        let needed = match range_end {
            RangeEnd::Inside => range.clone(),
            RangeEnd::NearEnd => range.start..range.start.saturating_add(1),
        };
        let cached = self.cache.find(id);
        let (checks, bytes) = match cached {
            Some(checks) => {
                self.check_end(id, &checks, &needed)?;
                let blocks = start..end.min(checks.data_length);
                let read = self.objects.read_exact(key, blocks).await;
                (checks, read.map_err(|failure| self.segment_error(id, failure))?)
            }
            None => {
                let (checks, part) = self.read_with_checks(id, key, start..end, range_end).await?;
                self.check_end(id, &checks, &needed)?;
                // The last block may be short, so the fetched range may extend into the footer.
                let length = end.min(checks.data_length) - start;
                if (part.bytes.len() as u64) < length {
                    return Err(self.segment_error(id, RequestFailure::Short));
                }
                (checks, part.bytes.slice(..length as usize))
            }
        };
        checks.verify(start, &bytes).map_err(|block| self.checksum_error(id, block))?;
        Ok((start, bytes))
    }

    /// Fetches blocks of a segment whose checks are not cached. The bytes are not verified yet.
    async fn read_with_checks(
        self: &Arc<Self>,
        id: SegmentId,
        key: &Path,
        blocks: Range<u64>,
        range_end: RangeEnd,
    ) -> Result<(Arc<Checks>, ObjectPart), SegmentError> {
        let read = |range: Range<u64>| async move {
            let read = self.objects.read(key, GetRange::Bounded(range)).await;
            read.map_err(|failure| self.segment_error(id, failure))
        };
        if range_end == RangeEnd::Inside {
            return futures::try_join!(self.checks(id, key), read(blocks));
        }
        let part = read(blocks.start..blocks.end.saturating_add(FOOTER_BYTES_USUAL)).await?;
        let reaches_end = blocks.start + part.bytes.len() as u64 == part.object_bytes;
        let tail = &part.bytes[part.bytes.len().saturating_sub(TAIL_BYTES_MAX)..];
        let checks = match format::decode_tail(id, tail, part.object_bytes) {
            Ok(checks) if reaches_end => {
                let checks = Arc::new(checks);
                self.cache.insert(id, Arc::clone(&checks));
                checks
            }
            _ => self.checks(id, key).await?,
        };
        Ok((checks, part))
    }

    fn checksum_error(&self, id: SegmentId, block: u64) -> SegmentError {
        let from = block * CHECKSUM_BLOCK_BYTES as u64;
        self.corrupt(id, format!("the checksum of its bytes from {from} on is wrong"))
    }

    fn check_end(&self, id: SegmentId, checks: &Checks, range: &Range<u64>) -> Result<(), SegmentError> {
        if range.end <= checks.data_length {
            return Ok(());
        }
        let why = format!("it has {} bytes of data where {} are expected", checks.data_length, range.end);
        Err(self.corrupt(id, why))
    }

    /// The checks of a segment: from the cache, from a running fetch, or from the store.
    async fn checks(self: &Arc<Self>, id: SegmentId, key: &Path) -> Result<Arc<Checks>, SegmentError> {
        let fetch = {
            let mut fetches = self.fetches.lock();
            if let Some(checks) = self.cache.find(id) {
                return Ok(checks);
            }
            if let Some(fetch) = fetches.get(&id).and_then(WeakShared::upgrade) {
                fetch
            } else {
                let fetch = Arc::clone(self).fetch(id, key.clone()).boxed().shared();
                // A fetch whose readers were all cancelled does not remove its own entry.
                if fetches.len() >= 2 * STORE_REQUESTS_MAX {
                    fetches.retain(|_, fetch| fetch.upgrade().is_some());
                }
                fetches.extend(fetch.downgrade().map(|weak| (id, weak)));
                fetch
            }
        };
        fetch.await
    }

    async fn fetch(self: Arc<Self>, id: SegmentId, key: Path) -> Result<Arc<Checks>, SegmentError> {
        let read = self.objects.read_tail(&key, TAIL_BYTES_MAX as u64).await;
        let decoded = read.map_err(|failure| self.segment_error(id, failure)).and_then(|part| {
            format::decode_tail(id, &part.bytes, part.object_bytes).map_err(|e| self.format_error(id, e))
        });
        let checks = decoded.map(Arc::new);
        let mut fetches = self.fetches.lock();
        if let Ok(checks) = &checks {
            self.cache.insert(id, Arc::clone(checks));
        }
        fetches.remove(&id);
        checks
    }

    fn segment_error(&self, id: SegmentId, failure: RequestFailure) -> SegmentError {
        match failure {
            RequestFailure::Missing => SegmentError::Missing { segment: id, store: self.objects.name.to_string() },
            RequestFailure::Short => self.corrupt(id, "it is shorter than it should be".to_owned()),
            RequestFailure::Other(error) => error,
        }
    }

    fn format_error(&self, id: SegmentId, error: FormatError) -> SegmentError {
        match error {
            FormatError::Version { .. } => SegmentError::Version { segment: id, why: error },
            FormatError::Damaged(why) => self.corrupt(id, why.to_owned()),
        }
    }

    fn corrupt(&self, id: SegmentId, why: String) -> SegmentError {
        SegmentError::Corrupt { segment: id, store: self.objects.name.to_string(), why }
    }
}
