//! Decides whether a lacking copy is fetched, and which others travel with it.
//!
//! Invariants: what has just changed is not copied. Each fetch that was in vain makes the next one
//! wait for more reads. A large directory is fetched only after enough reads have paid for it.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pando_types::limits::{COPIED_ENTRIES_MAX, COPIES_PER_READ_MAX, PACKED_FILE_BYTES_MAX};
use pando_types::request::{CopyBody, CopyPart, WantedCopy};
use pando_types::{FileKind, InodeId};

use super::answer::Lack;
use super::{CopyContext, CopyKey, CopyTable, KnownInode};

/// An inode that has changed within this time will probably change again.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// One read pays for so many entries, which cost a server as much as a few requests.
pub(super) const ENTRIES_PER_READ: u64 = 128;
/// So many entries come with the attributes of a directory that nobody has looked into yet.
const UNASKED_ENTRIES_MAX: u64 = 32;
/// A listing with attributes takes leases on at most so many subdirectories.
const SUBDIRECTORIES_MAX: usize = 128;
/// The records that travel with the first lacking copy, and the factor for each further request
/// that follows within the pause.
const WINDOW_MIN: usize = 64;
const WINDOW_GROWTH: usize = 4;
const WINDOW_PAUSE: Duration = Duration::from_secs(5);
/// The files in the first request for the contents of a directory, and in any.
const CONTENTS_MIN: usize = 16;
const CONTENTS_MAX: usize = 128;
/// After so many fetches in vain, the wait stops growing. It is then 256 reads.
const FAILURES_MAX: u8 = 4;
/// The wait also ends after this time.
const BACKOFF_TIME_MAX: Duration = Duration::from_secs(30);

/// The reads that an inode needs before its next fetch.
#[derive(Default, Clone, Copy)]
pub(super) struct Backoff {
    failures: u8,
    /// The reads that have lacked it since the last fetch.
    reads: u16,
    until: Option<Instant>,
}

impl Backoff {
    pub(super) fn fail(&mut self) {
        *self = Backoff {
            failures: FAILURES_MAX.min(self.failures + 1),
            reads: 0,
            until: Some(Instant::now() + BACKOFF_TIME_MAX),
        };
    }

    pub(super) fn succeed(&mut self) {
        *self = Backoff::default();
    }

    fn is_over(self, now: Instant) -> bool {
        self.until.is_none_or(|until| until <= now) || self.reads >= 1 << (2 * self.failures)
    }
}

/// How many records a request may have that no read has asked for yet.
#[derive(Default)]
pub(super) struct BatchWindow(Option<(Instant, usize)>);

impl BatchWindow {
    fn next(&mut self, now: Instant) -> usize {
        let last = self.0.filter(|(at, _)| now < *at + WINDOW_PAUSE);
        let records = last.map_or(WINDOW_MIN, |(_, records)| COPIED_ENTRIES_MAX.min(records * WINDOW_GROWTH));
        self.0 = Some((now, records));
        records
    }
}

/// The copies of one request.
#[derive(Default)]
struct Batch {
    wanted: Vec<WantedCopy>,
    inodes: HashSet<InodeId>,
    records: usize,
}

impl Batch {
    /// Adds the attributes of an inode, and the entries of a directory if they are wanted and fit.
    fn add(&mut self, inode: InodeId, known: &KnownInode, wants_entries: bool) {
        if self.wanted.len() == COPIES_PER_READ_MAX || !self.inodes.insert(inode) {
            return;
        }
        let part = if known.kind != FileKind::Directory {
            CopyPart::File
        } else if wants_entries && known.size() <= COPIED_ENTRIES_MAX.saturating_sub(self.records) as u64 {
            self.records += known.size() as usize;
            CopyPart::Entries { digest: known.listing.as_ref().map(|listing| listing.digest) }
        } else {
            CopyPart::Directory
        };
        self.records += 1;
        self.wanted.push(WantedCopy { inode, part });
    }
}

impl KnownInode {
    fn size(&self) -> u64 {
        self.attr.as_ref().map_or(u64::MAX, |attr| attr.size)
    }
}

impl CopyTable {
    /// Counts a read that lacks a copy. If that is worth a fetch, returns the lock to hold for it.
    pub(crate) fn admit(
        &mut self,
        context: &CopyContext<'_>,
        key: CopyKey,
        lack: &Lack,
    ) -> Option<Arc<tokio::sync::Mutex<()>>> {
        let lack = self.source_of(context, key, lack.clone());
        for inode in lack.inodes() {
            let backoff = &mut self.inodes.get_mut(&key.with(*inode))?.backoff;
            backoff.reads = backoff.reads.saturating_add(1);
        }
        let first = *lack.inodes().first()?;
        let known = self.inodes.get(&key.with(first))?;
        let directory = if known.kind == FileKind::Directory { first } else { known.parent? };
        self.is_worth_fetching(context, key, &lack).then(|| self.fetch_lock(key.with(directory)))
    }

    /// The attributes of most files come with the listing of their directory.
    fn source_of(&self, context: &CopyContext<'_>, key: CopyKey, lack: Lack) -> Lack {
        let Lack::Attributes(inode) = lack else { return lack };
        match self.covering_parent(context, key.with(inode)) {
            // The file has left that directory.
            Some(parent) if self.has_listing(context, key.with(parent)) && key.inode != parent => Lack::Server,
            Some(parent) => Lack::Listing(parent),
            None => lack,
        }
    }

    fn covering_parent(&self, context: &CopyContext<'_>, key: CopyKey) -> Option<InodeId> {
        let known = self.inodes.get(&key).filter(|known| known.kind != FileKind::Directory)?;
        let parent = known.parent?;
        let is_covered = known.attr.as_ref()?.nlink == 1 && (context.shard_of)(parent) == (context.shard_of)(key.inode);
        is_covered.then_some(parent)
    }

    /// The inode, unless it changes or its shard would grant no lease.
    fn fetchable(&self, context: &CopyContext<'_>, key: CopyKey) -> Option<&KnownInode> {
        let known = self.inodes.get(&key).filter(|known| known.backoff.is_over(context.now))?;
        let is_quiet = match &known.attr {
            Some(attr) => attr.ctime.plus(QUIET_TIME) < context.cluster_time,
            // A file in another shard is mostly a hard link. A directory may be fragmented.
            None => known.kind != FileKind::Directory,
        };
        (key.snapshot.is_some() || (is_quiet && (context.grants_leases)(key.inode))).then_some(known)
    }

    fn is_worth_fetching(&mut self, context: &CopyContext<'_>, key: CopyKey, lack: &Lack) -> bool {
        let has_room = self.has_room(context.now);
        let all: Option<Vec<_>> = lack.inodes().iter().map(|inode| self.fetchable(context, key.with(*inode))).collect();
        let Some(all) = all else { return false };
        match (lack, &all[..]) {
            (Lack::Listing(_), [known]) => {
                let paid = (ENTRIES_PER_READ * u64::from(known.backoff.reads)).min(COPIED_ENTRIES_MAX as u64);
                known.kind == FileKind::Directory && known.size() <= paid && (has_room || known.listing.is_some())
            }
            (Lack::Entries(_), _) => {
                all.iter().filter(|known| known.kind == FileKind::Directory).count() <= SUBDIRECTORIES_MAX
            }
            (Lack::Content(_), _) => has_room,
            _ => !all.is_empty(),
        }
    }

    /// The copies to fetch. Those that the read lacks come first.
    pub(crate) fn plan(&mut self, context: &CopyContext<'_>, key: CopyKey, lack: Lack) -> Option<Vec<WantedCopy>> {
        let lack = self.source_of(context, key, lack);
        if !self.is_worth_fetching(context, key, &lack) {
            return None;
        }
        let first = key.with(*lack.inodes().first()?);
        if let Lack::Content(_) = lack {
            return Some(self.plan_contents(context, first));
        }
        let has_room = self.has_room(context.now);
        let window = self.window.next(context.now);
        let mut batch = Batch::default();
        for inode in lack.inodes() {
            let known = self.inodes.get(&key.with(*inode))?;
            let is_small = match known.listing {
                Some(_) => known.size() <= ENTRIES_PER_READ,
                None => known.size() <= UNASKED_ENTRIES_MAX && has_room,
            };
            let is_cheap = is_small && batch.records < window;
            batch.add(*inode, known, is_cheap || matches!(lack, Lack::Listing(_)));
        }
        let records_max = COPIED_ENTRIES_MAX.min(batch.records + window);
        self.add_likely(context, first, &mut batch, records_max);
        Some(batch.wanted)
    }

    /// Adds the copies that followed `first` when it was last read, or else the files beside it.
    fn add_likely(&self, context: &CopyContext<'_>, first: CopyKey, batch: &mut Batch, records_max: usize) {
        let is_file = |key| self.inodes.get(&key).is_some_and(|known| known.kind != FileKind::Directory);
        let likely: Vec<InodeId> = match self.inodes.get(&first).and_then(|known| known.place) {
            Some(place) => {
                let following = self.order.range(place..).chain(self.order.range(..place).rev());
                following.map(|(_, inode)| *inode).take(2 * records_max).collect()
            }
            None if is_file(first) => self.siblings(first).filter(|inode| is_file(first.with(*inode))).collect(),
            None => Vec::new(),
        };
        // Other slots are other trees, which the client may have left for good.
        for inode in likely.into_iter().filter(|inode| inode.slot() == first.inode.slot()) {
            let key = first.with(inode);
            let Some(known) = self.fetchable(context, key) else { continue };
            let records = 1 + known.listing.as_ref().map_or(0, |listing| listing.entries.len());
            let is_lacking = self.current(context, key).is_none() && self.covering_parent(context, key).is_none();
            if is_lacking && batch.records + records <= records_max {
                batch.add(inode, known, known.listing.is_some());
            }
        }
    }

    /// The other entries of an inode's directory, from the following one on.
    fn siblings(&self, key: CopyKey) -> impl Iterator<Item = InodeId> {
        let listing = || self.inodes.get(&key.with(self.inodes.get(&key)?.parent?))?.listing.as_ref();
        let entries = listing().map_or(&[][..], |listing| &listing.entries);
        let (before, after) = entries.split_at(entries.iter().position(|(_, inode)| *inode == key.inode).unwrap_or(0));
        after.iter().chain(before).map(|(_, inode)| *inode).filter(move |inode| *inode != key.inode)
    }

    /// Only small files travel together. Of a checkpoint's large ones, each rank reads its own.
    fn plan_contents(&mut self, context: &CopyContext<'_>, first: CopyKey) -> Vec<WantedCopy> {
        let mut count = 1;
        if let Some(known) = self.inodes.get(&first).filter(|known| known.size() <= PACKED_FILE_BYTES_MAX as u64)
            && let Some(parent) = known.parent
            && let Some(listing) = self.inodes.get_mut(&first.with(parent)).and_then(|known| known.listing.as_mut())
        {
            count =
                CONTENTS_MIN.saturating_mul(WINDOW_GROWTH.saturating_pow(listing.content_requests)).min(CONTENTS_MAX);
            listing.content_requests = listing.content_requests.saturating_add(1);
        }
        let is_lacking = |inode: &InodeId| {
            self.fetchable(context, first.with(*inode)).is_some_and(|known| {
                matches!(known.kind, FileKind::File | FileKind::Symlink)
                    && known.content == CopyBody::None
                    && known.size() <= PACKED_FILE_BYTES_MAX as u64
                    && inode.slot() == first.inode.slot()
            })
        };
        let inodes = [first.inode].into_iter().chain(self.siblings(first).filter(is_lacking));
        inodes.take(count).map(|inode| WantedCopy { inode, part: CopyPart::Content }).collect()
    }
}

impl Lack {
    fn inodes(&self) -> &[InodeId] {
        match self {
            Lack::Listing(inode) | Lack::Attributes(inode) | Lack::Content(inode) => std::slice::from_ref(inode),
            Lack::Entries(inodes) => inodes,
            Lack::Server => &[],
        }
    }
}
