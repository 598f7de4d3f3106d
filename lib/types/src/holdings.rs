//! What a client may hold at a shard. The shard's state has it, so that a new leader knows for
//! which clients it must wait.
//!
//! Invariant: a client relies on nothing beyond the holdings that the shard has confirmed to it.

use serde::{Deserialize, Serialize};

use crate::ids::SlotId;

/// A set of slots, by their numbers modulo 128. Two that collide only cause a needless wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SlotMask(pub [u64; 2]);

impl SlotMask {
    pub const NONE: SlotMask = SlotMask([0; 2]);
    pub const ALL: SlotMask = SlotMask([u64::MAX; 2]);

    pub fn of(slots: impl IntoIterator<Item = SlotId>) -> SlotMask {
        let mut words = [0; 2];
        for SlotId(slot) in slots {
            words[slot as usize / 64 % 2] |= 1 << (slot % 64);
        }
        SlotMask(words)
    }

    pub fn has(self, slot: SlotId) -> bool {
        self.intersection(SlotMask::of([slot])) != SlotMask::NONE
    }

    pub fn union(self, other: SlotMask) -> SlotMask {
        SlotMask([0, 1].map(|word| self.0[word] | other.0[word]))
    }

    pub fn intersection(self, other: SlotMask) -> SlotMask {
        SlotMask([0, 1].map(|word| self.0[word] & other.0[word]))
    }

    pub fn without(self, other: SlotMask) -> SlotMask {
        SlotMask([0, 1].map(|word| self.0[word] & !other.0[word]))
    }
}

/// What one session may hold at one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holdings {
    /// Nothing. The client does not poll the shard, and its session lasts as long as at shard 0.
    Away,
    /// Open files, locks and delegations anywhere, and leases in these slots.
    Present(SlotMask),
}

impl Holdings {
    /// The holdings of a session that has declared none.
    pub const ANY: Holdings = Holdings::Present(SlotMask::ALL);

    pub fn leased_slots(self) -> SlotMask {
        match self {
            Holdings::Away => SlotMask::NONE,
            Holdings::Present(slots) => slots,
        }
    }
}

/// A client's statement of its holdings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// Grows with each declaration of a session, so that a delayed one has no effect.
    pub number: u64,
    pub holdings: Holdings,
}
