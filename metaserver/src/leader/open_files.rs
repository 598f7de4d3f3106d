//! Tracks which clients have an orphan open, so that it lives until all have closed it.
//!
//! Clients are asked through their recall polls (`recalls.rs`), repeatedly while one has the file
//! open. No client is asked while the state records that the unlinking client holds the file. A new
//! leader asks again about every orphan. Invariant: an inode is removed only after every polling
//! client has reported it closed or has lost its session.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pando_types::{InodeId, SessionId};
use tokio::sync::Notify;

/// The most orphans tracked at a time. A later scan finds the others.
const ASKED_MAX: usize = 64 << 10;

/// The orphans of one shard that clients may have open.
#[derive(Default)]
pub(crate) struct OpenFiles {
    /// For each orphan, the sessions that have not reported it closed.
    nameless: Mutex<HashMap<InodeId, Vec<SessionId>>>,
    /// Notified when the last client reports an orphan closed.
    pub(crate) closed: Notify,
}

impl OpenFiles {
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeId, Vec<SessionId>>> {
        self.nameless.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the orphans that no client has open. Calls `ask` for each report that is missing.
    pub(crate) fn closed(
        &self,
        inodes: Vec<InodeId>,
        clients: &[SessionId],
        ask: impl Fn(SessionId, InodeId),
    ) -> Vec<InodeId> {
        let living: HashSet<&SessionId> = clients.iter().collect();
        let mut nameless = self.lock();
        let is_closed = |inode: &InodeId| {
            if nameless.len() >= ASKED_MAX && !nameless.contains_key(inode) {
                return false;
            }
            let open = nameless.entry(*inode).or_insert_with(|| clients.to_vec());
            open.retain(|session| living.contains(session));
            open.iter().for_each(|session| ask(*session, *inode));
            open.is_empty()
        };
        inodes.into_iter().filter(is_closed).collect()
    }

    /// Records that a client does not have these inodes open.
    pub(crate) fn told(&self, session: SessionId, closed: &[InodeId]) {
        let mut nameless = self.lock();
        for inode in closed {
            if let Some(open) = nameless.get_mut(inode) {
                open.retain(|other| *other != session);
                if open.is_empty() {
                    self.closed.notify_one();
                }
            }
        }
    }

    /// All tracked orphans.
    pub(crate) fn waiting(&self) -> Vec<InodeId> {
        self.lock().keys().copied().collect()
    }

    /// Stops tracking inodes that were reclaimed.
    pub(crate) fn removed(&self, inodes: &[InodeId]) {
        let mut nameless = self.lock();
        for inode in inodes {
            nameless.remove(inode);
        }
    }

    /// Forgets all orphans. Called when the replica does not lead.
    pub(crate) fn clear(&self) {
        self.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    const FILE: InodeId = InodeId(9);
    const BOTH: [SessionId; 2] = [SessionId(1), SessionId(2)];

    #[test]
    fn a_nameless_file_is_removed_once_all_have_closed_it() {
        let (files, asked) = (OpenFiles::default(), RefCell::new(Vec::new()));
        let closed = |clients: &[SessionId]| {
            files.closed(vec![FILE], clients, |session, _| asked.borrow_mut().push(session)) == [FILE]
        };
        assert!(!closed(&BOTH));
        assert_eq!(asked.take(), BOTH);
        files.told(BOTH[0], &[FILE]);
        assert!(!closed(&BOTH), "the second has it open");
        assert_eq!(asked.take(), BOTH[1..], "and is asked again");
        assert_eq!(files.waiting(), [FILE]);
        files.told(BOTH[1], &[FILE]);
        assert!(closed(&BOTH));
        files.removed(&[FILE]);
        assert_eq!(files.waiting(), []);
    }

    #[test]
    fn a_client_whose_session_has_ended_has_nothing_open() {
        let files = OpenFiles::default();
        assert!(files.closed(vec![FILE], &BOTH, |_, _| {}).is_empty());
        files.told(BOTH[0], &[FILE]);
        let third = [BOTH[0], SessionId(3)];
        assert_eq!(files.closed(vec![FILE], &third, |_, _| {}), [FILE]);
        assert_eq!(files.closed(vec![InodeId(10)], &[], |_, _| {}), [InodeId(10)], "there is nobody to ask");
    }
}
