//! Tracks which clients have an orphan open, so that it lives until all have closed it.
//!
//! Clients are asked through their recall polls (`recalls.rs`), repeatedly while one has the file
//! open. No client is asked while the state records that the unlinking client holds the file. A new
//! leader asks again about every orphan. Invariant: an inode is removed only after every polling
//! client has reported it closed or has lost its session.

use std::collections::{BTreeMap, HashMap, HashSet};

use pando_engine::read;
use pando_types::caller::TenantId;
use pando_types::{FsError, InodeId, SessionId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::Leader;

/// The most orphans tracked at a time. A later scan finds the others.
const ASKED_MAX: usize = 64 << 10;

/// The orphans of one shard that clients may have open.
#[derive(Default)]
pub(crate) struct OpenFiles {
    /// For each orphan, the sessions that have not reported it closed.
    orphans: Mutex<HashMap<InodeId, Vec<SessionId>>>,
    /// The orphans that a client has reported open since [`OpenFiles::forget_reports`].
    reported_open: Mutex<HashSet<InodeId>>,
    /// Notified when the last client reports an orphan closed.
    pub(crate) closed: Notify,
}

impl OpenFiles {
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeId, Vec<SessionId>>> {
        self.orphans.lock()
    }

    /// Returns the orphans that no client has open. Calls `ask` for each report that is missing.
    pub(crate) fn closed(
        &self,
        inodes: Vec<InodeId>,
        clients: &[SessionId],
        ask: impl Fn(SessionId, InodeId),
    ) -> Vec<InodeId> {
        let live: HashSet<&SessionId> = clients.iter().collect();
        let mut orphans = self.lock();
        let is_closed = |inode: &InodeId| {
            if orphans.len() >= ASKED_MAX && !orphans.contains_key(inode) {
                return false;
            }
            let open = orphans.entry(*inode).or_insert_with(|| clients.to_vec());
            open.retain(|session| live.contains(session));
            open.iter().for_each(|session| ask(*session, *inode));
            open.is_empty()
        };
        inodes.into_iter().filter(is_closed).collect()
    }

    /// Records that a client does not have these inodes open.
    pub(crate) fn report_closed(&self, session: SessionId, closed: &[InodeId]) {
        let mut orphans = self.lock();
        for inode in closed {
            if let Some(open) = orphans.get_mut(inode) {
                open.retain(|other| *other != session);
                if open.is_empty() {
                    self.closed.notify_one();
                }
            }
        }
    }

    /// Records that a client has these orphans open.
    pub(crate) fn report_open(&self, open: &HashSet<InodeId>) {
        if !open.is_empty() {
            let orphans = self.lock();
            self.reported_open.lock().extend(open.iter().filter(|inode| orphans.contains_key(inode)));
        }
    }

    pub(crate) fn is_reported_open(&self, inode: InodeId) -> bool {
        self.reported_open.lock().contains(&inode)
    }

    /// Forgets that these orphans were open, because their clients may have closed them since.
    pub(crate) fn forget_reports(&self, inodes: &[InodeId]) {
        let mut reported = self.reported_open.lock();
        inodes.iter().for_each(|inode| _ = reported.remove(inode));
    }

    /// All tracked orphans.
    pub(crate) fn waiting(&self) -> Vec<InodeId> {
        self.lock().keys().copied().collect()
    }

    /// Stops tracking inodes that were reclaimed.
    pub(crate) fn removed(&self, inodes: &[InodeId]) {
        let mut orphans = self.lock();
        for inode in inodes {
            orphans.remove(inode);
        }
        self.forget_reports(inodes);
    }

    /// Forgets all orphans. Called when the replica does not lead.
    pub(crate) fn clear(&self) {
        self.lock().clear();
        self.reported_open.lock().clear();
    }
}

impl Leader {
    /// Returns the inodes that no client has open, and asks the clients about the rest.
    pub async fn closed_orphans(&self, inodes: Vec<InodeId>) -> Result<Vec<InodeId>, FsError> {
        if inodes.is_empty() {
            return Ok(inodes);
        }
        // A new leader must first learn which clients poll for recalls.
        self.wait_for_old_leases(SessionId::LEADER).await?;
        let sessions = self.replica.read(|view| read::sessions(view, self.replica.shard)).await?;
        let clients = self.clients.pollers(sessions, self.is_new_leader());
        let ask = |session, inode| self.clients.ask_if_open(session, inode);
        if clients.iter().all(|session| TenantId::of(*session) == TenantId::DEFAULT) {
            return Ok(self.open_files.closed(inodes, &clients, ask));
        }
        // A tenant's client must neither hear of the orphans of others, nor be able to keep them.
        let mut by_tenant: BTreeMap<TenantId, Vec<InodeId>> = BTreeMap::new();
        inodes.into_iter().for_each(|inode| by_tenant.entry(self.tenant_of(inode)).or_default().push(inode));
        let mut closed = Vec::new();
        for (tenant, inodes) in by_tenant {
            let mut clients = clients.clone();
            clients.retain(|session| [TenantId::DEFAULT, tenant].contains(&TenantId::of(*session)));
            closed.extend(self.open_files.closed(inodes, &clients, ask));
        }
        Ok(closed)
    }
}
#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    const FILE: InodeId = InodeId(9);
    const BOTH: [SessionId; 2] = [SessionId(1), SessionId(2)];

    #[test]
    fn orphan_is_removed_once_all_clients_have_closed_it() {
        let (files, asked) = (OpenFiles::default(), RefCell::new(Vec::new()));
        let closed = |clients: &[SessionId]| {
            files.closed(vec![FILE], clients, |session, _| asked.borrow_mut().push(session)) == [FILE]
        };
        assert!(!closed(&BOTH));
        assert_eq!(asked.take(), BOTH);
        files.report_closed(BOTH[0], &[FILE]);
        assert!(!closed(&BOTH), "the second has it open");
        assert_eq!(asked.take(), BOTH[1..], "and is asked again");
        assert_eq!(files.waiting(), [FILE]);
        files.report_closed(BOTH[1], &[FILE]);
        assert!(closed(&BOTH));
        files.removed(&[FILE]);
        assert_eq!(files.waiting(), []);
    }

    #[test]
    fn ended_session_keeps_no_orphan_open() {
        let files = OpenFiles::default();
        assert!(files.closed(vec![FILE], &BOTH, |_, _| {}).is_empty());
        files.report_closed(BOTH[0], &[FILE]);
        let third = [BOTH[0], SessionId(3)];
        assert_eq!(files.closed(vec![FILE], &third, |_, _| {}), [FILE]);
        assert_eq!(files.closed(vec![InodeId(10)], &[], |_, _| {}), [InodeId(10)], "there is nobody to ask");
    }
}
