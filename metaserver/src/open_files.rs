//! Files that lose their last name while other clients have them open: they live until all have closed them.
//!
//! All clients are asked, by way of their recalls (`recall.rs`), and asked again as long as one has it open. What the client that removes
//! the name says by itself (engine, `ops/orphan.rs`) spares the question as long as that has it open. Leader memory: what a new leader finds nameless it asks about anew.
//! Invariant: an inode is removed only after every client that follows recalls has said that it has it closed, or its session has ended.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pando_types::{InodeId, SessionId};
use tokio::sync::Notify;

/// Inodes that are asked about at the same time; the others wait, and are found again.
const ASKED_MAX: usize = 64 << 10;

/// See the module.
#[derive(Default)]
pub(crate) struct OpenFiles {
    /// Nameless inodes, and who has not said that they are closed.
    nameless: Mutex<HashMap<InodeId, Vec<SessionId>>>,
    /// Something may be removed now.
    pub(crate) closed: Notify,
}

impl OpenFiles {
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeId, Vec<SessionId>>> {
        self.nameless.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Those of these nameless inodes that nobody has open. The others are asked about with `ask`.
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

    /// A client has these closed.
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

    /// Nameless inodes that somebody may have open, or had.
    pub(crate) fn waiting(&self) -> Vec<InodeId> {
        self.lock().keys().copied().collect()
    }

    /// These are gone.
    pub(crate) fn removed(&self, inodes: &[InodeId]) {
        let mut nameless = self.lock();
        for inode in inodes {
            nameless.remove(inode);
        }
    }

    /// Another leads.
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
