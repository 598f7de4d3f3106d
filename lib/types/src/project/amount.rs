//! Numbers of inodes and bytes. Invariant: the arithmetic saturates, so that no input can panic.

use std::ops::{Add, AddAssign, Neg, Sub};

use serde::{Deserialize, Serialize};

/// A number of inodes and a number of bytes. Each operation treats the two separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Amount {
    pub inodes: u64,
    pub bytes: u64,
}

impl Amount {
    pub const ZERO: Amount = Amount { inodes: 0, bytes: 0 };
    pub const MAX: Amount = Amount { inodes: u64::MAX, bytes: u64::MAX };

    pub const fn inodes(inodes: u64) -> Amount {
        Amount { inodes, bytes: 0 }
    }

    pub const fn bytes(bytes: u64) -> Amount {
        Amount { inodes: 0, bytes }
    }

    /// Combines the inodes of both amounts, and their bytes.
    pub fn zip(self, other: Amount, combine: impl Fn(u64, u64) -> u64) -> Amount {
        Amount { inodes: combine(self.inodes, other.inodes), bytes: combine(self.bytes, other.bytes) }
    }

    pub fn fits_in(self, room: Amount) -> bool {
        self.inodes <= room.inodes && self.bytes <= room.bytes
    }
}

impl Add for Amount {
    type Output = Amount;

    fn add(self, other: Amount) -> Amount {
        self.zip(other, u64::saturating_add)
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Amount) {
        *self = *self + other;
    }
}

impl Sub for Amount {
    type Output = Amount;

    fn sub(self, other: Amount) -> Amount {
        self.zip(other, u64::saturating_sub)
    }
}

/// One shard's part of a usage. It is negative if the shard has removed more than it has added,
/// as after a split. Only the sum over all shards has a meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Balance {
    pub inodes: i64,
    pub bytes: i64,
}

impl Balance {
    /// A sum over all shards as an amount.
    pub fn amount(self) -> Amount {
        Amount { inodes: self.inodes.max(0).unsigned_abs(), bytes: self.bytes.max(0).unsigned_abs() }
    }
}

impl From<Amount> for Balance {
    fn from(amount: Amount) -> Balance {
        let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        Balance { inodes: signed(amount.inodes), bytes: signed(amount.bytes) }
    }
}

impl AddAssign for Balance {
    fn add_assign(&mut self, other: Balance) {
        self.inodes = self.inodes.saturating_add(other.inodes);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

impl Neg for Balance {
    type Output = Balance;

    fn neg(self) -> Balance {
        Balance { inodes: self.inodes.saturating_neg(), bytes: self.bytes.saturating_neg() }
    }
}
