//! The inode numbers that this client gives to `.snap` directories and to inodes in snapshots.
//!
//! A number packs a mark, the snapshot's index in a table, and the server's inode id. So the layers
//! above treat these inodes like any other. Not here: reading them (`meta/snapshots.rs`).
//!
//! Invariant: a number keeps its meaning while the front end references any inode of its snapshot.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pando_types::command::Command;
use pando_types::fragments::Fragments;
use pando_types::request::{Content, DirectoryEntry, DirectoryPage, InodeRef, Located, Partial, Response};
use pando_types::{Attr, Errno, FileName, FsError, InodeId, Snapshot};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::mount_state::{MountState, Saved, StateKind, StateRecord};
use crate::snapshot_access::SnapshotAncestor;

/// The name of the virtual directory that lists a directory's snapshots.
pub const SNAP_NAME: &[u8] = b".snap";
/// Marks a snapshot inode number. Servers never use the slots that have this bit.
const MARK: u64 = 1 << 62;
const INDEX_BITS: u32 = 14;
const SLOT_BITS: u32 = pando_types::slot_blocks::USED_SLOT_BITS;
const SEQUENCE_BITS: u32 = 62 - INDEX_BITS - SLOT_BITS;
/// The name of a snapshot is looked up at shard 0 again after this time, because another shard may
/// have missed its deletion.
const NAME_AGE_MAX: Duration = Duration::from_secs(60);

/// Gives an index to each snapshot that this client has visited.
#[derive(Default)]
pub(crate) struct SnapshotInodes(RwLock<SnapshotTable>);

#[derive(Default)]
struct SnapshotTable {
    /// Element 0 has index 1. Index 0 stands for `.snap` directories.
    all: Vec<VisitedSnapshot>,
    /// Where the search for a reusable index continues, so that the oldest is reused first.
    next: usize,
    state: MountState,
}

#[derive(Serialize, Deserialize)]
struct SavedSnapshot {
    position: usize,
    snapshot: Snapshot,
}

impl Saved for SavedSnapshot {
    const KIND: StateKind = StateKind::Snapshot;
}

pub(crate) struct VisitedSnapshot {
    snapshot: Snapshot,
    /// The number of the snapshot's inodes that the front end references. Signed, because a release
    /// may be reported before its reference.
    references: i64,
    /// The cached result of `Meta::snapshot_ancestors`.
    pub(crate) ancestors: Option<Arc<[SnapshotAncestor]>>,
    /// Its name and the time of that lookup, if it was made of this very directory. No other
    /// snapshot can hide such a name.
    pub(crate) own_name: Option<(FileName, Instant)>,
    record: StateRecord,
}

impl VisitedSnapshot {
    fn new(snapshot: Snapshot, record: StateRecord) -> VisitedSnapshot {
        VisitedSnapshot { snapshot, references: 0, ancestors: None, own_name: None, record }
    }
}

/// A decoded snapshot inode number.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SnapshotInode {
    /// The `.snap` of this directory.
    SnapDirectory(InodeId),
    /// An inode in a snapshot. The snapshot's `directory` is the one through whose `.snap` it was
    /// reached: Linux allows a directory only one path, so each path needs its own numbers.
    File(Snapshot, InodeId),
}

/// Whether an inode is in a snapshot or is a `.snap` directory.
pub fn is_snapshot_inode(inode: InodeId) -> bool {
    inode.0 >> 62 == 1
}

/// Whether an inode is a `.snap` directory.
pub fn is_snap_directory(inode: InodeId) -> bool {
    inode.0 >> (62 - INDEX_BITS) == 1 << INDEX_BITS
}

/// For a `.snap` directory, the directory that it belongs to.
pub fn parent_of_snap_directory(inode: InodeId) -> Option<InodeId> {
    is_snap_directory(inode).then(|| server_inode(inode))
}

pub(crate) fn pack(index: u64, inode: InodeId) -> Result<InodeId, FsError> {
    let (slot, sequence) = (u64::from(inode.slot().0), inode.sequence());
    if slot >> SLOT_BITS != 0 || sequence >> SEQUENCE_BITS != 0 || is_snapshot_inode(inode) {
        return Err(FsError::user(Errno::EOVERFLOW));
    }
    Ok(InodeId(MARK | index << (62 - INDEX_BITS) | slot << SEQUENCE_BITS | sequence))
}

pub(crate) fn snapshot_index(number: InodeId) -> u64 {
    (number.0 & !MARK) >> (62 - INDEX_BITS)
}

fn server_inode(inode: InodeId) -> InodeId {
    let (slot, sequence) = ((inode.0 >> SEQUENCE_BITS) & ((1 << SLOT_BITS) - 1), inode.0 & ((1 << SEQUENCE_BITS) - 1));
    InodeId(slot << InodeId::SEQUENCE_BITS | sequence)
}

impl SnapshotInodes {
    /// The table of the predecessor, if there is one. The front end reports its references again.
    pub(crate) fn inherit(state: &MountState) -> Result<SnapshotInodes, FsError> {
        let mut saved = state.inherit::<SavedSnapshot>()?;
        saved.sort_by_key(|(saved, _)| saved.position);
        if !saved.iter().map(|(saved, _)| saved.position).eq(0..saved.len()) {
            return Err(FsError::bug("the saved table of snapshots has a gap"));
        }
        let all = saved.into_iter().map(|(saved, record)| VisitedSnapshot::new(saved.snapshot, record)).collect();
        Ok(SnapshotInodes(RwLock::new(SnapshotTable { all, next: 0, state: state.clone() })))
    }

    /// The index of a snapshot, and whether it was just taken over from another snapshot. ENFILE if
    /// all indexes are referenced.
    pub(crate) fn assign_index(&self, snapshot: Snapshot) -> Result<(u64, bool), FsError> {
        let find = |table: &SnapshotTable| {
            table.all.iter().position(|visited| visited.snapshot == snapshot).map(|at| (at as u64 + 1, false))
        };
        if let Some(found) = find(&self.0.read()) {
            return Ok(found);
        }
        let mut table = self.0.write();
        if let Some(found) = find(&table) {
            return Ok(found);
        }
        let count = table.all.len();
        if count + 1 < 1 << INDEX_BITS {
            let record = table.state.add(|| SavedSnapshot { position: count, snapshot });
            table.all.push(VisitedSnapshot::new(snapshot, record));
            return Ok((count as u64 + 1, false));
        }
        let free = (0..count).map(|n| (table.next + n) % count).find(|at| table.all[*at].references == 0);
        let free = free.ok_or_else(|| FsError::user(Errno::ENFILE))?;
        let mut record = std::mem::take(&mut table.all[free].record);
        table.state.save(&mut record, || SavedSnapshot { position: free, snapshot });
        table.all[free] = VisitedSnapshot::new(snapshot, record);
        table.next = free + 1;
        Ok((free as u64 + 1, true))
    }

    /// The snapshot of a directory that has lately had this name. It may have been deleted since.
    pub(crate) fn last_named(&self, directory: InodeId, name: &FileName) -> Option<Snapshot> {
        let is_named = |visited: &&VisitedSnapshot| {
            visited.snapshot.directory == directory
                && visited.own_name.as_ref().is_some_and(|(own, at)| own == name && at.elapsed() < NAME_AGE_MAX)
        };
        let table = self.0.read();
        table.all.iter().filter(is_named).map(|visited| visited.snapshot).max_by_key(|snapshot| snapshot.generation)
    }

    pub(crate) fn forget_names(&self) {
        self.0.write().all.iter_mut().for_each(|visited| visited.own_name = None);
    }

    pub(crate) fn hold(&self, number: InodeId, delta: i64) {
        let mut table = self.0.write();
        if let Some(visited) = snapshot_index(number).checked_sub(1).and_then(|at| table.all.get_mut(at as usize)) {
            visited.references += delta;
        }
    }

    /// Runs `visit` on a snapshot's entry, unless its index has been reused for another snapshot.
    pub(crate) fn with_entry<T>(
        &self,
        number: InodeId,
        snapshot: Snapshot,
        visit: impl FnOnce(&mut VisitedSnapshot) -> T,
    ) -> Option<T> {
        let mut table = self.0.write();
        table
            .all
            .get_mut(snapshot_index(number).checked_sub(1)? as usize)
            .filter(|visited| visited.snapshot == snapshot)
            .map(visit)
    }

    pub(crate) fn decode(&self, number: InodeId) -> Result<SnapshotInode, FsError> {
        let (index, inode) = (snapshot_index(number), server_inode(number));
        let Some(at) = index.checked_sub(1) else { return Ok(SnapshotInode::SnapDirectory(inode)) };
        let snapshot = self.0.read().all.get(at as usize).map(|visited| visited.snapshot);
        snapshot.map(|snapshot| SnapshotInode::File(snapshot, inode)).ok_or_else(|| FsError::user(Errno::ESTALE))
    }
}

/// Translates the server's inode ids in an answer to snapshot inode numbers.
pub(crate) fn translate_answer(index: u64, answer: Response) -> Result<Response, FsError> {
    let number = |inode: InodeId| pack(index, inode);
    let attr = |attr: Attr| Ok::<_, FsError>(Attr { inode: number(attr.inode)?, ..attr });
    let inode_ref = |found| match found {
        InodeRef::Here(found) => attr(found).map(InodeRef::Here),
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

/// Whether a command would modify a snapshot.
pub(crate) fn changes_snapshot(command: &Command) -> bool {
    let facts = command.facts();
    facts.home.iter().chain(facts.other_inode).any(is_snapshot_inode)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::command::XattrMode;
    use pando_types::{FileName, Generation, SlotId};

    fn snapshot(generation: u64) -> Snapshot {
        Snapshot { generation: Generation(generation), directory: InodeId::ROOT }
    }

    #[test]
    fn snapshot_numbers_are_stable_and_distinct_from_live_ones() {
        let (inodes, inode) = (SnapshotInodes::default(), InodeId::new(SlotId(1024), 1 << 36));
        let number = |generation| pack(inodes.assign_index(snapshot(generation)).unwrap().0, inode).unwrap();
        let (first, second) = (number(7), number(9));
        assert!(is_snapshot_inode(first) && !is_snapshot_inode(inode) && first != second && first == number(7));
        assert_eq!(inodes.decode(second).unwrap(), SnapshotInode::File(snapshot(9), inode));
        let snapshots = pack(0, inode).unwrap();
        assert!(is_snap_directory(snapshots) && !is_snap_directory(first));
        assert_eq!((parent_of_snap_directory(snapshots), parent_of_snap_directory(first)), (Some(inode), None));
        assert_eq!(inodes.decode(snapshots).unwrap(), SnapshotInode::SnapDirectory(inode));
        assert!(pack(1, first).is_err(), "snapshots do not nest");
        assert!(pack(0, InodeId::new(SlotId(5000), 1)).is_err() && inodes.decode(pack(3, inode).unwrap()).is_err());
    }

    #[test]
    fn indexes_of_unreferenced_snapshots_are_reused() {
        let (inodes, all) = (SnapshotInodes::default(), 1..1 << INDEX_BITS);
        let number = |generation| inodes.assign_index(snapshot(generation)).map_err(|error| error.errno);
        let inode = |index| pack(index, InodeId::ROOT).unwrap();
        assert!(all.clone().all(|generation| number(generation) == Ok((generation, false))));
        all.filter(|index| ![5, 9].contains(index)).for_each(|index| inodes.hold(inode(index), 1));
        assert_eq!((number(77_777), number(4), number(88_888)), (Ok((5, true)), Ok((4, false)), Ok((9, true))));
        inodes.hold(inode(5), 1);
        inodes.hold(inode(9), 1);
        assert_eq!(number(99_999), Err(Errno::ENFILE));
        inodes.hold(inode(3), -1);
        assert_eq!(number(99_999), Ok((3, true)));
    }

    #[test]
    fn commands_on_snapshot_inodes_are_detected() {
        let (frozen, live) = (pack(1, InodeId::ROOT).unwrap(), InodeId::ROOT);
        let name = FileName::new(b"x").unwrap();
        let link = |inode, parent| Command::Link { inode, parent, name: name.clone() };
        assert!(
            changes_snapshot(&link(frozen, live))
                && changes_snapshot(&link(live, frozen))
                && !changes_snapshot(&link(live, live))
        );
        let xattr = pando_types::XattrName::new(b"user.x").unwrap();
        assert!(changes_snapshot(&Command::SetXattr {
            inode: frozen,
            name: xattr,
            value: vec![],
            mode: XattrMode::Any
        }));
    }
}
