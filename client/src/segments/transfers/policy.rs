//! The pure policy that sizes a window of transfers by trying: it doubles or halves the window, and
//! keeps the change if the rate justifies it.
//!
//! The rate of a full window is its size divided by the time of a transfer (Little's law).
//! Invariant: the limit stays within its range.

use std::ops::RangeInclusive;
use std::time::Duration;

/// A doubled window must raise the rate by this factor.
const GAIN_MIN: f64 = 1.2;
/// A halved window must keep this part of the rate.
const KEPT_MIN: f64 = 0.92;
/// The rounds between two tries. A failed try then costs a few percent of the rate.
const HOLD_ROUNDS: u32 = 12;
/// If the first transfers take longer, the first window is probably too large for the network.
const TRANSFER_SECONDS_MAX: f64 = 5.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Up,
    Down,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// The limit stays for some rounds, and the next try goes in this direction.
    Holding { rounds: u32, next: Direction },
    /// The limit has just been changed from one that gave this rate.
    Trying { direction: Direction, old_limit: u32, old_rate: f64 },
}

/// The limit of a window, in units.
#[derive(Debug)]
pub(super) struct WindowPolicy {
    limit: u32,
    range: RangeInclusive<u32>,
    phase: Phase,
    /// A round measures the transfers that begin in it, until they add up to half of the limit.
    round: u64,
    units: u32,
    unit_seconds: f64,
}

impl WindowPolicy {
    pub(super) fn new(limit: u32, range: RangeInclusive<u32>) -> WindowPolicy {
        let phase = Phase::Holding { rounds: 0, next: Direction::Up };
        WindowPolicy { limit, range, phase, round: 0, units: 0, unit_seconds: 0.0 }
    }

    pub(super) fn limit(&self) -> u32 {
        self.limit
    }

    pub(super) fn round(&self) -> u64 {
        self.round
    }

    /// Records a transfer that began in `round`, and has ended while the window was full.
    pub(super) fn record(&mut self, round: u64, units: u32, took: Duration) {
        if round != self.round {
            return;
        }
        self.units += units;
        self.unit_seconds += f64::from(units) * took.as_secs_f64();
        if self.units < self.limit / 2 {
            return;
        }
        let rate = f64::from(self.limit) * f64::from(self.units) / self.unit_seconds;
        if self.round == 0 && self.unit_seconds / f64::from(self.units) > TRANSFER_SECONDS_MAX {
            self.phase = Phase::Holding { rounds: 0, next: Direction::Down };
        }
        self.round += 1;
        self.units = 0;
        self.unit_seconds = 0.0;
        self.end_round(rate);
        debug_assert!(self.range.contains(&self.limit));
    }

    fn end_round(&mut self, rate: f64) {
        match self.phase {
            Phase::Holding { rounds: 0, next } => self.try_direction(next, rate),
            Phase::Holding { rounds, next } => self.phase = Phase::Holding { rounds: rounds - 1, next },
            Phase::Trying { direction, old_limit, old_rate } => {
                let needed = if direction == Direction::Up { GAIN_MIN } else { KEPT_MIN };
                if rate >= needed * old_rate {
                    self.try_direction(direction, rate);
                } else {
                    self.limit = old_limit;
                    self.hold_after(direction);
                }
            }
        }
    }

    fn try_direction(&mut self, direction: Direction, rate: f64) {
        let wanted = if direction == Direction::Up { self.limit.saturating_mul(2) } else { self.limit / 2 };
        let limit = wanted.clamp(*self.range.start(), *self.range.end());
        if limit == self.limit {
            return self.hold_after(direction);
        }
        self.phase = Phase::Trying { direction, old_limit: self.limit, old_rate: rate };
        self.limit = limit;
    }

    fn hold_after(&mut self, direction: Direction) {
        let next = if direction == Direction::Up { Direction::Down } else { Direction::Up };
        self.phase = Phase::Holding { rounds: HOLD_ROUNDS, next };
    }
}
