//! Blocks that are on their way to this member, or have just arrived. Requests for them share them.
//!
//! Invariant: a request waits only for a flight of a lower [`Stage`] than its own. So members never
//! wait for each other in a circle, even if their lists differ.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use pando_types::cache_group::message::{BLOCK_BYTES, PieceId, PieceRange};
use tokio::sync::watch;
use tokio::time::Instant;

use super::CacheGroup;
use super::blocks::PieceBlocks;
use crate::memory::budget::{MemoryGrant, Purpose};

/// How long blocks that are not held stay for later askers, while memory is free.
const KEEP_TIME: Duration = Duration::from_secs(60);
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(30);

/// How far from the store a flight or a request is. Positions in a tree lie above these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stage(pub u64);

impl Stage {
    pub const AT_STORE: Stage = Stage(0);
    pub const AT_FORMER_OWNER: Stage = Stage(1);
    pub const AT_OWNER: Stage = Stage(2);
}

/// Why a member has given no blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoBlocks {
    Declined,
    StoreFailed,
    Silent,
    Damaged,
}

#[derive(Clone)]
pub(super) struct Obtained {
    pub blocks: PieceBlocks,
    pub store_bytes: u32,
}

enum FlightState {
    Running(Stage),
    Ended(Result<Obtained, NoBlocks>),
}

pub(super) struct Flight {
    pub range: PieceRange,
    state: watch::Sender<FlightState>,
}

#[derive(Default)]
pub(super) struct Flights {
    by_piece: HashMap<PieceId, Vec<Arc<Flight>>>,
    /// Those that have arrived, the oldest first.
    kept: VecDeque<(Instant, Arc<Flight>, MemoryGrant)>,
}

/// Held by the task that gets the blocks. When it is dropped, the flight ends.
pub(super) struct FlightGuard {
    group: Arc<CacheGroup>,
    pub flight: Arc<Flight>,
    memory: Option<MemoryGrant>,
}

impl Flight {
    pub async fn wait(&self, own: Stage) -> Result<Obtained, NoBlocks> {
        let mut state = self.state.subscribe();
        match state.wait_for(|state| !matches!(state, FlightState::Running(stage) if *stage < own)).await.as_deref() {
            Ok(FlightState::Ended(result)) => result.clone(),
            _ => Err(NoBlocks::Declined),
        }
    }
}

impl Flights {
    /// The flights of a piece that a request of this stage may use.
    pub fn usable(&self, piece: PieceId, own: Stage) -> impl Iterator<Item = &Arc<Flight>> {
        self.by_piece.get(&piece).into_iter().flatten().filter(move |flight| match &*flight.state.borrow() {
            FlightState::Running(stage) => *stage < own,
            FlightState::Ended(result) => result.is_ok(),
        })
    }

    /// The guard locks this table when it is dropped.
    pub fn begin(&mut self, group: &Arc<CacheGroup>, range: PieceRange, stage: Stage) -> FlightGuard {
        let flight = Arc::new(Flight { range, state: watch::Sender::new(FlightState::Running(stage)) });
        self.by_piece.entry(range.piece).or_default().push(flight.clone());
        FlightGuard { group: group.clone(), flight, memory: None }
    }

    fn remove(&mut self, flight: &Arc<Flight>) {
        let all = self.by_piece.entry(flight.range.piece).or_default();
        all.retain(|other| !Arc::ptr_eq(other, flight));
        if all.is_empty() {
            self.by_piece.remove(&flight.range.piece);
        }
    }

    /// Returns false if none is kept.
    pub fn drop_oldest(&mut self) -> bool {
        let Some((_, flight, _)) = self.kept.pop_front() else { return false };
        self.remove(&flight);
        true
    }

    pub fn drop_expired(&mut self) {
        while self.kept.front().is_some_and(|(arrived, ..)| arrived.elapsed() > KEEP_TIME) {
            self.drop_oldest();
        }
    }
}

impl FlightGuard {
    pub fn enter(&self, stage: Stage) {
        self.flight.state.send_replace(FlightState::Running(stage));
    }

    pub fn end(&self, result: Result<Obtained, NoBlocks>) {
        self.flight.state.send_replace(FlightState::Ended(result));
    }

    /// Keeps the blocks that have arrived, if there is memory for them.
    pub fn keep(mut self, bytes: usize) {
        if !self.group.is_under_pressure() {
            self.memory = self.group.try_take_memory(Purpose::Buffer, (bytes as u64).next_multiple_of(BLOCK_BYTES));
        }
    }
}

impl Drop for FlightGuard {
    fn drop(&mut self) {
        let is_running = matches!(*self.flight.state.borrow(), FlightState::Running(_));
        if is_running {
            self.end(Err(NoBlocks::Declined));
        }
        let mut flights = self.group.flights.lock();
        match self.memory.take() {
            Some(memory) if !self.group.budget.is_short() => {
                flights.kept.push_back((Instant::now(), self.flight.clone(), memory))
            }
            _ => flights.remove(&self.flight),
        }
    }
}

impl CacheGroup {
    /// Drops kept blocks to make room.
    fn try_take_memory(&self, purpose: Purpose, bytes: u64) -> Option<MemoryGrant> {
        loop {
            let memory = self.budget.try_take(purpose, bytes);
            if memory.is_some() || !self.flights.lock().drop_oldest() {
                return memory;
            }
        }
    }

    /// Whoever has memory for [`Purpose::Read`] must not wait for another member's memory.
    pub(super) async fn take_memory(&self, purpose: Purpose, bytes: u64) -> Result<MemoryGrant, NoBlocks> {
        match self.try_take_memory(purpose, bytes) {
            Some(memory) => Ok(memory),
            None => self.budget.take(purpose, bytes, MEMORY_WAIT_MAX).await.map_err(|_| NoBlocks::Declined),
        }
    }
}
