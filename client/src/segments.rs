//! Reads and writes segments wherever they are: on a staging disk, in a cache group, in the store,
//! or in the bucket that they were imported from.
//!
//! Not here: files, and which of their bytes a segment has (`file.rs`).

pub(crate) mod claims;
mod foreign;
mod grouped;
pub(crate) mod metadata;
mod objects;
pub(crate) mod staging;
mod store_waits;
pub(crate) mod traffic;
pub(crate) mod transfers;

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use pando_segments::{SegmentError, Store};
use pando_types::limits::CHECKSUM_BLOCK_BYTES;
use pando_types::{InodeId, SegmentId, SessionId};
use tokio_util::sync::DropGuard;

use crate::cache::recent::Recent;
use crate::group::CacheGroup;
use crate::group::read::{FetchedBlocks, SegmentRead};
use crate::segments::claims::{SegmentClaim, SegmentClaims};
use crate::segments::foreign::ForeignSegments;
use crate::segments::metadata::SegmentMetadata;
use crate::segments::objects::{read_blocks, rebuild_object};
use crate::segments::staging::StagingArea;
use crate::segments::store_waits::StoreWaits;
use crate::segments::traffic::{Traffic, count};

/// How many segments are remembered as stored. The files of one tree often share segments.
const STORED_REMEMBERED: usize = 64 << 10;
/// How often to check for a segment that a network file system may not show yet.
const APPEAR_INTERVAL: Duration = Duration::from_millis(200);
/// After one segment failed to appear, reads do not wait for other segments of its session for this
/// long. A lost staging disk loses many segments at once.
const LOST_TIME: Duration = Duration::from_secs(600);
/// How many sessions with lost segments are remembered.
const LOST_REMEMBERED: usize = 256;

/// The object store together with the optional staging disk.
#[derive(Clone)]
pub(crate) struct Segments {
    pub(crate) store: Store,
    pub(crate) staging: Option<Arc<StagingArea>>,
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) claims: Arc<SegmentClaims>,
    store_waits: StoreWaits,
    group: Arc<OnceLock<Membership>>,
    foreign: Arc<ForeignSegments>,
    stored: Arc<Recent<SegmentId, ()>>,
    lost: Arc<Recent<SessionId, Instant>>,
}

/// Dropping it stops the group.
pub(crate) struct Membership {
    group: Arc<CacheGroup>,
    _stop: DropGuard,
}

impl Segments {
    pub(crate) fn new(
        store: Store,
        staging: Option<Arc<StagingArea>>,
        traffic: Arc<Traffic>,
        metadata: Arc<dyn SegmentMetadata>,
        claims: Arc<SegmentClaims>,
    ) -> Segments {
        let store_waits = StoreWaits::new(metadata.supervisor().waits().clone(), store.clone());
        Segments {
            store,
            staging,
            traffic,
            claims,
            group: Arc::default(),
            foreign: Arc::new(ForeignSegments::new(metadata, store_waits.clone())),
            store_waits,
            stored: Arc::new(Recent::new(STORED_REMEMBERED)),
            lost: Arc::new(Recent::new(LOST_REMEMBERED)),
        }
    }

    /// Makes a segment with bytes of these files durable: on the staging disk if that has space,
    /// otherwise in the store.
    pub(crate) async fn stage(
        &self,
        claim: &mut SegmentClaim,
        object: Vec<Bytes>,
        files: Vec<InodeId>,
    ) -> Result<(), SegmentError> {
        if let Some(staging) = &self.staging
            && staging.stage(claim.id, object.clone(), files).await
        {
            claim.is_staged = true;
            return Ok(());
        }
        self.put(claim, object).await
    }

    /// Makes a segment durable in the store.
    pub(crate) async fn put(&self, claim: &SegmentClaim, object: Vec<Bytes>) -> Result<(), SegmentError> {
        let length = object.iter().map(Bytes::len).sum();
        self.store_waits.retry(|| self.store.put(claim.id, object.clone())).await?;
        count(&self.traffic.stored, length);
        Ok(())
    }

    pub(crate) fn group(&self) -> Option<&Arc<CacheGroup>> {
        self.group.get().map(|membership| &membership.group)
    }

    pub(crate) fn holds_pieces(&self) -> bool {
        self.group().is_some_and(|group| !group.config.is_take_only)
    }

    /// As [`Store::read`], without caches.
    pub(crate) async fn read(&self, segment: SegmentId, range: Range<u64>) -> Result<Bytes, SegmentError> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let read = SegmentRead { segment, range: range.clone(), is_near_end: false, is_direct: true };
        Ok(self.fetch(read).await?.slice(range))
    }

    /// As [`Store::read_around`] or [`Store::read_to_end`].
    pub(crate) async fn fetch(&self, read: SegmentRead) -> Result<FetchedBlocks, SegmentError> {
        let group = self.group();
        if let Some(disk) = self.disk(read.segment) {
            match read_blocks(disk, &read).await {
                Ok((start, bytes)) => return Ok(FetchedBlocks { start, bytes, store_bytes: 0 }),
                // The segment has moved to the store meanwhile.
                Err(SegmentError::Missing { .. }) => {}
                // Another member may have a copy.
                Err(_) if group.is_some() => {}
                Err(error) => return Err(error),
            }
        }
        if let Some(group) = group
            && let Some(found) = group.read(&read).await
        {
            return Ok(found);
        }
        let (start, bytes) = self.fetch_stored(&read).await?;
        group.iter().for_each(|group| group.count_fallback(bytes.len()));
        Ok(FetchedBlocks { start, store_bytes: bytes.len() as u64, bytes })
    }

    async fn fetch_stored(&self, read: &SegmentRead) -> Result<(u64, Bytes), SegmentError> {
        let begun = Instant::now();
        let found = if read.segment.is_foreign() {
            Box::pin(self.foreign.read_around(read.segment, read.range.clone())).await?
        } else {
            self.store_waits.retry(|| read_blocks(&self.store, read)).await?
        };
        count(&self.traffic.fetched, found.1.len());
        if let Some(group) = self.group() {
            group.note_transfer(found.1.len(), begun.elapsed());
        }
        Ok(found)
    }

    /// Reads and verifies a whole segment of this client, to store it under another id.
    pub(crate) async fn read_object(&self, id: SegmentId) -> Result<Vec<Bytes>, SegmentError> {
        if let Some(disk) = self.disk(id) {
            match rebuild_object(disk, id).await {
                // The segment has moved to the store meanwhile.
                Err(SegmentError::Missing { .. }) => {}
                object => return object,
            }
        }
        let object = self.store_waits.retry(|| rebuild_object(&self.store, id)).await?;
        count(&self.traffic.fetched, object.iter().map(Bytes::len).sum());
        Ok(object)
    }

    /// As [`Store::known_length`].
    pub(crate) fn known_length(&self, id: SegmentId) -> Option<u64> {
        let own = if id.is_foreign() {
            self.foreign.known_length(id)
        } else {
            self.disk(id).unwrap_or(&self.store).known_length(id)
        };
        own.or_else(|| self.group()?.known_length(id))
    }

    /// As [`Store::block`].
    pub(crate) fn block(&self, id: SegmentId, at: u64) -> Option<Range<u64>> {
        let length = self.known_length(id)?;
        let start = at - at % CHECKSUM_BLOCK_BYTES as u64;
        (at < length).then(|| start..length.min(start + CHECKSUM_BLOCK_BYTES as u64))
    }

    /// As [`Store::delete`].
    pub(crate) async fn delete(&self, id: SegmentId) -> Result<(), SegmentError> {
        if let Some(staging) = &self.staging {
            staging.delete(id).await;
        }
        self.store.delete(id).await
    }

    /// Writes a segment to the staging disk to free its memory. Returns whether that succeeded.
    pub(crate) async fn spill(&self, id: SegmentId, object: &[Bytes]) -> bool {
        match &self.staging {
            Some(staging) => staging.spill(id, object.to_vec()).await,
            None => false,
        }
    }

    /// Makes a spilled segment durable in the store.
    pub(crate) async fn put_spilled(&self, id: SegmentId) -> Result<(), SegmentError> {
        let staging = self.staging.as_ref().expect("only a client with a staging disk has spilled segments");
        self.store_waits.retry(|| staging.finish(id)).await
    }

    /// Bytes on the staging disk.
    pub(crate) fn staging_bytes(&self) -> u64 {
        self.staging.as_ref().map_or(0, |staging| staging.bytes())
    }

    /// Whether the staging disk has space for another segment.
    pub(crate) fn can_spill(&self) -> bool {
        self.staging.as_ref().is_some_and(|staging| staging.has_room())
    }

    pub(crate) async fn is_stored(&self, id: SegmentId) -> Result<bool, SegmentError> {
        // A logged segment is safe with the servers until the store has it.
        if id.is_foreign() || id.is_logged() || self.stored.find(&id).is_some() {
            return Ok(true);
        }
        match self.store_waits.retry(|| self.store.read(id, 0..1)).await {
            Ok(_) => self.stored.insert(id, ()),
            Err(SegmentError::Missing { .. }) => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Waits for a missing segment as long as the store may hide it; false if it is really gone.
    pub(crate) async fn appears(&self, id: SegmentId) -> Result<bool, SegmentError> {
        if id.is_foreign() || self.lost.find(&id.session).is_some_and(|since| since.elapsed() < LOST_TIME) {
            return Ok(false);
        }
        let begun = Instant::now();
        while begun.elapsed() < self.store.visibility_delay() {
            tokio::time::sleep(APPEAR_INTERVAL).await;
            match Box::pin(self.store_waits.retry(|| self.store.read(id, 0..1))).await {
                Err(SegmentError::Missing { .. }) => {}
                read => return read.map(|_| true),
            }
        }
        self.lost.insert(id.session, Instant::now());
        Ok(false)
    }

    /// The staging disk, if it has the segment.
    pub(crate) fn disk(&self, id: SegmentId) -> Option<&Store> {
        self.staging.as_ref()?.find(id)
    }
}
