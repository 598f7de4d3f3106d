//! Keeps the content maps of files that were opened, so that the next open needs no request.
//!
//! Invariants: the map of a live file is used only while the lease that covered its attributes
//! lasts, and this client has not changed the file. Memory is bounded.

use std::collections::HashMap;

use pando_metaclient::Moment;
use pando_metaclient::snapshot_inodes::is_snapshot_inode;
use pando_types::request::Content;
use pando_types::{Attr, FileName, InodeId};
use parking_lot::Mutex;

use super::{Validity, bytes_of};
use crate::cache::recent::Recent;
use crate::namespace::Namespace;
use crate::namespace::own_changes::ChangeMark;

/// The size of each half of the table: about 60,000 files, which are several environments.
const HALF_BYTES_MAX: usize = 16 << 20;
/// The files whose lookups are remembered for a later open.
const SEEN_MAX: usize = 32 << 10;

/// The moment before a request, on the clocks of the leases and of this client's changes.
#[derive(Clone, Copy)]
pub(in crate::namespace) struct RequestStart {
    pub(super) since: Moment,
    pub(super) mark: ChangeMark,
}

/// What must still hold for a content map to be used.
#[derive(Clone, Copy)]
enum Cover {
    /// The file has one name.
    Directory(Validity),
    /// The file has several names; see [`InodeId::links_lease`].
    Links(RequestStart),
    /// The inode number of a file in a snapshot can later stand for another snapshot.
    Snapshot { generation: u64 },
}

pub(super) struct KeptOpens {
    /// Under which lease a file with one name was last found.
    seen: Recent<InodeId, Validity>,
    contents: Mutex<KeptContents>,
}

/// A young and an old half. When the young half is full, it replaces the old half.
#[derive(Default)]
struct KeptContents {
    young: HashMap<InodeId, (Content, Cover)>,
    old: HashMap<InodeId, (Content, Cover)>,
    young_bytes: usize,
}

impl KeptOpens {
    pub(super) fn new() -> KeptOpens {
        KeptOpens { seen: Recent::new(SEEN_MAX), contents: Mutex::default() }
    }

    pub(super) fn clear(&self) {
        let dropped = std::mem::take(&mut *self.contents.lock());
        drop(dropped);
    }
}

impl KeptContents {
    fn insert(&mut self, content: Content, cover: Cover) {
        self.remove(content.attr.inode);
        if self.young_bytes >= HALF_BYTES_MAX {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.young_bytes += bytes_of(&content);
        self.young.insert(content.attr.inode, (content, cover));
    }

    fn remove(&mut self, inode: InodeId) -> Option<(Content, Cover)> {
        let young = self.young.remove(&inode).inspect(|(content, _)| self.young_bytes -= bytes_of(content));
        young.or_else(|| self.old.remove(&inode))
    }

    /// An entry that is used becomes young.
    fn find(&mut self, inode: InodeId) -> Option<(Content, Cover)> {
        if let Some(entry) = self.young.get(&inode) {
            return Some(entry.clone());
        }
        let (content, cover) = self.old.remove(&inode)?;
        self.insert(content.clone(), cover);
        Some((content, cover))
    }
}

impl Namespace {
    pub(in crate::namespace) fn start_request(&self) -> RequestStart {
        RequestStart { since: self.meta.leases().now(), mark: self.changes().mark() }
    }

    /// Records that a request has found a file under a name.
    pub(in crate::namespace) fn note_found(&self, parent: InodeId, name: &FileName, attr: &Attr, start: RequestStart) {
        if self.is_covered_by(parent, attr) && self.is_leased(parent) {
            let RequestStart { since, mark } = start;
            self.note_seen(attr.inode, Validity { parent, since, mark, name: self.changes().name(parent, name) });
        }
    }

    pub(super) fn note_seen(&self, inode: InodeId, validity: Validity) {
        self.lookahead().opens.seen.insert(inode, validity);
    }

    /// Keeps the first page of a content map, if a lease covers it. It replaces an earlier one,
    /// whose segments may have been repacked.
    pub(in crate::namespace) fn keep_content(&self, content: &Content, start: RequestStart) {
        if !self.meta.leases().are_enabled() {
            return;
        }
        let inode = content.attr.inode;
        let opens = &self.lookahead().opens;
        let cover = match content.attr.nlink {
            _ if is_snapshot_inode(inode) => Some(Cover::Snapshot { generation: self.meta.generation(inode) }),
            0 => None,
            // The file may have been found again while its content was on its way.
            1 => opens
                .seen
                .find(&inode)
                .map(|seen| Cover::Directory(self.validity_from(seen.no_later_than(start), start))),
            _ => Some(Cover::Links(start)),
        };
        match cover.filter(|cover| self.holds(inode, *cover)) {
            Some(cover) => opens.contents.lock().insert(content.clone(), cover),
            None => drop(opens.contents.lock().remove(inode)),
        }
    }

    /// The first page of a file's content map, if it is kept and current.
    pub(in crate::namespace) fn kept_content(&self, inode: InodeId) -> Option<Content> {
        let (content, cover) = self.lookahead().opens.contents.lock().find(inode)?;
        self.holds(inode, cover).then_some(content)
    }

    /// Removes the kept map of a file with one name. Returns it if it is current.
    pub(super) fn take_kept_content(&self, inode: InodeId) -> Option<(Content, Validity)> {
        let (content, cover) = self.lookahead().opens.contents.lock().remove(inode)?;
        let Cover::Directory(validity) = cover else { return None };
        self.is_valid(inode, validity).then_some((content, validity))
    }

    pub(super) fn keep_changed_content(&self, content: Content, validity: Validity) {
        self.lookahead().opens.contents.lock().insert(content, Cover::Directory(validity));
    }

    /// The answer has this client's earlier changes of the file. They matter only if it has moved.
    fn validity_from(&self, seen: Validity, start: RequestStart) -> Validity {
        if self.changes().is_unchanged(seen.name, seen.mark) { Validity { mark: start.mark, ..seen } } else { seen }
    }

    /// The attributes that the last open has brought, if they are current.
    pub(crate) fn kept_attr(&self, inode: InodeId) -> Option<Attr> {
        // Removing one of several names does not count as a change of the inode.
        self.kept_content(inode).map(|content| content.attr).filter(|attr| attr.nlink == 1)
    }

    fn holds(&self, inode: InodeId, cover: Cover) -> bool {
        match cover {
            Cover::Directory(validity) => self.is_valid(inode, validity),
            Cover::Links(RequestStart { since, mark }) => {
                self.changes().is_unchanged(self.changes().inode(inode), mark)
                    && self.delegations().of(inode).is_none()
                    && self.meta.covers(inode.links_lease(), since)
            }
            Cover::Snapshot { generation } => generation == self.meta.generation(inode),
        }
    }
}

impl Validity {
    fn no_later_than(self, start: RequestStart) -> Validity {
        Validity { since: self.since.min(start.since), mark: self.mark.min(start.mark), ..self }
    }
}
