//! Fault injection for tests of the store and its users.
//!
//! Faults are injected between the retries and the real store ([`crate::Store::with_faults`]), so
//! they are handled exactly like real failures.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};

/// The kind of a request to the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreOperation {
    /// An object is stored.
    Put,
    /// A part of an object is read.
    Get,
    /// An object is deleted.
    Delete,
    /// Objects are listed.
    List,
}

/// How the store misbehaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The response is delayed by this time. Other faults of the same call still apply.
    Slow(Duration),
    /// The request fails with a transient error.
    Refuse,
    /// The store asks for fewer requests.
    Throttle,
    /// The store rejects the credentials.
    Deny,
    /// The store has no free space.
    Full,
    /// The request takes effect, but its response is lost.
    LoseAnswer,
    /// The store reports that the object does not exist.
    Forget,
    /// One bit of the returned bytes is flipped.
    Corrupt,
    /// The last of the returned bytes is missing.
    Cut,
}

/// The faults to inject. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct StoreFaults(Arc<Mutex<FaultRules>>);

#[derive(Debug, Default)]
struct FaultRules {
    rules: Vec<Rule>,
    calls: [u64; 4],
}

#[derive(Debug)]
struct Rule {
    operation: StoreOperation,
    fault: Fault,
    left: u32,
}

impl StoreFaults {
    pub fn new() -> StoreFaults {
        StoreFaults::default()
    }

    /// Injects `fault` into the next `times` calls of `operation`. [`u32::MAX`] means all calls.
    pub fn inject(&self, operation: StoreOperation, fault: Fault, times: u32) {
        self.lock().rules.push(Rule { operation, fault, left: times });
    }

    /// Removes all faults.
    pub fn clear(&self) {
        self.lock().rules.clear();
    }

    /// How often `operation` was tried, retries included.
    pub fn calls(&self, operation: StoreOperation) -> u64 {
        self.lock().calls[operation as usize]
    }

    /// Counts a call, and returns its faults.
    pub(crate) fn take(&self, operation: StoreOperation) -> Vec<Fault> {
        let mut state = self.lock();
        state.calls[operation as usize] += 1;
        let mut applied = Vec::new();
        for rule in state.rules.iter_mut().filter(|rule| rule.operation == operation && rule.left > 0) {
            applied.push(rule.fault);
            if rule.left != u32::MAX {
                rule.left -= 1;
            }
        }
        state.rules.retain(|rule| rule.left > 0);
        applied
    }

    fn lock(&self) -> MutexGuard<'_, FaultRules> {
        self.0.lock()
    }
}

/// Applies the faults that damage returned bytes.
pub(crate) fn damage(faults: &[Fault], bytes: Bytes) -> Bytes {
    let mut bytes = bytes;
    if faults.contains(&Fault::Corrupt) && !bytes.is_empty() {
        let mut copy = BytesMut::from(&bytes[..]);
        copy[0] ^= 0x10;
        bytes = copy.freeze();
    }
    if faults.contains(&Fault::Cut) {
        bytes.truncate(bytes.len().saturating_sub(1));
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_applies_to_the_given_number_of_calls() {
        let faults = StoreFaults::new();
        faults.inject(StoreOperation::Get, Fault::Refuse, 2);
        faults.inject(StoreOperation::Get, Fault::Slow(Duration::ZERO), u32::MAX);
        assert_eq!(faults.take(StoreOperation::Put), []);
        assert_eq!(faults.take(StoreOperation::Get), [Fault::Refuse, Fault::Slow(Duration::ZERO)]);
        assert_eq!(faults.take(StoreOperation::Get).len(), 2);
        assert_eq!(faults.take(StoreOperation::Get), [Fault::Slow(Duration::ZERO)]);
        assert_eq!((faults.calls(StoreOperation::Get), faults.calls(StoreOperation::Put)), (3, 1));
        faults.clear();
        assert_eq!(faults.take(StoreOperation::Get), []);
    }
}
