//! Scans all shards at the same time, preferring followers.
//!
//! Invariants: each slot is scanned once, also if its shard splits or merges. A scan sees the
//! changes that the servers had before it began, and may see later ones. It recalls no delegation.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use pando_types::request::{
    AppliedIndex, Ask, InodeSum, NameRow, ReadApplied, ScanCursor, ScanFilter, ScanNames, ScanPage, SumInodes,
};
use pando_types::shard_map::ShardMap;
use pando_types::{Errno, ErrorKind, FsError, InodeId, ShardId, SlotId};

use super::Meta;

/// The ranges of slots that are scanned at the same time.
const RANGES_AT_ONCE: usize = 8;
/// A node reads this many pages at a time.
const RANGES_MIN: u32 = 4;
/// Most directories have the slots up to here. This only balances the parts of a scan.
const USED_SLOT_MAX: u32 = 1024;
/// A page is read at the lowest priority, so a busy node may take this long.
const PAGE_TIME_MAX: Duration = Duration::from_secs(20);
/// How long a shard's leader is searched before the map is read again.
const ROUTE_TIME_MAX: Duration = Duration::from_secs(3);
/// The pause before the map is read again, while a shard splits.
const SPLIT_PAUSE: Duration = Duration::from_millis(100);

/// The progress through one range of slots.
struct RangeScan {
    map: ShardMap,
    next: Option<ScanCursor>,
    applied: HashMap<ShardId, AppliedIndex>,
    /// After a follower has failed, the leader reads the rest.
    asks_follower: bool,
}

/// A cursor for each range of the map. Few ranges are cut into parts, to use several processors.
fn first_cursors(map: &ShardMap) -> Vec<ScanCursor> {
    let (parts, mut cursors) = (RANGES_MIN.div_ceil(map.ranges.len().max(1) as u32), Vec::new());
    for range in &map.ranges {
        let step = (range.last.0.min(USED_SLOT_MAX) + 1).saturating_sub(range.first.0) / parts;
        let parts = if step == 0 { 1 } else { parts };
        cursors.extend((0..parts).map(|part| {
            let first = range.first.0 + part * step;
            let last_slot = if part + 1 == parts { range.last } else { SlotId(first + step - 1) };
            ScanCursor { inode: InodeId::new(SlotId(first), 0), after: None, last_slot }
        }));
    }
    cursors
}

impl Meta {
    /// Pages of the names that pass the filter, in no order. See [`ScanNames`] for the flags. The
    /// stream makes progress only while it is polled. It checks no file permissions.
    pub fn scan_names(
        &self,
        filter: ScanFilter,
        notes: bool,
        storage: bool,
    ) -> BoxStream<'static, Result<Vec<NameRow>, FsError>> {
        self.scan(move |applied, cursor| ScanNames {
            applied,
            cursor,
            filter: filter.clone(),
            notes,
            storage,
            incomplete: Vec::new(),
        })
    }

    /// Reads the inodes of rows that [`Meta::scan_names`] gave without, and applies the filter.
    pub async fn complete_names(
        &self,
        mut rows: Vec<NameRow>,
        filter: ScanFilter,
        notes: bool,
        storage: bool,
    ) -> Result<Vec<NameRow>, FsError> {
        rows.sort_by_key(|row| row.inode);
        let slots = rows.chunk_by(|a, b| a.inode.slot() == b.inode.slot());
        let batches: Vec<Vec<NameRow>> =
            slots.flat_map(|slot| slot.chunks(pando_types::limits::NOTES_PER_COMMAND_MAX)).map(<[_]>::to_vec).collect();
        let (map, filter) = (&self.shard_map().await?, &filter);
        let pages = stream::iter(batches).map(|batch| async move {
            let cursor = ScanCursor { inode: batch[0].inode, after: None, last_slot: batch[0].inode.slot() };
            let mut scan = RangeScan { map: map.clone(), next: None, applied: HashMap::new(), asks_follower: true };
            let request = |applied, cursor| {
                let (filter, incomplete) = (filter.clone(), batch.clone());
                ScanNames { applied, cursor, filter, notes, storage, incomplete }
            };
            self.scan_page(&mut scan, cursor, &request).await.map(|page| page.rows)
        });
        pages.buffer_unordered(RANGES_AT_ONCE).boxed().try_concat().await
    }

    /// The id that an inode of a snapshot has, or had, in the live tree.
    #[doc(hidden)]
    pub fn live_inode(&self, number: InodeId) -> InodeId {
        self.decode_snapshot_inode(number).map_or(number, |(_, inode)| inode)
    }

    /// Pages of sums over all inodes, like [`Meta::scan_names`].
    pub fn sum_inodes(&self, by_directory: bool) -> BoxStream<'static, Result<Vec<InodeSum>, FsError>> {
        self.scan(move |applied, cursor| SumInodes { applied, cursor, by_directory })
    }

    fn scan<T: Send + 'static, R: Ask<Answer = ScanPage<T>> + Clone + Send + Sync + 'static>(
        &self,
        request: impl Fn(AppliedIndex, ScanCursor) -> R + Clone + Send + Sync + 'static,
    ) -> BoxStream<'static, Result<Vec<T>, FsError>> {
        let meta = self.clone();
        let ranges = async move {
            let map = meta.shard_map().await?;
            let ranges = stream::iter(first_cursors(&map)).map(move |cursor| {
                let next = Some(cursor);
                let scan = RangeScan { map: map.clone(), next, applied: HashMap::new(), asks_follower: true };
                let pages =
                    stream::try_unfold((meta.clone(), request.clone(), scan), |(meta, request, mut scan)| async move {
                        let Some(cursor) = scan.next.take() else { return Ok(None) };
                        let page = meta.scan_page(&mut scan, cursor, &request).await?;
                        scan.next = page.next;
                        Ok::<_, FsError>(Some((page.rows, (meta, request, scan))))
                    });
                pages.boxed()
            });
            Ok::<_, FsError>(ranges.flatten_unordered(RANGES_AT_ONCE))
        };
        stream::once(ranges).try_flatten().boxed()
    }

    async fn scan_page<R: Ask + Clone>(
        &self,
        scan: &mut RangeScan,
        cursor: ScanCursor,
        request: &impl Fn(AppliedIndex, ScanCursor) -> R,
    ) -> Result<R::Answer, FsError> {
        let (connection, slot) = (self.connection(), cursor.inode.slot());
        let deadline = connection.deadline() + PAGE_TIME_MAX;
        loop {
            let shard = scan.map.shard_of(slot).ok_or_else(|| FsError::bug("the shard map has a gap"))?.clone();
            let applied = match scan.applied.get(&shard.id) {
                Some(applied) => Ok(*applied),
                None => {
                    let (request, until) = (ReadApplied { shard: shard.id }, Instant::now() + ROUTE_TIME_MAX);
                    connection.call_patiently(slot, request, ROUTE_TIME_MAX, until).await
                }
            };
            let applied = match applied {
                // After a split, the slot leads to a node that does not lead the shard of this map.
                Err(error) if matches!(error.kind, ErrorKind::Unavailable) && Instant::now() < deadline => {
                    tokio::time::sleep(SPLIT_PAUSE).await;
                    scan.map = self.shard_map().await?;
                    continue;
                }
                applied => applied?,
            };
            scan.applied.insert(shard.id, applied);
            let request = request(applied, cursor.clone());
            let followers: Vec<_> = shard.replicas.iter().filter(|node| Some(**node) != shard.leader).collect();
            let follower = followers.get(shard.id.0 as usize % followers.len().max(1));
            if let Some(address) = follower.and_then(|node| scan.map.address_of(**node)).filter(|_| scan.asks_follower)
            {
                let mut message = connection.message(request.clone());
                message.cluster = connection.router.cluster();
                let answer = connection.router.call(address, &message, PAGE_TIME_MAX).await;
                match answer.ok().and_then(|answer| answer.answer_to::<R>().ok()) {
                    Some(page) => return Ok(page),
                    None => scan.asks_follower = false,
                }
            }
            match connection.call_patiently(slot, request, PAGE_TIME_MAX, deadline).await {
                Err(error)
                    if (error.errno == Errno::ESTALE || error.is_shard_merged()) && Instant::now() < deadline => {}
                answer => return answer,
            }
            tokio::time::sleep(SPLIT_PAUSE).await;
            scan.map = self.shard_map().await?;
            // This finds the leader again.
            scan.applied.clear();
        }
    }
}
