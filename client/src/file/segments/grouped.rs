//! Connects a client's segments with a cache group: joining, what a member serves, and warming.
//!
//! Not here: the group itself (`group.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_metaclient::Meta;
use pando_segments::{SegmentError, Store};
use pando_types::cache_group::MemberId;
use pando_types::cache_group::message::{PIECE_BYTES, PieceId, PieceRange};
use pando_types::pando_attributes::{GroupWarmResult, GroupWarmStep};
use pando_types::{Errno, FsError, InodeId, SegmentId};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::{Membership, Segments, read_blocks};
use crate::file::Files;
use crate::group::config::CacheGroupConfig;
use crate::group::held::HeldPieces;
use crate::group::held::disk::PieceDisk;
use crate::group::read::{SegmentRead, WarmedPiece};
use crate::group::{CacheGroup, SegmentSource, SourceBytes};

/// One call warms so much of a file, so that its caller can show progress and be interrupted.
const WARM_STEP_BYTES: u64 = 512 << 20;
const WARMED_PARALLEL_MAX: usize = 64;

impl Files {
    /// See [`crate::Client::join_cache_group`]. The error is a sentence about the group.
    pub(crate) async fn join_group(&self, meta: &Meta, config: CacheGroupConfig) -> Result<(), String> {
        let staging = self.segments.staging.as_ref();
        if self.segments.group().is_some() {
            return Err("this client is in a group already".into());
        }
        if config.copies_staged {
            staging.ok_or("second copies need a staging folder")?.require_copies();
        }
        let info = meta.mount_info().await.map_err(|error| error.detail)?;
        let tenant = meta.pool().tenant().map(|tenant| tenant.to_string()).unwrap_or_default();
        let scope = format!("{}/{}/{tenant}/{}", info.cluster, info.incarnation.0, config.name);
        let access = config.access(meta.pool().tls());
        let network = meta.pool().member_network();
        let mut listener = None;
        let mut disk = None;
        if config.is_take_only {
            config.check_reach(&meta.addresses(), &access).await?;
            self.drop_pieces();
        } else {
            listener = Some(match &network {
                Some(network) => network.listen(),
                None => config.bind(&meta.addresses(), &access).await?,
            });
            disk = self.open_piece_disk(tenant).await;
        }
        let memory_bytes = config.held_memory_bytes(disk.is_some());
        let source = Arc::new(Segments { group: Arc::default(), ..self.segments.clone() });
        let held = HeldPieces::new(disk, memory_bytes);
        let group = CacheGroup::new(config, scope, access, network, held, source, meta.supervisor().clone());
        let membership = Membership { group: group.clone(), _stop: group.stop.clone().drop_guard() };
        group.share_buffers(*self.pressure.borrow(), self.budget.limit());
        if let Some((listener, address)) = listener {
            group.serve(listener, address, staging.is_some()).await;
        }
        group.join(meta.clone()).await.map_err(|error| error.detail)?;
        staging.iter().for_each(|staging| staging.enter_group(&group));
        self.segments.group.get_or_init(|| membership);
        Ok(())
    }

    async fn open_piece_disk(&self, tenant: String) -> Option<PieceDisk> {
        let cache = self.local.clone()?;
        let opened = spawn_blocking(move || PieceDisk::open(cache, &tenant)).await.ok()?;
        opened.inspect_err(|error| tracing::warn!(%error, "the cache group goes on without the local cache")).ok()
    }

    /// See [`crate::Client::drop_group_pieces`].
    pub(crate) fn drop_pieces(&self) {
        if let Some(cache) = self.local.clone() {
            spawn_blocking(move || {
                if let Err(error) = cache.delete_pieces() {
                    tracing::warn!(%error, "the pieces of an earlier cache group stay in the local cache");
                }
            });
        }
    }

    pub(crate) async fn leave_group(&self, meta: &Meta) {
        if let Some(group) = self.segments.group() {
            group.leave(meta).await;
        }
    }

    pub(crate) fn group_name(&self) -> Option<String> {
        Some(self.segments.group()?.config.name.to_string())
    }

    /// See [`crate::Client::warm_group`].
    pub(crate) async fn warm_group(&self, inode: InodeId, step: GroupWarmStep) -> Result<GroupWarmResult, FsError> {
        if !self.is_open(inode) {
            return Err(Errno::EBADF.into());
        }
        let begun = Instant::now().checked_sub(Duration::from_millis(step.running_ms)).ok_or(Errno::EINVAL)?;
        let page = self.metadata.content(inode, step.offset).await?;
        let mut end = page.attr.size;
        if let (Some(first), Some(last)) = (page.extents.first(), page.extents.last()) {
            let limit = first.offset.max(step.offset).saturating_add(WARM_STEP_BYTES);
            end = limit.min(if page.more { last.end() } else { end });
        }
        let mut pieces = BTreeMap::<PieceId, u64>::new();
        for part in page.extents.iter().filter_map(|extent| extent.clip(step.offset, end)) {
            let range = part.segment_offset..part.segment_offset + part.length;
            for range in (SegmentRead { segment: part.segment, range, is_near_end: false, is_direct: false }).pieces() {
                *pieces.entry(range.piece).or_default() += u64::from(range.end - range.start);
            }
        }
        let warm = |(piece, bytes)| async move {
            let is_held = self.warm_piece(inode, piece, begun, step.pin_seconds).await?;
            Ok::<u64, FsError>(if is_held { 0 } else { bytes })
        };
        let unheld: Vec<u64> =
            stream::iter(pieces).map(warm).buffer_unordered(WARMED_PARALLEL_MAX).try_collect().await?;
        Ok(GroupWarmResult { end, unheld_bytes: unheld.iter().sum() })
    }

    async fn warm_piece(
        &self,
        inode: InodeId,
        piece: PieceId,
        begun: Instant,
        pin_seconds: Option<u32>,
    ) -> Result<bool, FsError> {
        let group = self.segments.group().ok_or(Errno::ENODATA)?;
        let _permit = self.fetches.acquire(PIECE_BYTES).await;
        match group.warm(piece, begun, pin_seconds).await {
            WarmedPiece::Held { store_bytes } => {
                self.pay_read(inode, piece.segment, store_bytes.into()).await;
                Ok(true)
            }
            WarmedPiece::NoRoom => Ok(false),
            // The servers still have it in their log.
            WarmedPiece::StoreFailed if piece.segment.is_logged() => Ok(true),
            WarmedPiece::StoreFailed => Err(FsError::unavailable("a member of the cache group cannot read the store")),
        }
    }
}

fn read_of(range: PieceRange) -> SegmentRead {
    SegmentRead {
        segment: range.piece.segment,
        range: range.in_segment(),
        is_near_end: range.is_near_end,
        is_direct: true,
    }
}

/// The read has cached the length.
async fn with_length(store: &Store, segment: SegmentId, bytes: Bytes) -> Result<SourceBytes, SegmentError> {
    Ok(SourceBytes { bytes, segment_bytes: store.length(segment).await? })
}

impl SegmentSource for Segments {
    fn read_stored(&self, range: PieceRange) -> BoxFuture<'_, Result<SourceBytes, SegmentError>> {
        Box::pin(async move {
            let mut read = read_of(range);
            if !read.segment.is_foreign() {
                return with_length(&self.store, read.segment, self.fetch_stored(&read).await?.1).await;
            }
            let segment_bytes = self.foreign.describe(read.segment).await?.bytes;
            read.range.end = read.range.end.min(segment_bytes);
            Ok(SourceBytes { bytes: self.fetch_stored(&read).await?.1, segment_bytes })
        })
    }

    fn read_staged(&self, range: PieceRange) -> BoxFuture<'_, Option<SourceBytes>> {
        Box::pin(async move {
            let disk = self.disk(range.piece.segment)?;
            let (_, bytes) = read_blocks(disk, &read_of(range)).await.ok()?;
            with_length(disk, range.piece.segment, bytes).await.ok()
        })
    }

    fn is_staged(&self, segment: SegmentId) -> bool {
        self.disk(segment).is_some()
    }

    fn takes_copy(&self, object_bytes: u64) -> bool {
        self.staging.as_ref().is_some_and(|staging| staging.takes_copy(object_bytes))
    }

    fn keep_copy(&self, segment: SegmentId, object: Bytes, writer: MemberId) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Some(staging) = &self.staging else { return false };
            staging.keep_copy(segment, object, writer).await
        })
    }

    fn drop_copy(&self, segment: SegmentId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(staging) = &self.staging {
                staging.drop_copy(segment).await;
            }
        })
    }
}
