//! Waits for a lock that another owner holds, and detects deadlocks within this client.

use std::collections::BTreeSet;
use std::time::Duration;

use pando_metaclient::check_no_panic;
use pando_metrics::Wait;
use pando_types::file_lock::{Lock, Owner, WaitGraph};
use pando_types::{Errno, FsError, InodeId};
use parking_lot::Mutex;

use super::Locks;

/// A waiter tries again after this time, even without a notification.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The most concurrent waits at shards, well below a connection's request limit. Further waiters
/// try again after [`WAIT_PAUSE`].
pub(super) const REMOTE_WAITS_MAX: usize = 256;
const WAIT_PAUSE: Duration = Duration::from_millis(100);

impl Locks {
    /// Waits until it is worth trying `wanted` again after `blocker` conflicted with it. Safe to
    /// cancel. With `detect`, fails with EDEADLK if the blocker's owner waits for this owner.
    pub async fn wait(&self, inode: InodeId, wanted: Lock, blocker: Lock, detect: bool) -> Result<(), FsError> {
        check_no_panic(self.meta.supervisor())?;
        let begin = |blockers| detect.then(|| WaitGuard::begin(&self.waits, wanted.owner, blockers)).transpose();
        let known =
            self.files.get(&inode).map(|file| file.clone()).filter(|file| file.with(|state| state.grants(&wanted)));
        if let Some(file) = known {
            let changed = file.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let blockers: BTreeSet<Owner> =
                file.with(|state| state.table.blockers(&wanted).map(|held| held.owner).collect());
            if !blockers.is_empty() {
                let _waiting = begin(blockers)?;
                let _ = Wait::FileLock.during(tokio::time::timeout(WAIT_MAX, changed)).await;
            }
            return Ok(());
        }
        let _waiting = begin(BTreeSet::from([blocker.owner]))?;
        match self.remote_waits.try_acquire() {
            Ok(_permit) => Wait::FileLock.during(self.meta.blocker(inode, wanted, true, detect)).await.map(|_| ()),
            Err(_) => {
                Wait::FileLock.during(tokio::time::sleep(WAIT_PAUSE)).await;
                Ok(())
            }
        }
    }
}

/// Registers a wait for deadlock detection until it is dropped.
struct WaitGuard<'a>(&'a Mutex<WaitGraph>, u64);

impl<'a> WaitGuard<'a> {
    /// Fails with EDEADLK if the wait would close a cycle.
    fn begin(waits: &'a Mutex<WaitGraph>, waiter: Owner, blockers: BTreeSet<Owner>) -> Result<WaitGuard<'a>, FsError> {
        let number = waits.lock().begin(waiter, blockers).ok_or(Errno::EDEADLK)?;
        Ok(WaitGuard(waits, number))
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().end(self.1);
    }
}
