//! Joins a cache group, and warms it with a file.
//!
//! Not here: the group itself (`group.rs`), and what a member serves (`segments/grouped.rs`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_metaclient::Meta;
use pando_types::cache_group::message::{PIECE_BYTES, PieceId};
use pando_types::pando_attributes::{GroupWarmResult, GroupWarmStep};
use pando_types::{Errno, FsError, InodeId};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::file::Files;
use crate::group::CacheGroup;
use crate::group::config::CacheGroupConfig;
use crate::group::held::HeldPieces;
use crate::group::held::disk::PieceDisk;
use crate::group::read::{SegmentRead, WarmedPiece};
use crate::segments::Membership;

const LOG_TARGET: &str = "pando_client::file::segments::grouped";
/// One call warms so much of a file, so that its caller can show progress and be interrupted.
const WARM_STEP_BYTES: u64 = 512 << 20;
const WARMED_PARALLEL_MAX: usize = 64;
/// While this client can read the store, the members get about a minute to notice that it is back.
const WARM_PAUSE_FIRST: Duration = Duration::from_secs(1);
const WARM_PAUSE_MAX: Duration = Duration::from_secs(32);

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
        let source = self.segments.group_source();
        let held = HeldPieces::new(disk, memory_bytes);
        let group = CacheGroup::new(config, scope, access, network, held, source, meta.supervisor().clone());
        let membership = Membership::new(&group);
        group.share_buffers(*self.pressure.borrow(), self.budget.limit());
        if let Some((listener, address)) = listener {
            group.serve(listener, address, staging.is_some()).await;
        }
        group.join(meta.clone()).await.map_err(|error| error.detail)?;
        self.segments.enter_group(membership);
        Ok(())
    }

    async fn open_piece_disk(&self, tenant: String) -> Option<PieceDisk> {
        let cache = self.local.clone()?;
        let opened = spawn_blocking(move || PieceDisk::open(cache, &tenant)).await.ok()?;
        opened
            .inspect_err(
                |error| tracing::warn!(target: LOG_TARGET, %error, "the cache group goes on without the local cache"),
            )
            .ok()
    }

    /// See [`crate::Client::drop_group_pieces`].
    pub(crate) fn drop_pieces(&self) {
        if let Some(cache) = self.local.clone() {
            spawn_blocking(move || {
                if let Err(error) = cache.delete_pieces() {
                    tracing::warn!(target: LOG_TARGET, %error, "the pieces of an earlier cache group stay in the local cache");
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
        let mut pause = WARM_PAUSE_FIRST;
        loop {
            let permit = self.fetches.acquire(PIECE_BYTES).await;
            match group.warm(piece, begun, pin_seconds).await {
                WarmedPiece::Held { store_bytes } => {
                    self.pay_read(inode, piece.segment, store_bytes.into()).await;
                    return Ok(true);
                }
                WarmedPiece::NoRoom => return Ok(false),
                // The servers still have it in their log.
                WarmedPiece::StoreFailed if piece.segment.is_logged() => return Ok(true),
                WarmedPiece::StoreFailed if pause > WARM_PAUSE_MAX => {
                    return Err(FsError::unavailable("a member of the cache group cannot read the store"));
                }
                WarmedPiece::StoreFailed => {}
            }
            // A member does not say why it has failed. This client's own reads wait through an
            // outage, which must not hold up other fetches, and find a permanent error.
            drop(permit);
            self.segments.try_stored(piece, 1).await?;
            let permit = self.fetches.acquire(PIECE_BYTES).await;
            self.segments.try_stored(piece, PIECE_BYTES).await?;
            drop(permit);
            tokio::time::sleep(pause).await;
            pause *= 2;
        }
    }
}
