//! Fetches the attributes and content maps of a directory's files before they are asked for. This
//! serves the directories that are too large or too busy for a copy (`pando_metaclient`).
//!
//! A program that has looked at several files of a directory will want more. Each look earns the
//! directory some credit, and a page is fetched when the credit pays for it, so a wrong guess at
//! most doubles the cost. An entry is used once: the kernel keeps attributes from then on, and
//! `kept_opens.rs` content maps.
//!
//! Invariants: an entry is used only under the lease that it was fetched with, and only if this
//! client has changed neither its name nor its inode since. Memory is bounded.

mod kept_commits;
mod kept_names;
mod kept_opens;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use pando_metaclient::Moment;
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::request::{Content, NameRead, ReadDir, ReadNames};
use pando_types::{Attr, FileKind, FileName, FsError, InodeId};
use parking_lot::Mutex;

use super::Namespace;
use super::own_changes::{ChangeKey, ChangeMark};
use crate::cache::recent::Recent;
use kept_names::KeptNames;
use kept_opens::{KeptOpens, RequestStart};

/// The directories that are followed. The one that was used longest ago makes room.
const DIRECTORIES_MAX: usize = 256;
/// The memory for all entries, and the part that one of them takes without its content.
const BYTES_MAX: usize = 32 << 20;
const ENTRY_BYTES: usize = 256;
/// A directory that is not used for this long is dropped.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);
/// The inodes that are remembered to have no extended attributes.
const PLAIN_MAX: usize = 4096;

/// A pass with fewer entries saves too few requests to be repeated.
const REPEATED_ENTRIES_MIN: usize = 16;

/// How many entries one look pays for, and the smallest and largest page.
struct Prices {
    per_look: usize,
    page: (usize, usize),
}

const ATTRIBUTES: Prices = Prices { per_look: 64, page: (256, DIR_ENTRIES_PER_PAGE_MAX) };
const CONTENTS: Prices = Prices { per_look: 16, page: (64, 256) };

/// The entries that were fetched ahead.
pub(super) struct Lookahead {
    directories: Mutex<HashMap<InodeId, Followed>>,
    plain: Recent<InodeId, Validity>,
    kept: Mutex<KeptNames>,
    opens: KeptOpens,
}

/// What must still hold for an entry to be used.
#[derive(Clone, Copy)]
struct Validity {
    parent: InodeId,
    since: Moment,
    mark: ChangeMark,
    name: ChangeKey,
}

struct Followed {
    used: Instant,
    bytes: usize,
    attributes: Sweep<FileName, (Attr, bool)>,
    contents: Sweep<InodeId, ContentAhead>,
}

struct ContentAhead {
    content: Content,
    /// The kernel asks for a file's capabilities before it truncates or writes it.
    is_plain: bool,
}

/// One pass over a directory in name order.
struct Sweep<K, V> {
    entries: HashMap<K, (V, Validity)>,
    credit: usize,
    after: Option<FileName>,
    /// A page is being fetched, or there is none left.
    is_paused: bool,
    has_ended: bool,
    /// The entries of this pass that writers have used.
    written: usize,
}

impl<K, V> Sweep<K, V> {
    fn new() -> Sweep<K, V> {
        Sweep { entries: HashMap::new(), credit: 0, after: None, is_paused: false, has_ended: false, written: 0 }
    }

    /// The request for the next page, if the credit pays for one.
    fn next_page(&mut self, prices: &Prices, plus: bool) -> Option<ReadDir> {
        if self.is_paused || self.credit < prices.page.0 {
            return None;
        }
        let limit = self.credit.min(prices.page.1);
        (self.credit, self.is_paused) = (self.credit - limit, true);
        Some(ReadDir { after: self.after.clone(), plus, limit: limit as u32 })
    }

    /// A writer keeps no content maps. So if it has used most of a pass, it gets another one.
    fn repeat_for_writer(&mut self) {
        if self.has_ended && self.written >= self.entries.len().max(REPEATED_ENTRIES_MIN) {
            *self = Sweep { entries: std::mem::take(&mut self.entries), credit: self.credit, ..Sweep::new() };
        }
    }

    fn earn(&mut self, prices: &Prices) {
        self.credit = (self.credit + prices.per_look).min(BYTES_MAX / ENTRY_BYTES);
    }
}

impl Lookahead {
    pub(super) fn new() -> Lookahead {
        Lookahead {
            directories: Mutex::default(),
            plain: Recent::new(PLAIN_MAX),
            kept: Mutex::default(),
            opens: KeptOpens::new(),
        }
    }

    fn with<T>(&self, directory: InodeId, visit: impl FnOnce(&mut Followed) -> Option<T>) -> Option<T> {
        visit(self.directories.lock().get_mut(&directory)?)
    }

    fn follow(&self, directory: InodeId, visit: impl FnOnce(&mut Followed)) {
        let (mut all, used) = (self.directories.lock(), Instant::now());
        if all.len() >= DIRECTORIES_MAX && !all.contains_key(&directory) {
            drop_oldest(&mut all, directory);
        }
        let new = || Followed { used, bytes: 0, attributes: Sweep::new(), contents: Sweep::new() };
        let followed = all.entry(directory).or_insert_with(new);
        followed.used = used;
        visit(followed);
    }

    /// Drops other directories until a page fits. Returns whether it does.
    fn make_room(&self, directory: InodeId) -> bool {
        let mut all = self.directories.lock();
        while all.values().map(|followed| followed.bytes).sum::<usize>() >= BYTES_MAX {
            if all.get(&directory).is_some_and(|own| own.bytes >= BYTES_MAX) || !drop_oldest(&mut all, directory) {
                return false;
            }
        }
        true
    }

    pub(super) fn drop_directories(&self, directories: &[InodeId]) {
        for directory in directories {
            self.directories.lock().remove(directory);
            self.kept.lock().remove(*directory);
        }
    }

    /// Drops the idle directories, or all of them.
    pub(super) fn shrink(&self, drops_all: bool) {
        self.kept.lock().shrink(drops_all);
        if drops_all {
            self.opens.clear();
        }
        self.directories.lock().retain(|_, followed| !drops_all && followed.used.elapsed() < IDLE_TIME_MAX);
    }
}

fn drop_oldest(all: &mut HashMap<InodeId, Followed>, except: InodeId) -> bool {
    let others = all.iter().filter(|(directory, _)| **directory != except);
    let oldest = others.min_by_key(|(_, followed)| followed.used).map(|(directory, _)| *directory);
    oldest.and_then(|oldest| all.remove(&oldest)).is_some()
}

fn bytes_of(content: &Content) -> usize {
    ENTRY_BYTES + content.inline.len() + size_of_val(&content.extents[..])
}

impl Namespace {
    fn lookahead(&self) -> &Lookahead {
        &self.shared.lookahead
    }

    fn is_leased(&self, directory: InodeId) -> bool {
        self.meta.covers(directory, self.meta.leases().now()) && !self.meta.is_fragmented(directory)
    }

    fn is_valid(&self, inode: InodeId, Validity { parent, since, mark, name }: Validity) -> bool {
        let changes = self.changes();
        changes.is_unchanged(name, mark)
            && changes.is_unchanged(changes.inode(inode), mark)
            && self.delegations().of(inode).is_none()
            && self.meta.covers(parent, since)
    }

    /// Whether the directory's lease covers the attributes.
    fn is_covered_by(&self, parent: InodeId, attr: &Attr) -> bool {
        attr.kind != FileKind::Directory && attr.nlink == 1 && self.meta.shard(attr.inode) == self.meta.shard(parent)
    }

    /// Records a lookup that has found a file.
    pub(super) fn note_lookup(&self, parent: InodeId, found: &Attr) {
        if found.kind != FileKind::Directory && self.is_leased(parent) && !self.meta.has_copy(parent) {
            self.lookahead().follow(parent, |followed| followed.attributes.earn(&ATTRIBUTES));
        }
    }

    /// The attributes of a name, if they were fetched ahead or are in the next page.
    pub(super) async fn attr_ahead(&self, parent: InodeId, name: &FileName) -> Option<Attr> {
        let take = |followed: &mut Followed| {
            followed.attributes.entries.remove(name).inspect(|_| followed.bytes -= ENTRY_BYTES)
        };
        let ((attr, is_plain), validity) = match self.lookahead().with(parent, take) {
            Some(entry) => entry,
            None => {
                let page =
                    self.lookahead().with(parent, |followed| followed.attributes.next_page(&ATTRIBUTES, true))?;
                Box::pin(self.fetch_attributes(parent, page)).await.ok()?;
                self.lookahead().with(parent, take)?
            }
        };
        if is_plain {
            self.lookahead().plain.insert(attr.inode, validity);
        }
        self.is_valid(attr.inode, validity).then_some(attr).inspect(|attr| self.note_seen(attr.inode, validity))
    }

    /// Whether an inode that was fetched ahead is known to have no extended attributes.
    pub(super) fn is_known_plain(&self, inode: InodeId) -> bool {
        self.lookahead().plain.find(&inode).is_some_and(|validity| self.is_valid(inode, validity))
    }

    /// What a fetch needs before its first request. `None` if the result could not be kept.
    async fn begin_fetch(&self, parent: InodeId) -> Option<(Moment, ChangeMark)> {
        let begun = (self.meta.leases().now(), self.changes().mark());
        if !self.is_leased(parent) || !self.lookahead().make_room(parent) {
            return None;
        }
        self.deliver_for(&[parent]).await;
        Some(begun)
    }

    /// After a failure the sweep stays paused until the directory is dropped.
    async fn fetch_attributes(&self, parent: InodeId, request: ReadDir) -> Result<(), FsError> {
        let Some((since, mark)) = self.begin_fetch(parent).await else { return Ok(()) };
        let page = self.meta.list_in_place(parent, &request).await?;
        let after = page.entries.last().map(|entry| entry.name.clone());
        self.lookahead().with(parent, |followed| {
            for entry in page.entries {
                let Some(attr) = entry.attr.filter(|attr| self.is_covered_by(parent, attr)) else { continue };
                let validity = Validity { parent, since, mark, name: self.changes().name(parent, &entry.name) };
                if followed.attributes.entries.insert(entry.name, ((attr, entry.is_plain), validity)).is_none() {
                    followed.bytes += ENTRY_BYTES;
                }
            }
            (followed.attributes.after, followed.attributes.is_paused) = (after, page.end);
            Some(())
        });
        Ok(())
    }

    /// Records an open, and returns the file's content map if it was fetched ahead or is in the
    /// next page.
    pub(super) async fn content_ahead(&self, inode: InodeId, is_writer: bool) -> Option<Content> {
        let parent = self.hints().parent(inode).filter(|parent| self.is_leased(*parent))?;
        self.lookahead().follow(parent, |followed| followed.contents.earn(&CONTENTS));
        let take = |followed: &mut Followed| {
            let (ahead, validity) = followed.contents.entries.remove(&inode)?;
            followed.bytes -= bytes_of(&ahead.content);
            followed.contents.written += usize::from(is_writer);
            Some((ahead, validity))
        };
        let (ContentAhead { content, is_plain }, validity) = match self.lookahead().with(parent, take) {
            Some(entry) => entry,
            None => {
                let page = self.lookahead().with(parent, |followed| {
                    if is_writer {
                        followed.contents.repeat_for_writer();
                    }
                    followed.contents.next_page(&CONTENTS, false)
                })?;
                Box::pin(self.fetch_contents(parent, page)).await.ok()?;
                let Some(entry) = self.lookahead().with(parent, take) else { return self.kept_content(inode) };
                entry
            }
        };
        if !self.is_valid(inode, validity) {
            return None;
        }
        if is_plain && is_writer {
            self.lookahead().plain.insert(inode, validity);
        }
        self.note_seen(inode, validity);
        self.keep_content(&content, RequestStart { since: validity.since, mark: validity.mark });
        Some(content)
    }

    async fn fetch_contents(&self, parent: InodeId, request: ReadDir) -> Result<(), FsError> {
        let Some((since, mark)) = self.begin_fetch(parent).await else { return Ok(()) };
        let page = self.meta.list_in_place(parent, &request).await?;
        let after = page.entries.last().map(|entry| entry.name.clone());
        let files = page.entries.into_iter().filter(|entry| entry.kind == FileKind::File);
        let query = ReadNames { names: files.map(|entry| entry.name).collect(), content: true, xattr: None };
        let reads = self.meta.read_names_in_place(parent, &query).await?;
        for read in &reads {
            if let NameRead::Found(found) = read
                && let Some(content) = &found.content
                && content.attr.nlink > 1
            {
                self.keep_content(content, RequestStart { since, mark });
            }
        }
        self.lookahead().with(parent, |followed| {
            for (name, read) in query.names.iter().zip(reads) {
                let NameRead::Found(found) = read else { continue };
                let Some(content) = found.content.filter(|content| self.is_covered_by(parent, &content.attr)) else {
                    continue;
                };
                let validity = Validity { parent, since, mark, name: self.changes().name(parent, name) };
                followed.bytes += bytes_of(&content);
                let ahead = ContentAhead { content, is_plain: found.is_plain };
                if let Some((old, _)) = followed.contents.entries.insert(found.attr.inode, (ahead, validity)) {
                    followed.bytes -= bytes_of(&old.content);
                }
            }
            (followed.contents.after, followed.contents.is_paused) = (after, page.end);
            followed.contents.has_ended = page.end;
            Some(())
        });
        Ok(())
    }
}
