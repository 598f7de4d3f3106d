//! Finds the blocks that this member is asked for: held, on their way, or else in the store.
//!
//! Invariant: requests that miss the same blocks share one fetch, which outlasts them.

use std::ops::Range;
use std::sync::Arc;

use pando_types::cache_group::message::{AskedAs, BLOCK_BYTES, PIECE_BYTES, PieceId, PieceRange, WarmOptions};

use super::CacheGroup;
use super::blocks::{PieceBlocks, mask};
use super::flights::{Flight, FlightGuard, NoBlocks, Obtained, Stage};
use super::held::{HeldPiece, PieceReservation};
use crate::memory::budget::{MemoryGrant, Purpose};
use crate::memory::pressure::Level;

#[derive(Clone)]
enum BlockSource {
    Held(Arc<HeldPiece>),
    Shared(Arc<Flight>),
    /// A flight that this request has started.
    Fetched(Arc<Flight>),
}

impl CacheGroup {
    /// The blocks, and the memory that stands for them while they are sent.
    pub(super) async fn obtain(
        self: &Arc<Self>,
        range: PieceRange,
        role: AskedAs,
    ) -> Result<(Obtained, MemoryGrant), NoBlocks> {
        let stage = match role {
            AskedAs::Stager => return self.obtain_staged(range).await,
            _ if self.is_critical() => return Err(NoBlocks::Declined),
            AskedAs::FormerOwner => Stage::AT_FORMER_OWNER,
            AskedAs::Owner | AskedAs::Second => Stage::AT_OWNER,
            AskedAs::Relay { position } => Stage(position),
        };
        match self.gather(range, self.plan(range, role, stage)?, stage).await {
            // The piece is dropped, so the next plan fetches it.
            Err(NoBlocks::Damaged) => self.gather(range, self.plan(range, role, stage)?, stage).await,
            result => result,
        }
    }

    pub(super) fn is_critical(&self) -> bool {
        *self.level.lock() == Level::Critical
    }

    async fn obtain_staged(&self, range: PieceRange) -> Result<(Obtained, MemoryGrant), NoBlocks> {
        if !self.source.is_staged(range.piece.segment) {
            return Err(NoBlocks::Declined);
        }
        let memory = self.take_memory(Purpose::Read, block_bytes(range)).await?;
        let found = self.source.read_staged(range).await.ok_or(NoBlocks::Declined)?;
        Ok((
            Obtained { blocks: PieceBlocks::of_source(range.piece, range.blocks().start, found), store_bytes: 0 },
            memory,
        ))
    }

    /// Splits the blocks by their sources, and starts one fetch for all that have none.
    fn plan(
        self: &Arc<Self>,
        range: PieceRange,
        role: AskedAs,
        stage: Stage,
    ) -> Result<Vec<(Range<u32>, BlockSource)>, NoBlocks> {
        // A flight leaves this table only after its blocks are held, so one of the two is found.
        let mut flights = self.flights.lock();
        let mut sources = Vec::from_iter(self.held.find(range).map(|held| (held.covered(), BlockSource::Held(held))));
        let shared = flights.usable(range.piece, stage);
        sources.extend(shared.map(|flight| (mask(flight.range.blocks()), BlockSource::Shared(flight.clone()))));
        let missing = sources.iter().fold(mask(range.blocks()), |missing, (covered, _)| missing & !covered);
        if missing != 0 {
            let span = range.within(missing.trailing_zeros()..u64::BITS - missing.leading_zeros());
            let reservation = self.admit(span, role)?;
            let guard = flights.begin(self, span, Stage::AT_FORMER_OWNER);
            drop(flights);
            sources.insert(0, (mask(span.blocks()), BlockSource::Fetched(guard.flight.clone())));
            self.spawn(self.clone().fetch(guard, reservation));
        }
        let mut parts = Vec::new();
        let mut left = range.blocks();
        while !left.is_empty() {
            let runs = sources.iter().rev().map(|(covered, source)| ((covered >> left.start).trailing_ones(), source));
            let (run, source) = runs.max_by_key(|(run, _)| *run).expect("each block has a source");
            let end = left.end.min(left.start + run);
            parts.push((left.start..end, source.clone()));
            left.start = end;
        }
        Ok(parts)
    }

    /// Decides whether missing blocks are fetched, and whether they are then held.
    fn admit(&self, range: PieceRange, role: AskedAs) -> Result<Option<PieceReservation>, NoBlocks> {
        if !matches!(role, AskedAs::Owner | AskedAs::Second) {
            return Err(NoBlocks::Declined);
        }
        if self.store_progress.is_stuck() {
            return Err(NoBlocks::StoreFailed);
        }
        let reservation = if self.is_under_pressure() { None } else { self.held.reserve_missed(range) };
        if reservation.is_none() && role == AskedAs::Owner {
            return Err(NoBlocks::Declined);
        }
        Ok(reservation)
    }

    async fn gather(
        &self,
        range: PieceRange,
        parts: Vec<(Range<u32>, BlockSource)>,
        stage: Stage,
    ) -> Result<(Obtained, MemoryGrant), NoBlocks> {
        for (_, source) in &parts {
            if let BlockSource::Shared(flight) | BlockSource::Fetched(flight) = source {
                // Its error counts below, unless the segment ends before it.
                let _ = self.store_progress.unless_stuck(flight.wait(stage)).await.ok_or(NoBlocks::StoreFailed)?;
            }
        }
        let memory = self.take_memory(Purpose::Read, block_bytes(range)).await?;
        let mut found: Vec<PieceBlocks> = Vec::new();
        let mut store_bytes = 0;
        for (blocks, source) in parts {
            if found.last().is_some_and(PieceBlocks::ends_segment) {
                break;
            }
            found.push(match &source {
                BlockSource::Held(held) => self.held.read(held, blocks).await?,
                BlockSource::Shared(flight) | BlockSource::Fetched(flight) => {
                    let arrived = flight.wait(Stage::AT_STORE).await?;
                    if matches!(source, BlockSource::Fetched(_)) {
                        store_bytes = arrived.store_bytes;
                    }
                    arrived.blocks.slice(blocks).ok_or(NoBlocks::StoreFailed)?
                }
            });
        }
        Ok((Obtained { blocks: PieceBlocks::join(found).expect("a range has a block"), store_bytes }, memory))
    }

    async fn fetch(self: Arc<Self>, guard: FlightGuard, reservation: Option<PieceReservation>) {
        let Ok(memory) = self.take_memory(Purpose::Buffer, block_bytes(guard.flight.range)).await else { return };
        let result = self.fetch_from_anywhere(&guard).await;
        guard.end(result.clone());
        let Ok(Obtained { blocks, .. }) = result else { return };
        let bytes = blocks.bytes.len();
        if let Some(reservation) = reservation
            && reservation.write(blocks, None).await
        {
            return;
        }
        drop(memory);
        guard.keep(bytes);
    }

    async fn fetch_from_anywhere(self: &Arc<Self>, guard: &FlightGuard) -> Result<Obtained, NoBlocks> {
        let range = guard.flight.range;
        if let Some(obtained) = self.ask_former_owner(range).await {
            return Ok(obtained);
        }
        guard.enter(Stage::AT_STORE);
        if let Ok((obtained, _)) = self.obtain_staged(range).await {
            return Ok(obtained);
        }
        if let Some(obtained) = self.ask_stagers(range).await {
            return Ok(obtained);
        }
        let _running = self.store_progress.begin();
        let found = self.source.read_stored(range).await.map_err(|_| NoBlocks::StoreFailed)?;
        let store_bytes = found.bytes.len() as u32;
        Ok(Obtained { blocks: PieceBlocks::of_source(range.piece, range.blocks().start, found), store_bytes })
    }

    /// Makes this member hold a whole piece. Returns the bytes that the store has sent.
    pub(super) async fn warm_own(self: &Arc<Self>, piece: PieceId, options: WarmOptions) -> Result<u32, NoBlocks> {
        let range = PieceRange { piece, start: 0, end: PIECE_BYTES as u32, is_near_end: true };
        if options.pin_seconds == Some(0) {
            self.held.unpin(piece).await;
            return Ok(0);
        }
        if self.is_under_pressure() {
            return Err(NoBlocks::Declined);
        }
        let mut store_bytes = 0;
        // Reading a held piece may show that it is damaged, which ends the first reservation.
        for _ in 0..2 {
            let reservation = self.held.reserve_warmed(piece, options).ok_or(NoBlocks::Declined)?;
            let (obtained, _memory) = self.obtain(range, AskedAs::Second).await?;
            store_bytes += obtained.store_bytes;
            if reservation.write(obtained.blocks, options.pin_seconds).await {
                return Ok(store_bytes);
            }
        }
        Err(NoBlocks::Declined)
    }
}

fn block_bytes(range: PieceRange) -> u64 {
    range.blocks().len() as u64 * BLOCK_BYTES
}
