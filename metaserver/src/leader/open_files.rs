//! Tracks which clients have an orphan open, so that it lives until all have closed it.
//!
//! A client's polls say in which ranges of inodes it has files open. Once all have said so since a
//! file became an orphan, only the clients with its range are asked about it (`recalls.rs`), and
//! those whose polls say nothing. They are asked repeatedly while they have the file open. No
//! client is asked while the state records that the unlinking client holds the file. A new leader
//! starts again with every orphan.
//!
//! Invariant: an inode is removed only after every polling client has reported it closed or has
//! lost its session.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use pando_types::caller::TenantId;
use pando_types::holdings::SlotMask;
use pando_types::request::InodeRange;
use pando_types::{FsError, InodeId, SessionId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Leader;
use super::recall_queue::OpenSummary;
use crate::tasks::Pace;

/// The most orphans tracked at a time. A later scan finds the others.
const ASKED_MAX: usize = 64 << 10;
/// A check of orphans reads all sessions. With more than these, only the periodic check runs, so
/// that the cost of a delete does not grow with their number.
const FEW_SESSIONS_MAX: usize = 64;

/// The orphans of one shard that clients may have open.
#[derive(Default)]
pub(crate) struct OpenFiles {
    orphans: Mutex<HashMap<InodeId, Orphan>>,
    /// The orphans that a client has reported open since [`OpenFiles::forget_reports`].
    reported_open: Mutex<HashSet<InodeId>>,
    /// An orphan has found no room.
    has_overflowed: AtomicBool,
    /// Counts the calls of [`OpenFiles::ask_again`].
    round: AtomicU64,
    /// Notified when a report may have been the last that an orphan waits for.
    pub(crate) closed: Notify,
}

enum Orphan {
    /// It waits for summaries from after this time.
    Noted(Instant),
    /// The sessions in `open` have not reported it closed.
    Asked { open: BTreeSet<SessionId>, round: u64 },
}

/// What the clients' polls say about their open files.
#[derive(Default)]
struct Summaries {
    /// The [`OpenFiles::round`] from before the sessions were read.
    round: u64,
    clients: HashSet<SessionId>,
    by_range: HashMap<InodeRange, Vec<SessionId>>,
    /// The clients that have no summary.
    unknown: Vec<SessionId>,
    /// The earliest [`OpenSummary::after`], if there is any summary.
    earliest: Option<Option<Instant>>,
}

impl Summaries {
    fn add(&mut self, session: SessionId, summary: Option<&OpenSummary>) {
        self.clients.insert(session);
        let Some(summary) = summary else { return self.unknown.push(session) };
        summary.ranges.iter().for_each(|range| self.by_range.entry(*range).or_default().push(session));
        self.earliest = Some(self.earliest.map_or(summary.after, |earliest| earliest.min(summary.after)));
    }

    /// The clients that may have a file open that has had no name since `time`. `None` if a summary
    /// is older.
    fn suspects(&self, inode: InodeId, time: Instant) -> Option<BTreeSet<SessionId>> {
        let in_range = self.by_range.get(&InodeRange::of(inode)).into_iter().flatten();
        self.earliest.is_none_or(|after| after >= Some(time)).then(|| in_range.chain(&self.unknown).copied().collect())
    }
}

impl OpenFiles {
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeId, Orphan>> {
        self.orphans.lock()
    }

    /// Adds an orphan, unless it is tracked already. Returns `None` if the table is full.
    fn track<'a>(
        &self,
        orphans: &'a mut HashMap<InodeId, Orphan>,
        inode: InodeId,
        now: Instant,
    ) -> Option<&'a mut Orphan> {
        if orphans.len() >= ASKED_MAX && !orphans.contains_key(&inode) {
            self.has_overflowed.store(true, Ordering::Relaxed);
            return None;
        }
        Some(orphans.entry(inode).or_insert(Orphan::Noted(now)))
    }

    /// Leaves new orphans to the next check of [`OpenFiles::waiting`].
    pub(crate) fn add(&self, inodes: Vec<InodeId>) {
        let now = Instant::now();
        let mut orphans = self.lock();
        for inode in inodes {
            self.track(&mut orphans, inode, now);
        }
    }

    /// Voids all reports so far, because a new session may have brought open orphans with it.
    pub(super) fn ask_again(&self) {
        self.round.fetch_add(1, Ordering::SeqCst);
    }

    /// A result of [`Leader::closed_orphans`] holds only while this number stays the same.
    pub(crate) fn round(&self) -> u64 {
        self.round.load(Ordering::SeqCst)
    }

    /// Returns the orphans that no client has open, and the time from after which the others need
    /// summaries. Calls `ask` for each report that is missing.
    fn closed(
        &self,
        inodes: Vec<InodeId>,
        summaries: &Summaries,
        ask: impl Fn(SessionId, InodeId),
    ) -> (Vec<InodeId>, Option<Instant>) {
        let now = Instant::now();
        let mut orphans = self.lock();
        let mut needed = None;
        let is_closed = |inode: &InodeId| {
            let Some(orphan) = self.track(&mut orphans, *inode, now) else { return false };
            if matches!(orphan, Orphan::Asked { round, .. } if *round < summaries.round) {
                *orphan = Orphan::Noted(now);
            }
            if let Orphan::Noted(time) = *orphan {
                match summaries.suspects(*inode, time) {
                    Some(open) => *orphan = Orphan::Asked { open, round: summaries.round },
                    None => needed = needed.max(Some(time)),
                }
            }
            let Orphan::Asked { open, .. } = orphan else { return false };
            open.retain(|session| summaries.clients.contains(session));
            open.iter().for_each(|session| ask(*session, *inode));
            open.is_empty()
        };
        let closed = inodes.into_iter().filter(is_closed).collect();
        (closed, needed)
    }

    /// Records that a client does not have these inodes open.
    pub(crate) fn report_closed(&self, session: SessionId, closed: &[InodeId]) {
        if closed.is_empty() {
            return;
        }
        let mut orphans = self.lock();
        for inode in closed {
            if let Some(Orphan::Asked { open, .. }) = orphans.get_mut(inode)
                && open.remove(&session)
                && open.is_empty()
            {
                self.closed.notify_one();
            }
        }
    }

    /// Whether an orphan waits for a report, and none has said that it is open.
    pub(crate) fn has_undecided(&self) -> bool {
        let orphans = self.lock();
        orphans.len() > self.reported_open.lock().len()
    }

    /// Whether an orphan has found no room since the last call.
    pub(crate) fn take_overflow(&self) -> bool {
        self.has_overflowed.swap(false, Ordering::Relaxed)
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
    /// Whether each new orphan and each report is worth a check.
    pub fn checks_orphans_at_once(&self) -> bool {
        self.clients.session_count() <= FEW_SESSIONS_MAX
    }

    /// Returns the inodes that no client has open, and asks the clients about the rest.
    pub async fn closed_orphans(&self, inodes: Vec<InodeId>, pace: Pace) -> Result<Vec<InodeId>, FsError> {
        if inodes.is_empty() {
            return Ok(inodes);
        }
        // A new leader must first learn which clients poll for recalls.
        self.find_old_leases().await?;
        self.wait_for_old_leases(SessionId::LEADER, SlotMask::ALL).await;
        let round = self.open_files.round();
        let clients = self.sessions_with_files().await?;
        if clients.iter().all(|session| TenantId::of(*session) == TenantId::DEFAULT) {
            return Ok(self.closed_among(inodes, &clients, round, pace));
        }
        // A tenant's client must neither hear of the orphans of others, nor be able to keep them.
        let mut by_tenant: BTreeMap<TenantId, Vec<InodeId>> = BTreeMap::new();
        inodes.into_iter().for_each(|inode| by_tenant.entry(self.tenant_of(inode)).or_default().push(inode));
        let mut closed = Vec::new();
        for (tenant, inodes) in by_tenant {
            let mut clients = clients.clone();
            clients.retain(|session| [TenantId::DEFAULT, tenant].contains(&TenantId::of(*session)));
            closed.extend(self.closed_among(inodes, &clients, round, pace));
        }
        Ok(closed)
    }

    /// The sessions that keep orphans alive only because their clients do not poll.
    pub async fn silent_sessions(&self) -> Result<Vec<SessionId>, FsError> {
        let mut sessions = self.sessions_with_files().await?;
        sessions.retain(|session| !self.clients.is_polling(*session, Instant::now()));
        Ok(sessions)
    }

    /// The sessions that may have files open. One that is renewed without polls has none.
    async fn sessions_with_files(&self) -> Result<Vec<SessionId>, FsError> {
        let sessions = self.client_sessions().await?;
        let is_new_leader = self.is_new_leader();
        let mut users = Vec::new();
        for session in sessions {
            // The record shows that the client has polled an earlier leader.
            if self.clients.is_poller(session).unwrap_or(is_new_leader) || self.kept_files(session)?.is_some() {
                users.push(session);
            }
        }
        Ok(users)
    }

    fn closed_among(&self, inodes: Vec<InodeId>, clients: &[SessionId], round: u64, pace: Pace) -> Vec<InodeId> {
        let mut summaries = Summaries { round, ..Summaries::default() };
        for session in clients {
            let summary = self.clients.with_queue(*session, |queue| queue.summary.clone()).flatten();
            summaries.add(*session, summary.as_ref());
        }
        let ask = |session, inode| self.clients.ask_if_open(session, inode);
        let (closed, needed) = self.open_files.closed(inodes, &summaries, ask);
        // Otherwise the summaries come with the next polls, within two seconds and at no cost.
        if let Some(time) = needed.filter(|_| pace == Pace::Now || clients.len() == 1) {
            for session in clients {
                self.clients.with_queue(*session, |queue| queue.hurry_summary(time));
            }
        }
        closed
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::time::Duration;

    use super::*;

    const FILE: InodeId = InodeId(7000);
    const FAR_FILE: InodeId = InodeId(9000);

    /// Returns whether the file is closed, and the clients that are asked.
    fn check(files: &OpenFiles, clients: &[(u64, Option<OpenSummary>)]) -> (bool, Vec<u64>) {
        let mut summaries = Summaries { round: files.round(), ..Summaries::default() };
        clients.iter().for_each(|(session, summary)| summaries.add(SessionId(*session), summary.as_ref()));
        let asked = RefCell::new(Vec::new());
        let (closed, _) = files.closed(vec![FILE], &summaries, |session, _| asked.borrow_mut().push(session.0));
        (closed == [FILE], asked.into_inner())
    }

    fn summary(open: InodeId) -> Option<OpenSummary> {
        Some(OpenSummary { ranges: vec![InodeRange::of(open)], after: Some(Instant::now()) })
    }

    #[tokio::test]
    async fn orphan_is_closed_when_each_client_has_said_so_or_has_gone() {
        let files = OpenFiles::default();
        assert_eq!(check(&files, &[(1, None), (2, None)]), (false, vec![1, 2]));
        files.report_closed(SessionId(1), &[FILE]);
        assert_eq!(check(&files, &[(1, None), (2, None), (3, None)]), (false, vec![2]), "a later client is not asked");
        files.report_open(&HashSet::from([FILE]));
        assert!(files.is_reported_open(FILE) && !files.has_undecided());
        assert_eq!(check(&files, &[(1, None)]), (true, vec![]));
        files.removed(&[FILE]);
        assert!(files.waiting().is_empty() && !files.is_reported_open(FILE));
    }

    #[tokio::test]
    async fn client_that_returns_with_a_new_session_is_asked_too() {
        let files = OpenFiles::default();
        assert_eq!(check(&files, &[(1, None), (2, None)]), (false, vec![1, 2]));
        files.report_closed(SessionId(1), &[FILE]);
        files.ask_again();
        assert_eq!(check(&files, &[(1, None), (3, None)]), (false, vec![1, 3]));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_summary_from_after_the_removal_spares_a_client_the_question() {
        let files = OpenFiles::default();
        let earlier = summary(FAR_FILE);
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(check(&files, &[(1, earlier.clone())]), (false, vec![]));
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(check(&files, &[(1, earlier), (2, summary(FAR_FILE))]), (false, vec![]));
        assert_eq!(check(&files, &[(1, Some(OpenSummary { ranges: Vec::new(), after: None }))]), (false, vec![]));
        let mut clients = Vec::from_iter((1..=10_000).map(|session| (session, summary(FAR_FILE))));
        clients.extend([(10_001, summary(FILE)), (10_002, None)]);
        assert_eq!(check(&files, &clients), (false, vec![10_001, 10_002]));
    }

    #[tokio::test]
    async fn table_is_bounded_and_says_when_it_was_full() {
        let files = OpenFiles::default();
        let mut summaries = Summaries::default();
        summaries.add(SessionId(1), None);
        files.closed((0..=ASKED_MAX as u64).map(InodeId).collect(), &summaries, |_, _| {});
        assert_eq!(files.waiting().len(), ASKED_MAX);
        assert!(files.take_overflow() && !files.take_overflow());
    }
}
