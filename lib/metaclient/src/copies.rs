//! Copies of whole directories and of their files, from which a client answers reads by itself.
//!
//! A copy is *current* while its lease lasts. It is kept after that, because one request shows for
//! many copies that they are unchanged. A copy in a snapshot needs no lease. This file has the
//! table. Not here: answers (`copies/answer.rs`), what is fetched (`copies/plan.rs`), this client's
//! own changes (`copies/changes.rs`), absent names (`copies/name_filters.rs`), and requests
//! (`meta/copies.rs`).
//!
//! Invariants: a current copy is what the shard would answer. A full table takes no more, because
//! a job that reads more than fits would only replace copies before their next use.

pub(crate) mod answer;
pub(crate) mod changes;
mod name_filters;
pub(crate) mod plan;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use pando_types::limits::LEASE_MS;
use pando_types::request::{CopyBody, CopyPart, DirectoryEntry, InodeCopy, InodeRef, Located, Partial, Response};
use pando_types::{Attr, FileKind, FileName, Generation, InodeId, ShardId, Timestamp};

use crate::leases::Moment;
use changes::{ChangeLog, ChangeMark};
use name_filters::NameFilters;
use plan::{Backoff, BatchWindow};

/// About 100,000 files, or several environments with their small files.
const BYTES_MAX: usize = 48 << 20;
/// The memory of an inode in the table, of an entry without its name, and of an empty content map.
const INODE_BYTES: usize = 320;
const ENTRY_BYTES: usize = 64;
const CONTENT_BYTES: usize = 192;
/// A full table drops the directories that were not used for this long, at most once in the pause.
const IDLE_TIME_MAX: Duration = Duration::from_secs(120);
const SWEEP_PAUSE: Duration = Duration::from_secs(30);
/// A live copy is checked after this time, also if other answers have renewed its lease.
const AGE_MAX: Duration = Duration::from_millis(LEASE_MS);
/// A snapshot that another client has deleted can be read for this long.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An inode of the servers, live or in a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct CopyKey {
    pub inode: InodeId,
    pub snapshot: Option<Generation>,
}

impl CopyKey {
    pub(crate) fn live(inode: InodeId) -> CopyKey {
        CopyKey { inode, snapshot: None }
    }

    /// Another inode of the same snapshot.
    pub(crate) fn with(self, inode: InodeId) -> CopyKey {
        CopyKey { inode, ..self }
    }
}

/// What the table must know of its connection.
pub(crate) struct CopyContext<'a> {
    /// Whether a lease has been held since a moment.
    pub covers: &'a dyn Fn(InodeId, Moment) -> bool,
    pub shard_of: &'a dyn Fn(InodeId) -> ShardId,
    /// Whether the shard of an inode grants leases to this client, or soon will.
    pub grants_leases: &'a dyn Fn(InodeId) -> bool,
    pub now: Instant,
    pub cluster_time: Timestamp,
}

#[derive(Default)]
pub(crate) struct CopyTable {
    inodes: HashMap<CopyKey, Box<KnownInode>>,
    /// The live inodes with leases of their own, in the order of their first fetch.
    order: BTreeMap<u64, InodeId>,
    /// The live directories that were copied while empty, so that they can be removed.
    empty: HashSet<InodeId>,
    /// Until when each snapshot is taken to exist.
    snapshots: HashMap<Generation, Instant>,
    bytes: usize,
    swept: Option<Instant>,
    /// The host's memory is short.
    is_suspended: bool,
    changes: ChangeLog,
    filters: NameFilters,
    window: BatchWindow,
    fetching: HashMap<CopyKey, Weak<tokio::sync::Mutex<()>>>,
}

struct KnownInode {
    kind: FileKind,
    /// As last seen. Unless they are current, they only help to decide what is fetched.
    attr: Option<Attr>,
    is_plain: bool,
    cover: Cover,
    /// The directory whose listing has named it last.
    parent: Option<InodeId>,
    listing: Option<Box<Listing>>,
    /// A content map or a target, which was read with the present `attr`.
    content: CopyBody,
    /// Its key in [`CopyTable::order`].
    place: Option<u64>,
    backoff: Backoff,
    used: Instant,
    /// Its attributes were asked for since this client last changed a name in it.
    is_attr_wanted: bool,
}

/// What keeps the attributes of an inode current.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cover {
    None,
    /// The lease of the directory itself, or that of a file's range of inodes.
    Own(Fetched),
    /// The listing of its parent.
    Parent,
}

/// When a copy has arrived with its lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fetched {
    pub since: Moment,
    pub at: Instant,
}

struct Listing {
    /// In name order.
    entries: Vec<(FileName, InodeId)>,
    digest: u64,
    /// `None` after a change by this client.
    fetched: Option<Fetched>,
    /// The requests for contents so far. Each takes more files than the one before.
    content_requests: u32,
}

impl Listing {
    fn bytes(&self) -> usize {
        self.entries.iter().map(|(name, _)| ENTRY_BYTES + name.as_bytes().len()).sum()
    }
}

fn content_bytes(body: &CopyBody) -> usize {
    match body {
        CopyBody::Content(content) => CONTENT_BYTES + content.inline.len() + size_of_val(&content.extents[..]),
        CopyBody::Target(target) => target.len(),
        CopyBody::None | CopyBody::SameEntries | CopyBody::Entries { .. } => 0,
    }
}

impl KnownInode {
    fn bytes(&self) -> usize {
        INODE_BYTES + self.listing.as_deref().map_or(0, Listing::bytes) + content_bytes(&self.content)
    }
}

impl CopyContext<'_> {
    fn holds(&self, lease: CopyKey, fetched: Fetched) -> bool {
        lease.snapshot.is_some() || (self.now < fetched.at + AGE_MAX && (self.covers)(lease.inode, fetched.since))
    }
}

impl CopyTable {
    fn current_listing(&self, context: &CopyContext<'_>, key: CopyKey) -> Option<&Listing> {
        let listing = self.inodes.get(&key)?.listing.as_deref()?;
        context.holds(key, listing.fetched?).then_some(listing)
    }

    pub(crate) fn has_listing(&self, context: &CopyContext<'_>, key: CopyKey) -> bool {
        self.current_listing(context, key).is_some()
    }

    /// The inode, if its attributes are current.
    fn current(&self, context: &CopyContext<'_>, key: CopyKey) -> Option<&KnownInode> {
        let known = self.inodes.get(&key)?;
        let is_current = match known.cover {
            Cover::None => false,
            Cover::Own(fetched) if known.kind == FileKind::Directory => context.holds(key, fetched),
            Cover::Own(fetched) => context.holds(key.with(key.inode.links_lease()), fetched),
            Cover::Parent => self.has_listing(context, key.with(known.parent?)),
        };
        is_current.then_some(known)
    }

    fn known_or_new(&mut self, key: CopyKey, kind: FileKind, now: Instant) -> &mut KnownInode {
        self.inodes.entry(key).or_insert_with(|| {
            self.bytes += INODE_BYTES;
            Box::new(KnownInode {
                kind,
                attr: None,
                is_plain: false,
                cover: Cover::None,
                parent: None,
                listing: None,
                content: CopyBody::None,
                place: None,
                backoff: Backoff::default(),
                used: now,
                is_attr_wanted: false,
            })
        })
    }

    /// Records attributes. If they differ, the inode is not current any more.
    fn set_attr(&mut self, key: CopyKey, attr: &Attr, now: Instant) -> &mut KnownInode {
        if self.known_or_new(key, attr.kind, now).attr.as_ref() != Some(attr) {
            self.set_content(key, CopyBody::None);
            self.uncover(key);
        }
        let known = self.known_or_new(key, attr.kind, now);
        known.attr = Some(attr.clone());
        known
    }

    fn set_content(&mut self, key: CopyKey, content: CopyBody) {
        if let Some(known) = self.inodes.get_mut(&key) {
            self.bytes = self.bytes + content_bytes(&content) - content_bytes(&known.content);
            known.content = content;
        }
    }

    /// Makes an inode not current, and the listing that has covered it.
    fn uncover(&mut self, key: CopyKey) {
        let Some(known) = self.inodes.get_mut(&key) else { return };
        if let Some(listing) = &mut known.listing {
            listing.fetched = None;
        }
        if std::mem::replace(&mut known.cover, Cover::None) == Cover::Parent
            && let Some(parent) = known.parent
        {
            self.drop_listing(key.with(parent));
        }
    }

    fn drop_listing(&mut self, key: CopyKey) {
        let Some(listing) = self.inodes.get_mut(&key).and_then(|known| known.listing.take()) else { return };
        self.bytes -= listing.bytes();
        for (_, inode) in listing.entries {
            let child = self.inodes.get_mut(&key.with(inode));
            if let Some(child) = child.filter(|child| child.cover == Cover::Parent && child.parent == Some(key.inode)) {
                child.cover = Cover::None;
            }
        }
    }

    /// Records that a server has answered for the snapshot of an inode, if it is in one.
    pub(crate) fn note_answered(&mut self, key: CopyKey, now: Instant) {
        if let Some(generation) = key.snapshot
            && self.snapshots.insert(generation, now + SNAPSHOT_CHECK_INTERVAL).is_none()
        {
            self.snapshots.retain(|_, until| now < *until);
        }
    }

    /// Learns from the answer to an ordinary read which directories there are, and newer contents.
    pub(crate) fn observe(&mut self, asked: CopyKey, answer: &Response, is_first_page: bool, now: Instant) {
        let mut observe = |attr: &Attr| {
            let key = asked.with(attr.inode);
            if self.inodes.contains_key(&key) || (attr.kind == FileKind::Directory && self.has_room(now)) {
                self.set_attr(key, attr, now);
            }
        };
        match answer {
            Response::Attr(Partial { own: attr, fragments: None })
            | Response::Located(Located::Inode(InodeRef::Here(attr))) => observe(attr),
            Response::Directory(page) => page.own.entries.iter().flat_map(|entry| &entry.attr).for_each(observe),
            Response::Content(content) => {
                observe(&content.attr);
                // The bytes may have moved to another segment.
                if self.inodes.get(&asked).is_some_and(|known| known.content != CopyBody::None) {
                    let body =
                        if is_first_page { CopyBody::Content(Box::new(content.clone())) } else { CopyBody::None };
                    self.set_content(asked, body);
                }
            }
            _ => {}
        }
    }

    /// Takes what a request that was sent at `mark` has brought for one inode.
    pub(crate) fn insert(
        &mut self,
        key: CopyKey,
        part: CopyPart,
        copy: Option<InodeCopy>,
        mark: ChangeMark,
        fetched: Fetched,
    ) {
        let copy = copy.filter(|copy| key.snapshot.is_some() || self.changes.leaves_current(copy, mark));
        let Some(known) = self.inodes.get_mut(&key) else { return };
        let Some(InodeCopy { attr, is_plain, body }) = copy else { return known.backoff.fail() };
        let is_same = known.attr.as_ref() == Some(&attr);
        if part == CopyPart::Content {
            return if is_same { self.set_content(key, body) } else { known.backoff.fail() };
        }
        let has_changed = !is_same || (known.listing.is_some() && matches!(body, CopyBody::Entries { .. }));
        if known.place.is_some() && has_changed {
            known.backoff.fail();
        } else {
            known.backoff.succeed();
        }
        if key.snapshot.is_none() && known.place.is_none() {
            let place = self.order.last_key_value().map_or(0, |(last, _)| last + 1);
            known.place = Some(place);
            self.order.insert(place, key.inode);
        }
        if key.snapshot.is_none() && attr.kind == FileKind::Directory && attr.size == 0 {
            self.empty.insert(key.inode);
        }
        let known = self.set_attr(key, &attr, fetched.at);
        known.is_plain = is_plain;
        // A listing that is found unchanged must still cover all its files.
        if known.cover != Cover::Parent {
            known.cover = Cover::Own(fetched);
        }
        match (body, &mut known.listing) {
            (CopyBody::Entries { digest, entries }, _) => self.insert_listing(key, digest, entries, fetched),
            (CopyBody::SameEntries, Some(listing)) if part == (CopyPart::Entries { digest: Some(listing.digest) }) => {
                listing.fetched = Some(fetched);
            }
            _ => {}
        }
    }

    fn insert_listing(&mut self, key: CopyKey, digest: u64, entries: Vec<DirectoryEntry>, fetched: Fetched) {
        self.drop_listing(key);
        for entry in &entries {
            let child = key.with(entry.inode);
            // The listing of its former directory must not cover it again.
            if key.snapshot.is_none() && self.inodes.get(&child).is_some_and(|known| known.cover == Cover::Parent) {
                self.uncover(child);
            }
            let known = match &entry.attr {
                Some(attr) => self.set_attr(child, attr, fetched.at),
                None => self.known_or_new(child, entry.kind, fetched.at),
            };
            known.parent = Some(key.inode);
            if key.snapshot.is_some() && entry.attr.is_some() {
                known.is_plain = entry.is_plain;
                known.cover = Cover::Own(fetched);
            } else if entry.is_covered() {
                known.is_plain = entry.is_plain;
                known.cover = Cover::Parent;
            }
        }
        let mut entries = Vec::from_iter(entries.into_iter().map(|entry| (entry.name, entry.inode)));
        entries.shrink_to_fit();
        let listing = Listing { entries, digest, fetched: Some(fetched), content_requests: 0 };
        self.bytes += listing.bytes();
        self.known_or_new(key, FileKind::Directory, fetched.at).listing = Some(Box::new(listing));
    }

    /// Whether more may be fetched. The answers on their way can exceed the limit.
    fn has_room(&mut self, now: Instant) -> bool {
        if self.bytes >= BYTES_MAX && self.swept.is_none_or(|at| now >= at + SWEEP_PAUSE) {
            self.swept = Some(now);
            self.drop_idle(now);
        }
        self.bytes < BYTES_MAX && !self.is_suspended
    }

    fn drop_idle(&mut self, now: Instant) {
        debug_assert_eq!(self.bytes, self.inodes.values().map(|known| known.bytes()).sum::<usize>());
        let is_used = |known: &KnownInode| now < known.used + IDLE_TIME_MAX;
        let idle = self.inodes.iter().filter(|(_, known)| known.listing.is_some() && !is_used(known));
        for key in Vec::from_iter(idle.map(|(key, _)| *key)) {
            self.drop_listing(key);
        }
        let mut listed = HashSet::new();
        for (key, known) in &self.inodes {
            listed.extend(known.listing.iter().flat_map(|listing| &listing.entries).map(|(_, inode)| key.with(*inode)));
        }
        self.inodes.retain(|key, known| is_used(known) || listed.contains(key));
        self.order.retain(|_, inode| self.inodes.contains_key(&CopyKey::live(*inode)));
        self.empty.retain(|inode| self.inodes.contains_key(&CopyKey::live(*inode)));
        self.bytes = self.inodes.values().map(|known| known.bytes()).sum();
    }

    /// Drops all copies and takes no more, or takes them again.
    pub(crate) fn suspend(&mut self, is_suspended: bool) {
        if is_suspended {
            *self = CopyTable { changes: std::mem::take(&mut self.changes), ..CopyTable::default() };
        }
        self.is_suspended = is_suspended;
    }

    /// The lock that lets the readers of one directory share a request.
    fn fetch_lock(&mut self, key: CopyKey) -> Arc<tokio::sync::Mutex<()>> {
        self.fetching.retain(|_, lock| lock.strong_count() > 0);
        let lock = self.fetching.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        self.fetching.insert(key, Arc::downgrade(&lock));
        lock
    }
}
