//! Reads and warms through the group: asks a piece's owner, and follows its redirect.
//!
//! Invariant: every block from another member is checked here.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use pando_metrics::Wait;
use pando_types::SegmentId;
use pando_types::cache_group::message::{
    AskedAs, BlockRequest, MemberAnswer, MemberRequest, PIECE_BYTES, PieceId, PieceRange, RetryCause, WarmOptions,
};
use tokio::time::Instant;

use super::CacheGroup;
use super::blocks::PieceBlocks;
use super::flights::{NoBlocks, Obtained, Stage};
use super::peer::GroupPeer;
use super::spread::FAN_OUT;

/// A read asks this many members in rank for a piece, and then the store.
const ASKED_MAX: usize = 3;
/// Fewer blocks are sent about as fast as a redirect.
const RELAYED_BLOCKS_MIN: usize = 2;

/// Whole blocks of a segment.
pub(crate) struct FetchedBlocks {
    pub(crate) start: u64,
    pub(crate) bytes: Bytes,
    /// How many bytes the store has sent for this read, to anybody.
    pub(crate) store_bytes: u64,
}

impl FetchedBlocks {
    /// The bytes of a range of the segment, as far as these blocks go. A small part is copied,
    /// because a cache that keeps it is not charged for the rest.
    pub(crate) fn slice(&self, range: Range<u64>) -> Bytes {
        let end = self.bytes.len().min((range.end - self.start) as usize);
        let part = self.bytes.slice((range.start - self.start) as usize..end);
        if part.len() < self.bytes.len() / 2 { Bytes::copy_from_slice(&part) } else { part }
    }
}

/// A read of the blocks around a range of a segment.
#[derive(Debug, Clone)]
pub(crate) struct SegmentRead {
    pub(crate) segment: SegmentId,
    pub(crate) range: Range<u64>,
    /// The data probably ends within the range.
    pub(crate) is_near_end: bool,
    /// No cache may answer.
    pub(crate) is_direct: bool,
}

impl SegmentRead {
    /// The parts of the range in each piece.
    pub(crate) fn pieces(&self) -> Vec<PieceRange> {
        let part = |index: u64| {
            let piece = PieceId { segment: self.segment, index: index.try_into().ok()? };
            let start = self.range.start.saturating_sub(piece.offset(0)) as u32;
            let end = PIECE_BYTES.min(self.range.end - piece.offset(0)) as u32;
            Some(PieceRange { piece, start, end, is_near_end: self.is_near_end }).filter(|range| range.is_valid())
        };
        (self.range.start / PIECE_BYTES..self.range.end.div_ceil(PIECE_BYTES)).map_while(part).collect()
    }
}

/// What has become of a piece that was to be warmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WarmedPiece {
    Held { store_bytes: u32 },
    NoRoom,
    StoreFailed,
}

impl CacheGroup {
    /// `None` if the caller must ask the store.
    pub(crate) fn read<'a>(self: &'a Arc<Self>, read: &'a SegmentRead) -> BoxFuture<'a, Option<FetchedBlocks>> {
        // Boxed, so that the reads of a client without a group stay small.
        Box::pin(self.read_pieces(read))
    }

    async fn read_pieces(self: &Arc<Self>, read: &SegmentRead) -> Option<FetchedBlocks> {
        let pieces = read.pieces();
        let first = pieces.first()?;
        let start = first.piece.offset(first.blocks().start);
        let mut parts = Vec::new();
        let mut store_bytes = 0;
        let reads = join_all(pieces.into_iter().map(|range| self.read_piece(range, read.is_direct)));
        for obtained in Wait::CacheGroup.during(reads).await {
            let obtained = obtained?;
            self.segment_bytes.insert(read.segment, obtained.blocks.checks.segment_bytes);
            store_bytes += u64::from(obtained.store_bytes);
            parts.push(obtained.blocks.bytes.clone());
            if obtained.blocks.ends_segment() {
                break;
            }
        }
        let bytes = if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() };
        let needed = if read.is_near_end { read.range.start + 1 } else { read.range.end };
        (start + bytes.len() as u64 >= needed).then_some(FetchedBlocks { start, bytes, store_bytes })
    }

    async fn read_piece(self: &Arc<Self>, range: PieceRange, is_direct: bool) -> Option<Obtained> {
        if !is_direct && let Some(obtained) = self.ask_in_rank(range).await {
            return Some(obtained);
        }
        let obtained = self.ask_stagers(range).await?;
        self.counters.count_read(&obtained, false);
        Some(obtained)
    }

    async fn ask_in_rank(self: &Arc<Self>, range: PieceRange) -> Option<Obtained> {
        let members = self.members();
        let mut role = AskedAs::Owner;
        for peer in members.owners(range.piece).take(ASKED_MAX) {
            let is_own = peer.process == self.process;
            let result = if is_own {
                self.obtain(range, role).await.map(|(obtained, _)| obtained)
            } else if role == AskedAs::FormerOwner {
                self.ask_blocks(peer, self.request(range, role)).await
            } else {
                self.ask_owner(peer, self.request(range, role)).await
            };
            match result {
                Ok(obtained) => {
                    self.counters.count_read(&obtained, is_own);
                    return Some(obtained);
                }
                Err(_) if role == AskedAs::FormerOwner => return None,
                // The next in rank may have been warmed in its place.
                Err(NoBlocks::StoreFailed) => role = AskedAs::FormerOwner,
                Err(NoBlocks::Declined) => role = AskedAs::Second,
                Err(NoBlocks::Silent | NoBlocks::Damaged) => {}
            }
        }
        None
    }

    pub(super) fn request(&self, range: PieceRange, role: AskedAs) -> BlockRequest {
        BlockRequest { range, role, rack: self.config.rack_hash(), relay: None, retry: None }
    }

    async fn ask_owner(
        self: &Arc<Self>,
        owner: &Arc<GroupPeer>,
        mut request: BlockRequest,
    ) -> Result<Obtained, NoBlocks> {
        let range = request.range;
        let members = self.members();
        if members.peers.len() > FAN_OUT as usize
            && range.blocks().len() >= RELAYED_BLOCKS_MIN
            && !self.is_under_pressure()
        {
            request.relay = self.own_id();
        }
        let flight = request.relay.map(|_| self.flights.lock().begin(self, range, Stage::AT_OWNER));
        let mut result = match self.ask(owner, MemberRequest::Read(request), &[]).await {
            Some((MemberAnswer::Redirect { to, position }, _)) => {
                flight.iter().for_each(|flight| flight.enter(Stage(position)));
                if let Some(relay) = members.find(to)
                    && let Ok(obtained) = self.ask_blocks(relay, self.request(range, AskedAs::Relay { position })).await
                {
                    Ok(obtained)
                } else {
                    self.ask_blocks(owner, BlockRequest { retry: Some(RetryCause::RelayFailed), ..request }).await
                }
            }
            answer => check(range, answer),
        };
        if matches!(result, Err(NoBlocks::Damaged)) {
            result = self.ask_blocks(owner, BlockRequest { retry: Some(RetryCause::Damage), ..request }).await;
        }
        match (&result, flight) {
            (Ok(obtained), Some(flight)) => {
                flight.end(result.clone());
                flight.keep(obtained.blocks.bytes.len());
            }
            (Err(NoBlocks::Damaged), _) => self.skip(owner, &std::io::Error::other("it sends damaged bytes")),
            _ => {}
        }
        result
    }

    pub(super) async fn ask_blocks(
        self: &Arc<Self>,
        peer: &Arc<GroupPeer>,
        request: BlockRequest,
    ) -> Result<Obtained, NoBlocks> {
        check(request.range, self.ask(peer, MemberRequest::Read(request), &[]).await)
    }

    /// The next in rank has owned the piece before this member came, or while it was away.
    pub(super) async fn ask_former_owner(self: &Arc<Self>, range: PieceRange) -> Option<Obtained> {
        let next = self.members().owners(range.piece).skip_while(|peer| peer.process != self.process).nth(1)?.clone();
        self.ask_blocks(&next, self.request(range, AskedAs::FormerOwner)).await.ok()
    }

    /// Makes a member hold a piece. `begun` is the start of the whole run.
    pub(crate) async fn warm(
        self: &Arc<Self>,
        piece: PieceId,
        begun: Instant,
        pin_seconds: Option<u32>,
    ) -> WarmedPiece {
        // Small files share their pieces.
        if self.warmed.find(&piece).is_some_and(|(at, pin)| at > begun && pin == pin_seconds) {
            return WarmedPiece::Held { store_bytes: 0 };
        }
        // Any of them may have the pin that is to be removed.
        let asks_all = pin_seconds == Some(0);
        let members = self.members();
        let mut outcome = WarmedPiece::NoRoom;
        for peer in members.owners(piece).take(if asks_all { usize::MAX } else { 2 }) {
            let options = WarmOptions { running_ms: begun.elapsed().as_millis() as u64, pin_seconds };
            match self.warm_at(peer, piece, options).await {
                Ok(store_bytes) => outcome = WarmedPiece::Held { store_bytes },
                Err(NoBlocks::StoreFailed) => {
                    outcome = WarmedPiece::StoreFailed;
                    continue;
                }
                Err(_) => continue,
            }
            self.warmed.insert(piece, (Instant::now(), pin_seconds));
            if !asks_all {
                break;
            }
        }
        outcome
    }

    async fn warm_at(
        self: &Arc<Self>,
        peer: &Arc<GroupPeer>,
        piece: PieceId,
        options: WarmOptions,
    ) -> Result<u32, NoBlocks> {
        if peer.process == self.process {
            return self.warm_own(piece, options).await;
        }
        match self.ask(peer, MemberRequest::Warm(piece, options), &[]).await {
            Some((MemberAnswer::Warmed { store_bytes }, _)) => Ok(store_bytes),
            Some((MemberAnswer::StoreFailed, _)) => Err(NoBlocks::StoreFailed),
            _ => Err(NoBlocks::Declined),
        }
    }

    /// Counts bytes that a read has fetched from the store itself.
    pub(crate) fn count_fallback(&self, bytes: usize) {
        self.counters.missed_bytes.fetch_add(bytes as u64, Relaxed);
    }
}

fn check(range: PieceRange, answer: Option<(MemberAnswer, Bytes)>) -> Result<Obtained, NoBlocks> {
    match answer.ok_or(NoBlocks::Silent)? {
        (MemberAnswer::Blocks { checks, store_bytes }, bytes) => {
            let store_bytes = store_bytes.min(bytes.len() as u32);
            let blocks = PieceBlocks { piece: range.piece, first: range.blocks().start, checks, bytes };
            if blocks.is_intact() { Ok(Obtained { blocks, store_bytes }) } else { Err(NoBlocks::Damaged) }
        }
        (MemberAnswer::StoreFailed, _) => Err(NoBlocks::StoreFailed),
        _ => Err(NoBlocks::Declined),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_slice_does_not_keep_its_blocks_in_memory() {
        let bytes = Bytes::from_iter((0..=u8::MAX).cycle().take(1 << 16));
        let fetched = FetchedBlocks { start: 1 << 16, bytes, store_bytes: 0 };
        let line = fetched.slice(65_540..65_543);
        assert_eq!(line[..], [4, 5, 6]);
        assert!(fetched.bytes.is_unique());
    }
}
