//! Client leases: which clients may cache a directory, and revoking that right before a change.
//!
//! A lease covers a directory's names (present and absent), its attributes, and the attributes of
//! its files that have no other name. It is granted with an answer about the directory, and
//! recalled before another client's change goes to the log. Files with several names have leases
//! by ranges of inodes, which take the place of a directory here. Those are also recalled from the
//! client that makes the change, because it may not know which file a name leads to.
//!
//! Not here: delivering recalls (`recalls.rs`), the leases of earlier leaders (`leases/old.rs`).
//! Invariant: while a change is in progress, no other client gets a lease on a directory that it
//! touches.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pando_engine::{Kv, read};
use pando_metrics::Wait;
use pando_types::caller::TenantId;
use pando_types::holdings::SlotMask;
use pando_types::limits::{LEASE_MS, LEASES_PER_SHARD_MAX};
use pando_types::{Command, FsError, InodeId, Reply, SessionId};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::Leader;
use scope::{Touched, relinked, relinked_by, touched};

pub(crate) mod in_doubt;
mod old;
pub(crate) mod scope;

/// A lease's lifetime on the server. A client may cache answers for [`LEASE_MS`] after the grant,
/// and use each for [`LEASE_MS`] more. The grant can take as long as an attempt to reach it.
const LEASE_LIFETIME: Duration = Duration::from_millis(2 * LEASE_MS + 4000);
/// After a recall, other clients get no lease on the directory for this long, so that a series of
/// changes needs only one recall.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// The least time between two sweeps of a stripe while the table is full.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);
/// The number of separately locked parts of the table.
const STRIPES: usize = 64;

/// The client leases of one shard.
pub(crate) struct Leases {
    stripes: Vec<Mutex<Stripe>>,
    hash: RandomState,
    /// The number of leases in all stripes, and its limit.
    count: AtomicUsize,
    count_max: usize,
    old: old::OldLeases,
    in_doubt: Mutex<in_doubt::InDoubt>,
    has_doubts: tokio::sync::Notify,
}

#[derive(Default)]
struct Stripe {
    directories: HashMap<InodeId, Directory>,
    /// When expired leases were last removed.
    swept: Option<Instant>,
}

#[derive(Default)]
struct Directory {
    holders: BTreeMap<SessionId, Holder>,
    /// The session of each change in progress.
    changing: Vec<SessionId>,
    /// Until the given time, only this session may get a lease. With [`SessionId::LEADER`], no
    /// session may.
    reserved: Option<(SessionId, Instant)>,
}

struct Holder {
    until: Instant,
    /// The number of the recall message, if the lease is being recalled.
    recall: Option<u64>,
}

impl Default for Leases {
    fn default() -> Leases {
        let stripes = (0..STRIPES).map(|_| Mutex::default()).collect();
        Leases {
            stripes,
            hash: RandomState::new(),
            count: AtomicUsize::new(0),
            count_max: LEASES_PER_SHARD_MAX,
            old: old::OldLeases::default(),
            in_doubt: Mutex::default(),
            has_doubts: tokio::sync::Notify::new(),
        }
    }
}

impl Directory {
    /// Reserves the directory for the session that changes it, or for none if several change it.
    fn reserve(&mut self, by: SessionId, now: Instant) {
        let alone = self.reserved.is_none_or(|(owner, until)| owner == by || until <= now);
        self.reserved = Some((if alone { by } else { SessionId::LEADER }, now + QUIET_PERIOD));
    }

    fn is_idle(&self, now: Instant) -> bool {
        self.holders.is_empty() && self.changing.is_empty() && self.reserved.is_none_or(|(_, until)| until <= now)
    }
}

impl Leases {
    fn stripe(&self, directory: InodeId) -> MutexGuard<'_, Stripe> {
        let at = self.hash.hash_one(directory) as usize % STRIPES;
        self.stripes[at].lock()
    }

    /// Grants or renews a lease, if possible. `is_leasable` is called only for a new lease.
    fn grant(&self, session: SessionId, directory: InodeId, now: Instant, is_leasable: impl FnOnce() -> bool) -> bool {
        self.grant_in(self.stripe(directory), session, directory, now, is_leasable)
    }

    /// A file has no quiet period: without the lease, each read would cost more than a recall.
    fn grant_on_file(&self, session: SessionId, file: InodeId, now: Instant) -> bool {
        let mut stripe = self.stripe(file);
        // Readers of many small files must leave room for the leases of directories.
        let has_room = || self.count.load(Ordering::Relaxed) < self.count_max / 2;
        if let Some(entry) = stripe.directories.get_mut(&file) {
            entry.reserved = None;
        }
        self.grant_in(stripe, session, file, now, has_room)
    }

    fn grant_in(
        &self,
        mut stripe: MutexGuard<'_, Stripe>,
        session: SessionId,
        directory: InodeId,
        now: Instant,
        is_leasable: impl FnOnce() -> bool,
    ) -> bool {
        let is_full = || self.count.load(Ordering::Relaxed) >= self.count_max;
        let pause = if is_full() { SWEEP_PAUSE } else { LEASE_LIFETIME };
        if stripe.swept.is_none_or(|at| now >= at + pause) {
            self.count.fetch_sub(stripe.sweep(now), Ordering::Relaxed);
        }
        let entry = stripe.directories.entry(directory).or_default();
        let is_blocked = entry.changing.iter().any(|other| *other != session)
            || entry.reserved.is_some_and(|(owner, until)| owner != session && until > now);
        let until = now + LEASE_LIFETIME;
        let granted = match entry.holders.get_mut(&session) {
            _ if is_blocked => false,
            Some(holder) => {
                (holder.until, holder.recall) = (until, None);
                true
            }
            None if !is_full() && is_leasable() => {
                entry.holders.insert(session, Holder { until, recall: None });
                self.count.fetch_add(1, Ordering::Relaxed);
                true
            }
            None => false,
        };
        debug_assert!(
            !granted || stripe.directories[&directory].changing.iter().all(|changer| *changer == session),
            "no lease is granted while another client changes the directory"
        );
        if !granted {
            stripe.forget_idle(directory, now);
        }
        granted
    }

    /// Registers a change and recalls the other clients' leases. Returns the recalls to wait for.
    fn begin(
        &self,
        directory: InodeId,
        by: SessionId,
        recall: impl Fn(SessionId) -> Option<u64>,
    ) -> Vec<(SessionId, u64)> {
        let now = Instant::now();
        let mut stripe = self.stripe(directory);
        let entry = stripe.directories.entry(directory).or_default();
        entry.changing.push(by);
        let before = entry.holders.len();
        entry.holders.retain(|session, holder| {
            if *session != by && holder.recall.is_none() {
                holder.recall = recall(*session).filter(|_| holder.until > now);
                return holder.recall.is_some();
            }
            true
        });
        let waits: Vec<_> =
            entry.holders.iter().filter_map(|(session, holder)| Some((*session, holder.recall?))).collect();
        debug_assert!(
            entry.holders.iter().all(|(session, holder)| *session == by || holder.recall.is_some()),
            "every lease of another client is recalled before a change"
        );
        let removed = before - entry.holders.len();
        if !waits.is_empty() || removed > 0 || entry.reserved.is_some() {
            entry.reserve(by, now);
        }
        self.count.fetch_sub(removed, Ordering::Relaxed);
        waits
    }

    /// Removes the leases whose recalls are complete.
    fn end_recall(&self, directory: InodeId, dropped: &[(SessionId, u64)]) {
        let mut stripe = self.stripe(directory);
        let Some(entry) = stripe.directories.get_mut(&directory) else { return };
        let before = entry.holders.len();
        for (session, number) in dropped {
            if entry.holders.get(session).is_some_and(|holder| holder.recall == Some(*number)) {
                entry.holders.remove(session);
            }
        }
        let removed = before - entry.holders.len();
        self.count.fetch_sub(removed, Ordering::Relaxed);
    }
}

impl Stripe {
    fn forget_idle(&mut self, directory: InodeId, now: Instant) {
        if self.directories.get(&directory).is_some_and(|entry| entry.is_idle(now)) {
            self.directories.remove(&directory);
        }
    }

    /// Removes expired leases, and returns their number.
    fn sweep(&mut self, now: Instant) -> usize {
        self.swept = Some(now);
        let mut removed = 0;
        self.directories.retain(|_, entry| {
            removed += entry.holders.extract_if(.., |_, holder| holder.until <= now).count();
            !entry.is_idle(now)
        });
        removed
    }
}

/// A change in progress. While the guard lives, no other client gets a lease on its directories.
pub(crate) struct ChangeGuard<'a> {
    leases: &'a Leases,
    directories: Vec<InodeId>,
    /// The files whose attributes change. They may move to another directory meanwhile.
    files: Vec<InodeId>,
    /// The inode that an rmdir removes or a rename replaces, as read for its leases.
    pub removed: Option<InodeId>,
    by: SessionId,
    /// The change may be in the log, and its result is not known; see [`in_doubt`].
    is_in_doubt: bool,
}

/// The session that keeps its lease during a change by `by`.
fn changer(lease: InodeId, by: SessionId) -> SessionId {
    if lease.is_links_lease() { SessionId::LEADER } else { by }
}

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        if self.is_in_doubt {
            self.leases.keep_blocked(&self.directories, &self.files);
        }
        let now = Instant::now();
        for directory in &self.directories {
            let mut stripe = self.leases.stripe(*directory);
            if let Some(entry) = stripe.directories.get_mut(directory)
                && let Some(at) = entry.changing.iter().position(|session| *session == changer(*directory, self.by))
            {
                entry.changing.swap_remove(at);
            }
            stripe.forget_idle(*directory, now);
        }
    }
}

impl Leader {
    /// Revokes the other clients' leases that `command` invalidates. Hold the guard until the
    /// change is applied, then pass it to [`Leader::complete_change`].
    pub(crate) async fn revoke_leases(&self, command: &Command, by: SessionId) -> Result<ChangeGuard<'_>, FsError> {
        self.find_old_leases().await?;
        // The longest wait comes before the state is read.
        self.wait_for_old_leases(by, SlotMask::of(command.facts().home.first().map(InodeId::slot))).await;
        let Touched { directories, files, removed } = self.touched_by(command, by);
        let mut guard =
            ChangeGuard { leases: &self.leases, directories: Vec::new(), files, removed, by, is_in_doubt: false };
        self.revoke_directories(&mut guard, directories).await;
        guard.is_in_doubt = true;
        Ok(guard)
    }

    /// Like [`touched`], but `directories` has all leases that the command must revoke.
    fn touched_by(&self, command: &Command, by: SessionId) -> Touched {
        let view = self.replica.kv.view();
        let mut touched = touched(&view, command, by);
        touched.directories.extend(self.covering_directories(&touched.files));
        touched.directories.extend(relinked(&view, &self.replica.summary().slots, command));
        touched
    }

    /// Call after a change is applied. Revokes the leases of any directory into which a changed
    /// file was moved meanwhile.
    pub(crate) async fn complete_change(&self, guard: &mut ChangeGuard<'_>, reply: &Reply) {
        let mut directories = self.covering_directories(&guard.files);
        directories.extend(relinked_by(reply));
        self.revoke_directories(guard, directories).await;
        guard.is_in_doubt = false;
    }

    /// Revokes the other clients' leases that cover a file, for a client that gets a write lease.
    pub(super) async fn revoke_for_writer(&self, file: InodeId, by: SessionId) -> ChangeGuard<'_> {
        let mut guard = ChangeGuard {
            leases: &self.leases,
            directories: Vec::new(),
            files: Vec::new(),
            removed: None,
            by,
            is_in_doubt: false,
        };
        self.revoke_directories(&mut guard, self.covering_directories(&[file])).await;
        guard
    }

    /// Whether another client has a lease that covers a file.
    pub(super) fn is_cached_by_others(&self, file: InodeId, session: SessionId) -> bool {
        self.covering_directories(&[file]).into_iter().any(|lease| self.is_leased_to_others(lease, session))
    }

    pub(super) fn is_leased_to_others(&self, lease: InodeId, session: SessionId) -> bool {
        let now = Instant::now();
        self.leases
            .stripe(lease)
            .directories
            .get(&lease)
            .is_some_and(|entry| entry.holders.iter().any(|(holder, lease)| *holder != session && lease.until > now))
    }

    /// Grants a lease on the content of one file, which no directory's lease covers.
    pub(super) fn grant_file_lease(&self, client: SessionId, file: InodeId) -> bool {
        let now = Instant::now();
        self.clients.receives_recalls(client, now) && self.leases.grant_on_file(client, file, now)
    }

    /// The leases that cover `files`: of their directories, of their inode ranges, and their own.
    fn covering_directories(&self, files: &[InodeId]) -> Vec<InodeId> {
        if files.is_empty() {
            return Vec::new();
        }
        let view = self.replica.kv.view();
        let shared = files.iter().flat_map(|file| read::covering_leases(&view, *file).unwrap_or_default()).flatten();
        shared.chain(files.iter().copied()).collect()
    }

    async fn revoke_directories(&self, guard: &mut ChangeGuard<'_>, mut directories: Vec<InodeId>) {
        directories.sort_unstable();
        directories.dedup();
        directories.retain(|directory| !guard.directories.contains(directory));
        self.wait_for_old_leases(guard.by, SlotMask::of(directories.iter().map(|directory| directory.slot()))).await;
        let mut waits = Vec::new();
        for directory in directories {
            let recall = |holder| self.clients.recall_lease(holder, directory);
            let begun = self.leases.begin(directory, changer(directory, guard.by), recall);
            guard.directories.push(directory);
            if !begun.is_empty() {
                waits.push((directory, begun));
            }
        }
        for (directory, holders) in &waits {
            for (holder, number) in holders {
                Wait::Recall.during(self.clients.wait_acknowledged(*holder, *number)).await;
            }
            self.leases.end_recall(*directory, holders);
        }
    }

    /// Proposes this shard's part of a change that another shard coordinates.
    pub(crate) async fn propose_part(&self, command: Command) -> Result<Reply, FsError> {
        // After the guard is dropped, intent locks prevent new leases until the change is finished.
        let mut guard = self.revoke_leases(&command, SessionId::LEADER).await?;
        let reply = self.replica.proposer.propose_own(command).await?;
        guard.is_in_doubt = false;
        drop(guard);
        // The coordinator tries again.
        if let Reply::Held { directory, holder } = reply {
            self.recall_delegation(directory, holder).await?;
        }
        Ok(reply)
    }

    /// Whether another client has changed a directory within the last second, or is changing it.
    pub(crate) fn is_changed_by_others(&self, directory: InodeId, by: SessionId) -> bool {
        self.leases.stripe(directory).directories.get(&directory).is_some_and(|entry| {
            entry.changing.iter().any(|other| *other != by)
                || entry.reserved.is_some_and(|(owner, until)| owner != by && until > Instant::now())
        })
    }

    /// Grants a lease if the client polls for recalls and no change conflicts with it.
    pub(crate) fn grant_lease(&self, client: SessionId, directory: InodeId) -> bool {
        let now = Instant::now();
        let is_leasable = || {
            let locks = &self.replica.summary().locks;
            if directory.is_links_lease() {
                return locks.locked_inodes().all(|inode| inode.links_lease() != directory);
            }
            let whole = || read::is_leasable(&self.replica.kv.view(), directory).unwrap_or(false);
            let may_see =
                || TenantId::of(client) == TenantId::DEFAULT || TenantId::of(client) == self.tenant_of(directory);
            !locks.has_names_in(directory) && !locks.is_inode_locked(directory) && whole() && may_see()
        };
        self.clients.accepts_leases(client, now) && self.leases.grant(client, directory, now, is_leasable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeId = InodeId(7);
    const READER: SessionId = SessionId(1);
    const WRITER: SessionId = SessionId(2);

    fn grant(leases: &Leases, session: SessionId, now: Instant) -> bool {
        leases.grant(session, DIR, now, || true)
    }

    fn change(leases: &Leases, by: SessionId) -> (ChangeGuard<'_>, Vec<(SessionId, u64)>) {
        let waits = leases.begin(DIR, by, |holder| Some(holder.0 * 10));
        (
            ChangeGuard { leases, directories: vec![DIR], files: Vec::new(), removed: None, by, is_in_doubt: false },
            waits,
        )
    }

    #[test]
    fn change_recalls_only_other_clients_leases() {
        let (leases, now) = (Leases::default(), Instant::now());
        assert!(grant(&leases, READER, now) && grant(&leases, WRITER, now));
        let (guard, waits) = change(&leases, WRITER);
        assert_eq!(waits, [(READER, 10)]);
        let (second, again) = change(&leases, WRITER);
        assert_eq!(again, waits, "a second change waits for the same recall");
        leases.end_recall(DIR, &waits);
        assert!(!grant(&leases, READER, now), "while it is changed");
        assert!(grant(&leases, WRITER, now));
        drop((guard, second));
        assert_eq!(change(&leases, WRITER).1, []);
    }

    #[test]
    fn recently_changed_directory_is_leased_only_to_its_single_writer() {
        let (leases, now) = (Leases::default(), Instant::now());
        assert!(grant(&leases, READER, now));
        drop(change(&leases, WRITER));
        assert!(!grant(&leases, READER, now) && grant(&leases, WRITER, now));
        assert!(grant(&leases, READER, now + QUIET_PERIOD * 2), "it is quiet again");
        drop(change(&leases, WRITER));
        drop(change(&leases, READER));
        assert!(!grant(&leases, READER, now) && !grant(&leases, WRITER, now), "both change it");
    }

    #[test]
    fn leases_are_bounded_and_expire() {
        let leases = Leases { count_max: 10_000, ..Leases::default() };
        let now = Instant::now();
        let grant = |inode: u64, now| leases.grant(READER, InodeId(inode), now, || true);
        let granted = (0..20_000).filter(|inode| grant(*inode, now)).count();
        assert_eq!(granted, 10_000);
        assert!(grant(0, now), "a full table renews its leases");
        assert!(grant(u64::MAX, now + LEASE_LIFETIME * 2));
    }

    #[test]
    fn change_without_lease_holders_leaves_no_entry() {
        let leases = Leases::default();
        drop(change(&leases, WRITER));
        assert!(leases.stripe(DIR).directories.is_empty());
    }
}
