//! Snapshots as directories: `D/.snap/NAME` is D as it was, and everything below it.
//!
//! What is in a snapshot has inode numbers of its own here: a mark, which snapshot, and the number that the servers know. So all that works with
//! inodes works with these, and only the question to a server is another one. `.snap` itself is made up: it is in every directory and in
//! no listing. Not here: making and deleting them (`client.rs`). Invariant: a number means the same as long as this client lives.

use std::sync::{Arc, PoisonError, RwLock};

use futures::future::BoxFuture;
use pando_types::acl::ACCESS_XATTR;
use pando_types::command::Command;
use pando_types::fragments::Fragments;
use pando_types::limits::CACHED_SNAPSHOT_ANCESTORS_MAX;
use pando_types::request::{
    Content, DirectoryEntry, DirectoryPage, InodeQuery, InodeRead, InodeRef, ListSnapshots, Located, Partial, Query,
    ReadParent, Response,
};
use pando_types::{Attr, Errno, FileKind, FileName, FsError, Generation, InodeId, NamedSnapshot, Snapshot, Timestamp};

use super::snapshot_access::SnapshotAncestor;
use super::{Meta, ROOT_SLOT};

/// The name of the virtual directory that lists a directory's snapshots.
pub(crate) const SNAPSHOTS: &[u8] = b".snap";
/// Marks a snapshot inode number. Servers never use the slots that have this bit.
const MARK: u64 = 1 << 62;
const WHICH_BITS: u32 = 14;
/// Servers give directories slots up to 1024.
const SLOT_BITS: u32 = 11;
const SEQUENCE_BITS: u32 = 62 - WHICH_BITS - SLOT_BITS;

/// Gives an index to each snapshot that this client has visited.
#[derive(Default)]
pub(super) struct Past(RwLock<Seen>);

#[derive(Default)]
struct Seen {
    /// Element 0 has index 1. Index 0 stands for `.snap` directories.
    all: Vec<Known>,
    /// Where the search for a reusable index continues, so that the oldest is reused first.
    next: usize,
}

struct Known {
    snapshot: Snapshot,
    /// The number of the snapshot's inodes that the front end references. Signed, because a release
    /// may be reported before its reference.
    held: i64,
    /// The cached result of `Meta::snapshot_ancestors`.
    ancestors: Option<Arc<[SnapshotAncestor]>>,
}

/// A decoded snapshot inode number.
#[derive(Debug, PartialEq, Eq)]
enum Meaning {
    /// The `.snap` of this directory.
    Snapshots(InodeId),
    /// An inode in a snapshot. The snapshot's `directory` is the one through whose `.snap` it was
    /// reached: Linux allows a directory only one path, so each path needs its own numbers.
    File(Snapshot, InodeId),
}

/// Whether an inode is in a snapshot or is a `.snap` directory.
pub(crate) fn is_past(inode: InodeId) -> bool {
    inode.0 >> 62 == 1
}

/// Whether an inode is a `.snap` directory.
pub(crate) fn are_snapshots(inode: InodeId) -> bool {
    inode.0 >> (62 - WHICH_BITS) == 1 << WHICH_BITS
}

/// For a `.snap` directory, the directory that it belongs to.
pub(crate) fn of_snapshots(inode: InodeId) -> Option<InodeId> {
    are_snapshots(inode).then(|| unpacked(inode))
}

fn packed(which: u64, inode: InodeId) -> Result<InodeId, FsError> {
    let (slot, sequence) = (u64::from(inode.slot().0), inode.sequence());
    if slot >> SLOT_BITS != 0 || sequence >> SEQUENCE_BITS != 0 || is_past(inode) {
        return Err(FsError::user(Errno::EOVERFLOW));
    }
    Ok(InodeId(MARK | which << (62 - WHICH_BITS) | slot << SEQUENCE_BITS | sequence))
}

fn which(number: InodeId) -> u64 {
    (number.0 & !MARK) >> (62 - WHICH_BITS)
}

fn unpacked(inode: InodeId) -> InodeId {
    let (slot, sequence) = ((inode.0 >> SEQUENCE_BITS) & ((1 << SLOT_BITS) - 1), inode.0 & ((1 << SEQUENCE_BITS) - 1));
    InodeId(slot << InodeId::SEQUENCE_BITS | sequence)
}

impl Past {
    /// The index of a snapshot, and whether it was just taken over from another snapshot. ENFILE if
    /// all indexes are referenced.
    fn which(&self, snapshot: Snapshot) -> Result<(u64, bool), FsError> {
        let known =
            |seen: &Seen| seen.all.iter().position(|of| of.snapshot == snapshot).map(|at| (at as u64 + 1, false));
        if let Some(found) = known(&self.0.read().unwrap_or_else(PoisonError::into_inner)) {
            return Ok(found);
        }
        let mut seen = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(found) = known(&seen) {
            return Ok(found);
        }
        let count = seen.all.len();
        if count + 1 < 1 << WHICH_BITS {
            seen.all.push(Known { snapshot, held: 0, ancestors: None });
            return Ok((count as u64 + 1, false));
        }
        let free = (0..count).map(|n| (seen.next + n) % count).find(|at| seen.all[*at].held == 0);
        let free = free.ok_or_else(|| FsError::user(Errno::ENFILE))?;
        seen.all[free] = Known { snapshot, held: 0, ancestors: None };
        seen.next = free + 1;
        Ok((free as u64 + 1, true))
    }

    fn hold(&self, number: InodeId, more: i64) {
        let mut seen = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = which(number).checked_sub(1).and_then(|at| seen.all.get_mut(at as usize)) {
            known.held += more;
        }
    }

    /// Runs `visit` on a snapshot's entry, unless its index has been reused for another snapshot.
    fn with_known<T>(&self, number: InodeId, snapshot: Snapshot, visit: impl FnOnce(&mut Known) -> T) -> Option<T> {
        let mut seen = self.0.write().unwrap_or_else(PoisonError::into_inner);
        seen.all.get_mut(which(number).checked_sub(1)? as usize).filter(|known| known.snapshot == snapshot).map(visit)
    }

    fn meaning(&self, number: InodeId) -> Result<Meaning, FsError> {
        let (which, inode) = (which(number), unpacked(number));
        let Some(at) = which.checked_sub(1) else { return Ok(Meaning::Snapshots(inode)) };
        let seen = self.0.read().unwrap_or_else(PoisonError::into_inner).all.get(at as usize).map(|of| of.snapshot);
        seen.map(|of| Meaning::File(of, inode)).ok_or_else(|| FsError::user(Errno::ESTALE))
    }
}

/// Translates the server's inode ids in an answer to snapshot inode numbers.
fn told(which: u64, answer: Response) -> Result<Response, FsError> {
    let number = |inode: InodeId| packed(which, inode);
    let attr = |attr: Attr| Ok::<_, FsError>(Attr { inode: number(attr.inode)?, ..attr });
    let inode_ref = |found| match found {
        InodeRef::Here(of) => attr(of).map(InodeRef::Here),
        InodeRef::Elsewhere(inode) => number(inode).map(InodeRef::Elsewhere),
    };
    let map = |map: Fragments| {
        let parts = map.parts.into_iter().map(number).collect::<Result<_, _>>()?;
        Ok::<_, FsError>(Fragments { parts, ..map })
    };
    Ok(match answer {
        Response::Attr(Partial { own, fragments }) => {
            Response::Attr(Partial { own: attr(own)?, fragments: fragments.map(map).transpose()? })
        }
        Response::Inode(found) => Response::Inode(inode_ref(found)?),
        Response::Located(Located::Inode(found)) => Response::Located(Located::Inode(inode_ref(found)?)),
        Response::Located(Located::Fragmented(fragments)) => Response::Located(Located::Fragmented(map(fragments)?)),
        Response::Content(content) => Response::Content(Content { attr: attr(content.attr)?, ..content }),
        Response::Directory(Partial { own: DirectoryPage { entries, end }, fragments }) => {
            let entry = |entry: DirectoryEntry| {
                let attr = entry.attr.map(attr).transpose()?;
                Ok::<_, FsError>(DirectoryEntry { inode: number(entry.inode)?, attr, ..entry })
            };
            let entries = entries.into_iter().map(entry).collect::<Result<_, _>>()?;
            Response::Directory(Partial {
                own: DirectoryPage { entries, end },
                fragments: fragments.map(map).transpose()?,
            })
        }
        other => other,
    })
}

impl Meta {
    /// Decodes a snapshot inode number into (generation, server inode). `None` for a live inode or
    /// a `.snap` directory.
    pub(super) fn origin(&self, number: InodeId) -> Option<(Generation, InodeId)> {
        match is_past(number).then(|| self.0.past.meaning(number)) {
            Some(Ok(Meaning::File(seen, inode))) => Some((seen.generation, inode)),
            _ => None,
        }
    }

    /// The number of the server inode `inode` in the snapshot that `number` belongs to.
    pub(super) fn beside(&self, number: InodeId, inode: InodeId) -> Result<InodeId, FsError> {
        packed(which(number), inode)
    }

    /// Resolves a path below a directory. The path may include `.snap`. Symbolic links are not
    /// followed.
    pub async fn resolve(&self, mut directory: InodeId, path: &[&[u8]]) -> Result<InodeId, FsError> {
        for name in path {
            let found = match *name {
                SNAPSHOTS => self.snapshots_of(directory).await?,
                name => self.lookup(directory, &FileName::new(name)?).await?,
            };
            directory = found.inode;
        }
        Ok(directory)
    }
}

/// Whether a command would modify a snapshot.
pub(super) fn is_refused(command: &Command) -> bool {
    let facts = command.facts();
    facts.home.iter().chain(facts.other_inode).any(is_past)
}

impl Meta {
    /// Reads an inode in a snapshot, or a `.snap` directory.
    pub(super) fn read_past(&self, number: InodeId, query: Query) -> BoxFuture<'_, Result<Response, FsError>> {
        // Boxed, because it runs further queries.
        Box::pin(async move {
            match self.0.past.meaning(number)? {
                Meaning::Snapshots(directory) => self.read_snapshots(number, directory, query).await,
                Meaning::File(seen, inode) => {
                    let read = InodeRead { inode, snapshot: Some(seen.generation), query };
                    told(which(number), self.send(inode.slot(), read.into()).await?)
                }
            }
        })
    }

    /// The generation of the snapshot that an inode is in; 0 for any other inode.
    pub(crate) fn generation(&self, inode: InodeId) -> u64 {
        self.origin(inode).map_or(0, |(generation, _)| generation.0)
    }

    /// The attributes of a directory's `.snap`. ENOENT for a directory inside a snapshot.
    pub(crate) async fn snapshots_of(&self, directory: InodeId) -> Result<Attr, FsError> {
        if is_past(directory) {
            return Err(FsError::user(Errno::ENOENT));
        }
        let attr = self.getattr(directory).await?;
        if attr.kind != FileKind::Directory {
            return Err(FsError::user(Errno::ENOTDIR));
        }
        Ok(Attr { inode: packed(0, directory)?, nlink: 2, size: 0, allocated: 0, ..attr })
    }

    async fn read_snapshots(&self, own: InodeId, directory: InodeId, query: Query) -> Result<Response, FsError> {
        match &query {
            Query::GetAttr(query) => Ok(query.respond(Partial::whole(self.snapshots_of(directory).await?))),
            Query::ReadParent(query) => Ok(query.respond(InodeRef::Here(self.getattr(directory).await?))),
            Query::Lookup(query) => {
                let found = self.snapshots(directory, |snapshot| snapshot.name == query.name).await?.pop();
                let generation = found.ok_or_else(|| FsError::user(Errno::ENOENT))?.snapshot.generation;
                let inode = self.number(Snapshot { generation, directory })?;
                Ok(query.respond(Located::Inode(InodeRef::Elsewhere(inode))))
            }
            Query::ReadDir(query) => {
                let (after, limit) = (&query.after, query.limit);
                let is_behind = |snapshot: &NamedSnapshot| after.as_ref().is_none_or(|after| snapshot.name > *after);
                let all = self.snapshots(directory, is_behind).await?;
                let end = all.len() <= limit as usize;
                let entry = |snapshot: NamedSnapshot| {
                    let inode = self.number(Snapshot { directory, ..snapshot.snapshot })?;
                    Ok::<_, FsError>(DirectoryEntry {
                        name: snapshot.name,
                        inode,
                        kind: FileKind::Directory,
                        attr: None,
                        is_plain: false,
                    })
                };
                let entries = all.into_iter().take(limit as usize).map(entry).collect::<Result<_, _>>()?;
                Ok(query.respond(Partial::whole(DirectoryPage { entries, end })))
            }
            Query::ListXattr(query) => Ok(query.respond(Vec::new())),
            // Without the directory's ACL, its mode would grant the mask to the whole owning group.
            Query::GetXattr(query) if query.name.as_bytes() == ACCESS_XATTR => {
                Ok(query.respond(self.getxattr(directory, &query.name).await?))
            }
            Query::GetXattr(_) => Err(FsError::user(Errno::ENODATA)),
            Query::ReadContent(_) | Query::ReadLink(_) => {
                Err(FsError::bug(format!("directory {own} of snapshots was taken for a file")))
            }
        }
    }

    /// The inode number of `.snap/NAME` for a snapshot.
    fn number(&self, seen: Snapshot) -> Result<InodeId, FsError> {
        let (which, was_others) = self.0.past.which(seen)?;
        if was_others {
            self.0.maps.forget(|directory| is_past(directory) && self::which(directory) == which);
        }
        packed(which, seen.directory)
    }

    /// Records that a front end starts or stops referencing an inode. The numbers of a snapshot
    /// without references may be reused.
    pub(crate) fn hold(&self, inode: InodeId, is_known: bool) {
        if is_past(inode) {
            self.0.past.hold(inode, if is_known { 1 } else { -1 });
        }
    }

    /// The snapshots of these directories, ordered by directory and name. An empty list means all.
    pub async fn snapshots_of_directories(&self, of: Vec<InodeId>) -> Result<Vec<NamedSnapshot>, FsError> {
        self.ask(ROOT_SLOT, ListSnapshots { of }).await
    }

    /// The `wanted` snapshots that contain a directory, in name order: its own, and those of its
    /// ancestors that contained it at the time.
    async fn snapshots(
        &self,
        directory: InodeId,
        wanted: impl Fn(&NamedSnapshot) -> bool + Send,
    ) -> Result<Vec<NamedSnapshot>, FsError> {
        let mut of = vec![directory];
        while let Some(last) = of.last().copied().filter(|last| *last != InodeId::ROOT) {
            of.push(self.parent(last).await?.inode);
        }
        let all = self.snapshots_of_directories(of).await?;
        let mut shown: Vec<NamedSnapshot> = Vec::new();
        for snapshot in all.into_iter().filter(wanted) {
            // If names are equal, the snapshot of the nearer directory comes first and wins.
            let is_new = shown.iter().all(|known| known.name != snapshot.name);
            if is_new && self.was_in(directory, &snapshot).await? {
                shown.push(snapshot);
            }
        }
        shown.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(shown)
    }

    /// For the inode of `.snap/NAME`, when the snapshot was created. ENODATA for any other inode.
    pub(crate) async fn snapshot_created(&self, inode: InodeId) -> Result<Timestamp, FsError> {
        let absent = || FsError::user(Errno::ENODATA);
        let seen = match is_past(inode).then(|| self.0.past.meaning(inode)).transpose()? {
            Some(Meaning::File(seen, inode)) if seen.directory == inode => seen,
            _ => return Err(absent()),
        };
        let of = |known: &NamedSnapshot| known.snapshot.generation == seen.generation;
        self.snapshots(seen.directory, of).await?.pop().map(|known| known.created).ok_or_else(absent)
    }

    /// For the inode of `E/.snap/NAME`: the directories that were above E, nearest first, up to
    /// the one that the snapshot was made of. Empty for a snapshot of E itself.
    pub async fn snapshot_ancestors(&self, number: InodeId) -> Result<Arc<[SnapshotAncestor]>, FsError> {
        let (generation, directory) = self.origin(number).ok_or(Errno::ESTALE)?;
        let seen = Snapshot { generation, directory };
        if let Some(cached) = self.0.past.with_known(number, seen, |known| known.ancestors.clone()).flatten() {
            return Ok(cached);
        }
        let named = self.snapshots(directory, |named| named.snapshot.generation == generation).await?.pop();
        let top = named.ok_or(Errno::ENOENT)?.snapshot.directory;
        let ancestors: Arc<[SnapshotAncestor]> = self.read_ancestors(number, top).await?.into();
        if ancestors.len() <= CACHED_SNAPSHOT_ANCESTORS_MAX {
            self.0.past.with_known(number, seen, |known| known.ancestors = Some(ancestors.clone()));
        }
        Ok(ancestors)
    }

    /// Whether a directory was inside the snapshot's directory when the snapshot was created.
    async fn was_in(&self, directory: InodeId, snapshot: &NamedSnapshot) -> Result<bool, FsError> {
        let (top, generation, mut at) = (snapshot.snapshot.directory, snapshot.snapshot.generation, directory);
        while at != top {
            if at == InodeId::ROOT {
                return Ok(false);
            }
            at = match self.ask(at.slot(), ReadParent.in_snapshot(generation, at)).await {
                Ok(parent) => parent.id(),
                Err(error) if matches!(error.errno, Errno::ENOENT | Errno::ESTALE) => return Ok(false),
                Err(error) => return Err(error),
            };
        }
        Ok(true)
    }

    /// Makes a snapshot, or deletes one. EEXIST, ENOENT.
    pub(crate) async fn change_snapshots(&self, command: Command) -> Result<(), FsError> {
        self.change(ROOT_SLOT, command).await.map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::command::XattrMode;
    use pando_types::{FileName, Generation, SlotId};

    fn seen(generation: u64) -> Snapshot {
        Snapshot { generation: Generation(generation), directory: InodeId::ROOT }
    }

    #[test]
    fn numbers_of_the_past_are_none_of_now_and_keep_their_meaning() {
        let (past, inode) = (Past::default(), InodeId::new(SlotId(1024), 1 << 36));
        let number = |generation| packed(past.which(seen(generation)).unwrap().0, inode).unwrap();
        let (first, second) = (number(7), number(9));
        assert!(is_past(first) && !is_past(inode) && first != second && first == number(7));
        assert_eq!(past.meaning(second).unwrap(), Meaning::File(seen(9), inode));
        let snapshots = packed(0, inode).unwrap();
        assert!(are_snapshots(snapshots) && !are_snapshots(first));
        assert_eq!((of_snapshots(snapshots), of_snapshots(first)), (Some(inode), None));
        assert_eq!(past.meaning(snapshots).unwrap(), Meaning::Snapshots(inode));
        assert!(packed(1, first).is_err(), "there is no past of the past");
        assert!(packed(0, InodeId::new(SlotId(5000), 1)).is_err() && past.meaning(packed(3, inode).unwrap()).is_err());
    }

    #[test]
    fn numbers_of_snapshots_that_nobody_looks_into_are_given_to_others() {
        let (past, all) = (Past::default(), 1..1 << WHICH_BITS);
        let number = |generation| past.which(seen(generation)).map_err(|error| error.errno);
        let inode = |which| packed(which, InodeId::ROOT).unwrap();
        assert!(all.clone().all(|generation| number(generation) == Ok((generation, false))));
        all.filter(|which| ![5, 9].contains(which)).for_each(|which| past.hold(inode(which), 1));
        assert_eq!((number(77_777), number(4), number(88_888)), (Ok((5, true)), Ok((4, false)), Ok((9, true))));
        past.hold(inode(5), 1);
        past.hold(inode(9), 1);
        assert_eq!(number(99_999), Err(Errno::ENFILE));
        past.hold(inode(3), -1);
        assert_eq!(number(99_999), Ok((3, true)));
    }

    #[test]
    fn a_snapshot_is_changed_by_no_command() {
        let (past, live) = (packed(1, InodeId::ROOT).unwrap(), InodeId::ROOT);
        let name = FileName::new(b"x").unwrap();
        let link = |inode, parent| Command::Link { inode, parent, name: name.clone() };
        assert!(is_refused(&link(past, live)) && is_refused(&link(live, past)) && !is_refused(&link(live, live)));
        let xattr = pando_types::XattrName::new(b"user.x").unwrap();
        assert!(is_refused(&Command::SetXattr { inode: past, name: xattr, value: vec![], mode: XattrMode::Any }));
    }
}
