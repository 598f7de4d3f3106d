//! Answers a client's reads of live inodes.
//!
//! Invariants: a read waits for the intent locks on its records; a directory that is delegated to
//! another client is recalled first, because the shard's copy of it is outdated.

use bytes::Bytes;
use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::AnyView;
use pando_engine::{Corrupt, IntentLocks, Kv, ReadError, View, read};
use pando_segments::format;
use pando_types::caller::Caller;
use pando_types::fragments::{Cut, Fragments};
use pando_types::request::{Copies, InodeQuery, InodeRef, Located, LoggedBytes, Partial, Query, Response};
use pando_types::{Attr, Extent, FileKind, FsError, InodeId, SlotId};

use super::Leader;

impl Leader {
    /// Answers a query about an inode of this shard. `turn` is the last wait before the work.
    pub async fn read_live<F: Future<Output = Result<(), FsError>>>(
        &self,
        caller: &Caller,
        inode: InodeId,
        query: &Query,
        turn: impl Fn() -> F,
    ) -> Result<Response, FsError> {
        debug_assert!(!matches!(query, Query::ReadCopies(_)), "live copies are read under their leases");
        // The directory of a locked fragment may have taken its names already.
        let is_merging = |locks: &IntentLocks| {
            locks.is_inode_locked(inode)
                && !read::is_unfragmented_directory(&self.replica.kv.view(), inode).unwrap_or(false)
        };
        let is_locked = |locks: &IntentLocks| match query {
            Query::Lookup(lookup) => locks.is_name_locked(inode, &lookup.name) || is_merging(locks),
            Query::GetAttr(_) | Query::ReadParent(_) => locks.is_inode_locked(inode),
            Query::ReadDir(_) | Query::ReadNames(_) => locks.has_names_in(inode) || is_merging(locks),
            // No cross-shard change affects these answers.
            Query::ReadContent(_) | Query::ReadLink(_) | Query::GetXattr(_) | Query::ListXattr(_) => false,
            Query::ReadProjectId(_) | Query::ReadLogged(_) | Query::ReadCopies(_) => false,
            Query::ReadUses(_) | Query::ReadSharedBytes(_) => false,
        };
        let read = |view: &AnyView<'_>, slots: &Slots| {
            run_query(view, slots, inode, query, |directory| read::refuse_delegated(view, directory, caller))
        };
        self.read_slot_in_turn(inode.slot(), is_locked, read, turn).await
    }

    /// A directory's attributes, if they can be read at once. They have every change that this
    /// leader has answered. There is no fence, so a client may use them only under a lease or a
    /// delegation that is older than its change.
    pub(crate) fn attr_after_change(&self, directory: InodeId) -> Option<Attr> {
        let read = self.replica.read_confirmed(directory.slot(), |view, _, locks| {
            if locks.is_inode_locked(directory) {
                return Ok(None);
            }
            let (attr, fragments) = read::getattr_and_map(view, directory)?;
            Ok(fragments.is_none().then_some(attr))
        });
        read.ok().flatten()
    }

    /// Reads from a slot of this shard, and recalls each delegation that `read` reports.
    pub(super) async fn read_slot<T>(
        &self,
        slot: SlotId,
        is_locked: impl Fn(&IntentLocks) -> bool,
        read: impl Fn(&AnyView<'_>, &Slots) -> Result<T, ReadError>,
    ) -> Result<T, FsError> {
        self.read_slot_in_turn(slot, is_locked, read, || std::future::ready(Ok(()))).await
    }

    async fn read_slot_in_turn<T, F: Future<Output = Result<(), FsError>>>(
        &self,
        slot: SlotId,
        is_locked: impl Fn(&IntentLocks) -> bool,
        read: impl Fn(&AnyView<'_>, &Slots) -> Result<T, ReadError>,
        turn: impl Fn() -> F,
    ) -> Result<T, FsError> {
        loop {
            match self.replica.read_slot_in_turn(slot, &is_locked, &read, &turn).await? {
                Err(ReadError::Held { directory, holder }) => self.recall_delegation(directory, holder).await?,
                result => return result.map_err(|e| self.replica.read_error(e)),
            }
        }
    }
}

/// Answers a query from a view. Calls `check_directory` for each directory that the query looks
/// into or returns.
pub(super) fn run_query(
    view: &impl View,
    slots: &Slots,
    inode: InodeId,
    query: &Query,
    check_directory: impl Fn(InodeId) -> Result<(), ReadError>,
) -> Result<Response, ReadError> {
    let check_attr = |attr: &Attr| if attr.kind == FileKind::Directory { check_directory(attr.inode) } else { Ok(()) };
    Ok(match query {
        Query::Lookup(query) => {
            let located = match check_directory(inode).and_then(|()| read::lookup(view, slots, inode, &query.name)) {
                Err(ReadError::Refused(_)) if query.in_fragment && !read::is_fragment(view, inode)? => {
                    Located::Fragmented(Fragments { parts: Vec::new(), moved: Cut::Start })
                }
                located => located?,
            };
            if let Located::Inode(InodeRef::Here(attr)) = &located {
                check_attr(attr)?;
            }
            query.respond(located)
        }
        Query::GetAttr(query) => {
            let (attr, fragments) = read::getattr_and_map(view, inode)?;
            check_attr(&attr)?;
            query.respond(partial(attr, fragments))
        }
        Query::ReadDir(query) => {
            check_directory(inode)?;
            let page = read::readdir(view, slots, inode, query.after.as_ref(), query.plus, query.limit)?;
            query.respond(partial(page, read::fragment_map(view, inode)?))
        }
        Query::ReadNames(query) => {
            check_directory(inode)?;
            query.respond(read::names(view, slots, inode, query)?)
        }
        Query::ReadContent(query) => query.respond(read::content(view, inode, query.offset)?),
        Query::ReadLink(query) => query.respond(read::readlink(view, inode)?),
        Query::GetXattr(query) => query.respond(read::getxattr(view, inode, &query.name)?),
        Query::ListXattr(query) => query.respond(read::listxattr(view, inode)?),
        Query::ReadParent(query) => query.respond(read::parent(view, slots, inode)?),
        Query::ReadProjectId(query) => query.respond(read::project(view, inode)?),
        Query::ReadLogged(query) => query.respond(logged_bytes(view, inode, query.part)?),
        Query::ReadUses(query) => query.respond(read::uses(view, inode, query)?),
        Query::ReadSharedBytes(query) => query.respond(read::shared_bytes(view, inode)?),
        // Only in a snapshot: live copies need leases (`copies.rs`).
        Query::ReadCopies(query) => {
            let copies = read::copies(view, slots, None, inode, &query.wanted, |_| true)?;
            query.respond(Copies { leases: Vec::new(), copies })
        }
    })
}

/// Only a reader of the file gets the bytes, because the segment may hold those of other files.
fn logged_bytes(view: &impl View, inode: InodeId, part: Extent) -> Result<LoggedBytes, ReadError> {
    if !read::has_extent(view, inode, &part)? {
        // An absent file is refused, as in every other read.
        return read::getattr(view, inode).map(|_| LoggedBytes::Moved);
    }
    let Some(object) = read::logged_object(view, part.segment)? else { return Ok(LoggedBytes::Stored) };
    let bytes = format::read_unsealed(&object, part.segment_offset..part.segment_offset + part.length);
    let bytes = bytes.map_err(|why| Corrupt(format!("the logged segment {} is damaged: {why}", part.segment)))?;
    Ok(LoggedBytes::Found(Bytes::copy_from_slice(bytes)))
}

/// Adds a directory's fragments to its own part of an answer. They are omitted until the first name
/// has moved, because they may not exist before that.
fn partial<T>(own: T, fragments: Option<Fragments>) -> Partial<T> {
    Partial { own, fragments: fragments.filter(|map| map.moved > Cut::Start) }
}
