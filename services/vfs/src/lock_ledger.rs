//! Records which file locks were taken through which handle, so that a close releases only those.
//!
//! The kernel identifies a lock's owner by a memory address that it reuses at once. It reports the
//! last close of a file asynchronously, and by then the number may belong to another owner. Handles
//! are never reused. Not here: conflicts between locks (the client).
//!
//! Invariants:
//! - Each locked byte of an owner belongs to the handle that locked it last.
//! - An owner's locks change only while its [`LockAccount`] is held.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use pando_client::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::file_lock::{Flavour, LAST_BYTE, Lock, LockTable, Owner};
use pando_types::limits::LOCKS_PER_FILE_MAX;
use pando_types::{FsError, InodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

/// The file locks of this mount, by file, owner and handle.
#[derive(Default)]
pub(crate) struct LockLedger(Mutex<Accounts>);

#[derive(Default)]
struct Accounts {
    by_owner: HashMap<(InodeId, u64), SharedAccount>,
    /// (handle, owner) for each handle through which an owner may have locks.
    by_handle: BTreeSet<(u64, u64)>,
    state: MountState,
}

#[derive(Serialize, Deserialize)]
struct SavedAccount {
    inode: InodeId,
    owner: u64,
    /// Their owner ids are handles.
    ranges: Vec<Lock>,
}

impl Saved for SavedAccount {
    const KIND: StateKind = StateKind::LockAccount;
}

#[derive(Default)]
struct SharedAccount {
    /// The owner ids in this table are handles.
    ranges: Arc<tokio::sync::Mutex<LockTable>>,
    handles: BTreeSet<u64>,
    record: StateRecord,
}

/// Exclusive access to the record of one owner's locks on one file.
pub(crate) struct LockAccount<'a> {
    ledger: &'a LockLedger,
    key: (InodeId, u64),
    ranges: OwnedMutexGuard<LockTable>,
}

impl LockLedger {
    pub(crate) fn new(state: MountState) -> LockLedger {
        LockLedger(Mutex::new(Accounts { state, ..Accounts::default() }))
    }

    /// Takes the accounts of a predecessor. Returns the handles that have locks.
    pub(crate) fn inherit(&self) -> Result<BTreeSet<u64>, FsError> {
        let mut accounts = self.0.lock();
        for (SavedAccount { inode, owner, ranges }, record) in accounts.state.inherit()? {
            let handles: BTreeSet<u64> = ranges.iter().map(|lock| lock.owner.id).collect();
            accounts.by_handle.extend(handles.iter().map(|handle| (*handle, owner)));
            let table = LockTable::of(ranges).ok_or_else(|| FsError::bug("the saved locks of an owner overlap"))?;
            accounts.by_owner.insert((inode, owner), SharedAccount { ranges: Arc::new(table.into()), handles, record });
        }
        Ok(accounts.by_handle.iter().map(|(handle, _)| *handle).collect())
    }

    /// Waits until no other request changes this owner's locks on the file.
    pub(crate) async fn account(&self, inode: InodeId, owner: u64) -> LockAccount<'_> {
        let ranges = self.0.lock().by_owner.entry((inode, owner)).or_default().ranges.clone();
        LockAccount { ledger: self, key: (inode, owner), ranges: ranges.lock_owned().await }
    }

    pub(crate) fn has_account(&self, inode: InodeId, owner: u64) -> bool {
        self.0.lock().by_owner.contains_key(&(inode, owner))
    }

    /// The open handles through which an owner may have locks on the file.
    pub(crate) fn handles(&self, inode: InodeId, owner: u64) -> Vec<u64> {
        let accounts = self.0.lock();
        accounts.by_owner.get(&(inode, owner)).into_iter().flat_map(|account| &account.handles).copied().collect()
    }

    /// Forgets a closed handle. Returns the owners that may have locks through it.
    pub(crate) fn close(&self, inode: InodeId, handle: u64) -> Vec<u64> {
        let mut accounts = self.0.lock();
        let pairs = accounts.by_handle.extract_if((handle, 0)..=(handle, u64::MAX), |_| true);
        let owners: Vec<u64> = pairs.map(|(_, owner)| owner).collect();
        for owner in &owners {
            accounts.by_owner.entry((inode, *owner)).and_modify(|account| _ = account.handles.remove(&handle));
        }
        owners
    }
}

impl LockAccount<'_> {
    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.locks().is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.ranges.locks().len() >= LOCKS_PER_FILE_MAX
    }

    /// Records a lock that was taken through `handle`.
    pub(crate) fn locked(&mut self, handle: u64, lock: Lock) {
        self.unlocked(lock);
        self.ranges.take(with_id(lock, handle));
        let mut accounts = self.ledger.0.lock();
        accounts.by_handle.insert((handle, self.key.1));
        accounts.by_owner.entry(self.key).and_modify(|account| _ = account.handles.insert(handle));
    }

    /// Records that a range is unlocked, through whichever handles it was locked.
    pub(crate) fn unlocked(&mut self, range: Lock) {
        let handles: BTreeSet<u64> = self.ranges.locks().iter().map(|lock| lock.owner.id).collect();
        for handle in handles {
            self.ranges.release(&with_id(range, handle));
        }
    }

    /// The ranges to unlock to end the locks taken through `handle`, or all locks for `None`.
    pub(crate) fn ranges_of(&self, handle: Option<u64>) -> Vec<Lock> {
        let mut ranges = Vec::new();
        for flavour in [Flavour::Flock, Flavour::Range] {
            let locks = self.ranges.locks().iter().filter(|lock| lock.flavour == flavour);
            let (ending, staying): (Vec<Lock>, Vec<Lock>) =
                locks.partition(|lock| handle.is_none_or(|handle| handle == lock.owner.id));
            match ending.first() {
                // Unlock the whole file at once, because each separate unlock may cost a log entry.
                Some(first) if staying.is_empty() => ranges.push(Lock { start: 0, end: LAST_BYTE, ..*first }),
                _ => ranges.extend(ending),
            }
        }
        ranges.into_iter().map(|range| with_id(range, self.key.1)).collect()
    }
}

impl Drop for LockAccount<'_> {
    fn drop(&mut self) {
        let accounts = &mut *self.ledger.0.lock();
        // If only the map and this guard refer to the account, no other request waits for it.
        let is_unused = Arc::strong_count(OwnedMutexGuard::mutex(&self.ranges)) == 2;
        if is_unused && self.ranges.is_empty() {
            for handle in accounts.by_owner.remove(&self.key).into_iter().flat_map(|account| account.handles) {
                accounts.by_handle.remove(&(handle, self.key.1));
            }
        } else if let Some(account) = accounts.by_owner.get_mut(&self.key) {
            let (inode, owner) = self.key;
            accounts.state.save(&mut account.record, || SavedAccount {
                inode,
                owner,
                ranges: self.ranges.locks().to_vec(),
            });
        }
    }
}

fn with_id(lock: Lock, id: u64) -> Lock {
    Lock { owner: Owner { id, ..lock.owner }, ..lock }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::SessionId;

    const FILE: InodeId = InodeId(5);
    const OWNER: u64 = 77;

    fn range(start: u64, end: u64) -> Lock {
        let owner = Owner { session: SessionId::LEADER, id: OWNER };
        Lock { owner, flavour: Flavour::Range, start, end, exclusive: true, pid: 0 }
    }

    #[tokio::test]
    async fn late_close_keeps_the_flock_of_the_next_owner_with_the_same_number() {
        let (ledger, flock) = (LockLedger::default(), Lock { flavour: Flavour::Flock, ..range(0, LAST_BYTE) });
        let mut account = ledger.account(FILE, OWNER).await;
        account.locked(1, flock);
        account.locked(2, flock);
        assert_eq!(account.ranges_of(Some(1)), []);
        assert_eq!(account.ranges_of(Some(2)), [flock]);
    }

    #[tokio::test]
    async fn close_ends_only_the_bytes_last_locked_through_its_handle() {
        let ledger = LockLedger::default();
        ledger.account(FILE, OWNER).await.locked(1, range(0, 29));
        ledger.account(FILE, OWNER).await.locked(2, range(10, 19));
        assert_eq!((ledger.close(FILE, 1), ledger.close(FILE, 3)), (vec![OWNER], vec![]));
        let mut account = ledger.account(FILE, OWNER).await;
        assert_eq!(account.ranges_of(Some(1)), [range(0, 9), range(20, 29)]);
        assert_eq!(account.ranges_of(None), [range(0, LAST_BYTE)]);
        account.unlocked(range(0, LAST_BYTE));
        drop(account);
        assert!(!ledger.has_account(FILE, OWNER) && ledger.0.lock().by_handle.is_empty());
    }
}
