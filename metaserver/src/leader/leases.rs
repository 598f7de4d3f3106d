//! Client leases: which clients may cache a directory, and revoking that right before a change.
//!
//! A lease covers a directory's names (present and absent), its attributes, and the attributes of
//! its files that have no other name. It is granted with an answer about the directory, and
//! recalled before another client's change goes to the log.
//!
//! Leases are in memory only. A new leader therefore delays changes until each client has dropped
//! its older leases, or they have expired. Not here: delivering recalls (`recalls.rs`). Invariant:
//! while a change is in progress, no other client gets a lease on a directory that it touches.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pando_engine::kv::any::AnyView;
use pando_engine::{Kv, read};
use pando_metrics::Wait;
use pando_types::command::Touches;
use pando_types::delegation::{Delivered, LocalChange};
use pando_types::intent::Want;
use pando_types::limits::{LEASE_MS, LEASES_PER_SHARD_MAX, SESSION_TTL_MS};
use pando_types::request::{InodeRead, InodeRef, Located, Partial, Query, Request, Response};
use pando_types::{Command, Errno, FileKind, FsError, InodeId, Reply, SessionId};
use tokio::time::Instant;

use crate::recall::TTL;
use crate::replicas::Replicas;
use crate::shard::Shard;

pub(crate) mod in_doubt;

/// A lease's lifetime on the server. A client may cache answers for [`LEASE_MS`] after the grant,
/// and use each for [`LEASE_MS`] more.
const VALID: Duration = Duration::from_millis(2 * LEASE_MS + 1000);
/// After a recall, other clients get no lease on the directory for this long, so that a series of
/// changes needs only one recall.
const QUIET: Duration = Duration::from_secs(1);
/// The least time between two sweeps of a full stripe.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);
/// The number of separately locked parts of the table.
const STRIPES: usize = 64;
/// How often a new leader checks whether all clients have attached.
const PAUSE: Duration = Duration::from_millis(2);

/// The client leases of one shard.
pub(crate) struct Leases {
    stripes: Vec<Mutex<Stripe>>,
    hash: RandomState,
    /// The latest term in which all leases of earlier leaders are known to be dropped or expired.
    settled: AtomicU64,
    reign: Mutex<Option<(u64, Instant)>>,
    in_doubt: Mutex<in_doubt::InDoubt>,
}

#[derive(Default)]
struct Stripe {
    directories: HashMap<InodeId, Directory>,
    /// The number of leases in this stripe.
    leases: usize,
    /// When expired leases were last removed.
    swept: Option<Instant>,
}

#[derive(Default)]
struct Directory {
    holders: Vec<Holder>,
    /// The session of each change in progress.
    changing: Vec<SessionId>,
    /// The only session that may get a lease until the instant. [`SessionId::LEADER`] means none
    /// may.
    busy: Option<(SessionId, Instant)>,
}

struct Holder {
    session: SessionId,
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
            settled: AtomicU64::new(0),
            reign: Mutex::new(None),
            in_doubt: Mutex::default(),
        }
    }
}

impl Directory {
    /// Reserves the directory for the session that changes it, or for none if several change it.
    fn disturb(&mut self, by: SessionId, now: Instant) {
        let alone = self.busy.is_none_or(|(who, until)| who == by || until <= now);
        self.busy = Some((if alone { by } else { SessionId::LEADER }, now + QUIET));
    }

    fn is_idle(&self, now: Instant) -> bool {
        self.holders.is_empty() && self.changing.is_empty() && self.busy.is_none_or(|(_, until)| until <= now)
    }
}

impl Leases {
    fn stripe(&self, directory: InodeId) -> MutexGuard<'_, Stripe> {
        let at = self.hash.hash_one(directory) as usize % STRIPES;
        self.stripes[at].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Grants or renews a lease, if possible. `is_leasable` is called only for a new lease.
    fn give(&self, session: SessionId, directory: InodeId, now: Instant, is_leasable: impl FnOnce() -> bool) -> bool {
        let mut stripe = self.stripe(directory);
        if stripe.leases >= LEASES_PER_SHARD_MAX / STRIPES {
            stripe.sweep(now);
            if stripe.leases >= LEASES_PER_SHARD_MAX / STRIPES {
                return false;
            }
        }
        let entry = stripe.directories.entry(directory).or_default();
        let taken = entry.changing.iter().any(|other| *other != session)
            || entry.busy.is_some_and(|(who, until)| who != session && until > now);
        let until = now + VALID;
        let given = match entry.holders.iter_mut().find(|holder| holder.session == session) {
            _ if taken => false,
            Some(holder) => {
                (holder.until, holder.recall) = (until, None);
                true
            }
            None if is_leasable() => {
                entry.holders.push(Holder { session, until, recall: None });
                stripe.leases += 1;
                true
            }
            None => false,
        };
        if !given {
            stripe.forget_idle(directory, now);
        }
        given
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
        entry.holders.retain_mut(|holder| {
            if holder.session != by && holder.recall.is_none() {
                holder.recall = recall(holder.session).filter(|_| holder.until > now);
                return holder.recall.is_some();
            }
            true
        });
        let waits: Vec<_> = entry.holders.iter().filter_map(|h| Some((h.session, h.recall?))).collect();
        let lost = before - entry.holders.len();
        if !waits.is_empty() || lost > 0 || entry.busy.is_some() {
            entry.disturb(by, now);
        }
        stripe.leases -= lost;
        waits
    }

    /// Removes the leases whose recalls are complete.
    fn end_recall(&self, directory: InodeId, dropped: &[(SessionId, u64)]) {
        let mut stripe = self.stripe(directory);
        let Some(entry) = stripe.directories.get_mut(&directory) else { return };
        let before = entry.holders.len();
        entry.holders.retain(|holder| !holder.recall.is_some_and(|number| dropped.contains(&(holder.session, number))));
        let lost = before - entry.holders.len();
        stripe.leases -= lost;
    }
}

impl Stripe {
    fn forget_idle(&mut self, directory: InodeId, now: Instant) {
        if self.directories.get(&directory).is_some_and(|entry| entry.is_idle(now)) {
            self.directories.remove(&directory);
        }
    }

    /// Removes expired leases, at most once per [`SWEEP_PAUSE`].
    fn sweep(&mut self, now: Instant) {
        if self.swept.is_some_and(|at| now < at + SWEEP_PAUSE) {
            return;
        }
        self.swept = Some(now);
        let mut leases = 0;
        self.directories.retain(|_, entry| {
            entry.holders.retain(|holder| holder.until > now);
            leases += entry.holders.len();
            !entry.is_idle(now)
        });
        self.leases = leases;
    }
}

/// A change in progress. While the guard lives, no other client gets a lease on its directories.
pub(crate) struct Way<'a> {
    leases: &'a Leases,
    directories: Vec<InodeId>,
    /// The files whose attributes change. They may move to another directory meanwhile.
    files: Vec<InodeId>,
    by: SessionId,
    /// The change may be in the log, and its result is not known; see [`in_doubt`].
    is_in_doubt: bool,
}

impl Drop for Way<'_> {
    fn drop(&mut self) {
        if self.is_in_doubt {
            self.leases.keep_blocked(&self.directories, &self.files);
        }
        let now = Instant::now();
        for directory in &self.directories {
            let mut stripe = self.leases.stripe(*directory);
            if let Some(entry) = stripe.directories.get_mut(directory)
                && let Some(at) = entry.changing.iter().position(|session| *session == self.by)
            {
                entry.changing.swap_remove(at);
            }
            stripe.forget_idle(*directory, now);
        }
    }
}

impl Shard {
    /// Revokes the other clients' leases that `command` invalidates. Hold the guard until the
    /// change is applied, then pass it to [`Leader::complete_change`].
    pub(crate) async fn make_way(&self, command: &Command, by: SessionId) -> Result<Way<'_>, FsError> {
        self.settle(by).await?;
        let Touched { mut directories, files } = touched(&self.kv.view(), command, by);
        directories.extend(self.covered(&files));
        let mut way = Way { leases: &self.leases, directories: Vec::new(), files, by, is_in_doubt: false };
        self.clear(&mut way, directories).await;
        way.is_in_doubt = true;
        Ok(way)
    }

    /// Call after a change is applied. Revokes the leases of any directory into which a changed
    /// file was moved meanwhile.
    pub(crate) async fn follow_moved(&self, way: &mut Way<'_>) {
        let directories = self.covered(&way.files);
        self.clear(way, directories).await;
        way.is_in_doubt = false;
    }

    /// The directories whose leases cover the attributes of `files`.
    fn covered(&self, files: &[InodeId]) -> Vec<InodeId> {
        let view = self.kv.view();
        files.iter().filter_map(|file| read::covered_by(&view, *file).ok().flatten()).collect()
    }

    async fn clear(&self, way: &mut Way<'_>, mut directories: Vec<InodeId>) {
        directories.sort_unstable();
        directories.dedup();
        directories.retain(|directory| !way.directories.contains(directory));
        let mut waits = Vec::new();
        for directory in directories {
            let recall = |holder| self.recalls.recall(holder, directory);
            let begun = self.leases.begin(directory, way.by, recall);
            way.directories.push(directory);
            if !begun.is_empty() {
                waits.push((directory, begun));
            }
        }
        for (directory, holders) in &waits {
            for (holder, number) in holders {
                Wait::Recall.during(self.recalls.dropped(*holder, *number)).await;
            }
            self.leases.end_recall(*directory, holders);
        }
    }

    /// Proposes this shard's part of a change that another shard coordinates.
    pub(crate) async fn take_part(&self, command: Command) -> Result<Reply, FsError> {
        // After the guard is dropped, intent locks prevent new leases until the change is finished.
        let mut way = self.make_way(&command, SessionId::LEADER).await?;
        let reply = self.proposer.propose_own(command).await?;
        way.is_in_doubt = false;
        Ok(reply)
    }

    /// Waits until no client other than `by` relies on a lease of an earlier leader.
    pub(crate) async fn settle(&self, by: SessionId) -> Result<(), FsError> {
        let term = self.group.term();
        while self.leases.settled.load(Ordering::Acquire) != term {
            let since = {
                let mut reign = self.leases.reign.lock().unwrap_or_else(PoisonError::into_inner);
                reign.filter(|(of, _)| *of == term).unwrap_or_else(|| *reign.insert((term, Instant::now()))).1
            };
            let known = self.read(|view| read::sessions(view, self.id)).await?;
            let all = known.iter().all(|session| self.recalls.is_attached(*session, term));
            if all || since.elapsed() > TTL {
                self.leases.settled.store(term, Ordering::Release);
            } else if known.iter().all(|session| *session == by || self.recalls.is_attached(*session, term)) {
                return Ok(());
            } else {
                Wait::Recall.during(tokio::time::sleep(PAUSE)).await;
            }
        }
        Ok(())
    }

    /// Whether a live session may not have contacted this leader yet.
    pub(crate) fn is_new_leader(&self) -> bool {
        let reign = self.leases.reign.lock().unwrap_or_else(PoisonError::into_inner);
        reign.is_none_or(|(_, since)| since.elapsed() <= Duration::from_millis(SESSION_TTL_MS))
    }

    /// Grants a lease if the client polls for recalls and no change conflicts with it.
    fn lease(&self, client: SessionId, directory: InodeId) -> bool {
        let now = Instant::now();
        let is_leasable = || {
            let locks = &self.territory().locks;
            let whole = || read::is_leasable(&self.kv.view(), directory).unwrap_or(false);
            !locks.has_names_in(directory) && !locks.is_inode_locked(directory) && whole()
        };
        self.recalls.may_keep(client, now) && self.leases.give(client, directory, now, is_leasable)
    }
}

/// The directory that a question is about.
pub(crate) fn asked(request: &Request) -> Option<InodeId> {
    match request {
        Request::Read(InodeRead {
            inode,
            snapshot: None,
            query: Query::Lookup(_) | Query::ReadDir(_) | Query::GetAttr(_),
        }) => Some(*inode),
        _ => request.envelope()?.command.facts().leased_with_reply,
    }
}

impl Replicas {
    /// Leases that go with an answer: on the directory that was asked about, and on one that was found.
    pub(crate) fn leases(&self, client: SessionId, asked: InodeId, answer: &Result<Response, FsError>) -> Vec<InodeId> {
        let found = match answer {
            Ok(
                Response::Attr(Partial { own: attr, fragments: None })
                | Response::Located(Located::Inode(InodeRef::Here(attr))),
            ) => match attr.kind {
                FileKind::Directory => Some(attr.inode),
                _ if attr.inode == asked => return Vec::new(),
                _ => None,
            },
            Ok(
                Response::Directory(Partial { fragments: None, .. })
                | Response::Located(Located::Inode(_))
                | Response::Reply(_),
            ) => None,
            Err(error) if error.errno == Errno::ENOENT => None,
            _ => return Vec::new(),
        };
        let Ok(map) = self.cluster.map() else { return Vec::new() };
        let lease = |directory: &InodeId| {
            let shard = map.shard_of(directory.slot()).and_then(|shard| self.shard(shard.id));
            shard.is_some_and(|shard| shard.group.is_leader() && shard.lease(client, *directory))
        };
        [asked].into_iter().chain(found.filter(|found| *found != asked)).filter(lease).collect()
    }
}

/// Leases on what a change makes untrue, as far as it is of this shard.
#[derive(Default)]
struct Touched {
    directories: Vec<InodeId>,
    /// Those whose attributes it changes, wherever their names are.
    files: Vec<InodeId>,
}

fn touched(view: &AnyView<'_>, command: &Command, by: SessionId) -> Touched {
    // The directory that a name means goes, or moves.
    let named = |parent, name| read::directory_named(view, parent, name).ok().flatten();
    let directories = |directories: Vec<InodeId>| Touched { directories, ..Touched::default() };
    let files = |files: Vec<InodeId>| Touched { files, ..Touched::default() };
    match command.facts().touches {
        Touches::Nothing => Touched::default(),
        Touches::Directory(directory) => directories(vec![directory]),
        Touches::Inode(inode) => files(vec![inode]),
        Touches::DirectoryAndInode(directory, inode) => Touched { directories: vec![directory], files: vec![inode] },
        Touches::Subdirectory { parent, name, source } => {
            directories([parent].into_iter().chain(source).chain(named(parent, name)).collect())
        }
        Touches::Committed(commits) => files(commits.iter().map(|file| file.inode).collect()),
        Touches::Delivered(delivery) if read::is_held_by(view, delivery.directory, by) => Touched::default(),
        Touches::Delivered(delivery) => delivered(&delivery.changes),
        Touches::Wanted(wants) => {
            let mut touched = Touched::default();
            for want in wants {
                match want {
                    Want::Name { parent, name } => {
                        touched.directories.extend([*parent].into_iter().chain(named(*parent, name)));
                    }
                    Want::Inode(inode) => touched.files.push(*inode),
                    Want::Path(_) | Want::NewDirectory(_) => {}
                }
            }
            touched
        }
    }
}

fn delivered(changes: &[Delivered]) -> Touched {
    let mut touched = Touched::default();
    for Delivered { change, .. } in changes {
        match change {
            LocalChange::Create { create, .. } => touched.directories.push(create.parent),
            LocalChange::SetAttr { inode, .. } => touched.files.push(*inode),
            LocalChange::Commit(commit) => touched.files.extend(commit.files.iter().map(|file| file.inode)),
        }
    }
    touched
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeId = InodeId(7);
    const READER: SessionId = SessionId(1);
    const WRITER: SessionId = SessionId(2);

    fn give(leases: &Leases, session: SessionId, now: Instant) -> bool {
        leases.give(session, DIR, now, || true)
    }

    fn change(leases: &Leases, by: SessionId) -> (Way<'_>, Vec<(SessionId, u64)>) {
        let waits = leases.begin(DIR, by, |holder| Some(holder.0 * 10));
        (Way { leases, directories: vec![DIR], files: Vec::new(), by, is_in_doubt: false }, waits)
    }

    #[test]
    fn a_change_recalls_the_leases_of_others_and_keeps_its_own() {
        let (leases, now) = (Leases::default(), Instant::now());
        assert!(give(&leases, READER, now) && give(&leases, WRITER, now));
        let (way, waits) = change(&leases, WRITER);
        assert_eq!(waits, [(READER, 10)]);
        let (second, again) = change(&leases, WRITER);
        assert_eq!(again, waits, "a second change waits for the same");
        leases.end_recall(DIR, &waits);
        assert!(!give(&leases, READER, now), "while it is changed");
        assert!(give(&leases, WRITER, now));
        drop((way, second));
        assert_eq!(change(&leases, WRITER).1, []);
    }

    #[test]
    fn a_directory_that_is_changed_again_and_again_is_left_to_the_one_that_changes_it() {
        let (leases, now) = (Leases::default(), Instant::now());
        assert!(give(&leases, READER, now));
        drop(change(&leases, WRITER));
        assert!(!give(&leases, READER, now) && give(&leases, WRITER, now));
        assert!(give(&leases, READER, now + QUIET * 2), "it is quiet again");
        drop(change(&leases, WRITER));
        drop(change(&leases, READER));
        assert!(!give(&leases, READER, now) && !give(&leases, WRITER, now), "both change it");
    }

    #[test]
    fn leases_are_bounded_and_run_out() {
        let (leases, now) = (Leases::default(), Instant::now());
        let give = |inode: u64, now| leases.give(READER, InodeId(inode), now, || true);
        let given = (0..LEASES_PER_SHARD_MAX as u64 * 2).filter(|inode| give(*inode, now)).count();
        assert_eq!(given, LEASES_PER_SHARD_MAX);
        assert!(give(u64::MAX, now + VALID * 2));
    }

    #[test]
    fn nothing_is_left_of_a_change_that_nobody_minds() {
        let leases = Leases::default();
        drop(change(&leases, WRITER));
        assert!(leases.stripe(DIR).directories.is_empty());
    }
}
