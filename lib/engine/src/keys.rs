//! The kinds of records and the layout of their keys.
//!
//! Key = slot (u32 BE) | kind (u8) | id (u64 BE) | rest. Values begin with a version byte,
//! which each kind counts for itself (`pando_types::format`).
//!
//! All records of a slot's files have the slot as prefix, so a split rewrites none of them. The
//! shard's own records use the slot number [`SHARD_SLOT`] and the shard as id. Within a slot,
//! inodes come before dentries and dentries before extents, so `ls -l` reads two contiguous ranges
//! and skips the extents.
//! Invariants: kind bytes are never reused. Each record's file defines its key and value and tests
//! their bytes.

use pando_types::{Format, InodeId, ShardId, SlotId};

use crate::error::Corrupt;

pub mod access_key;
pub mod account;
pub mod backlink;
pub mod counter;
pub mod damage;
pub mod damage_mark;
pub mod delegation;
pub mod dentry;
pub mod detached;
pub mod divergence;
pub mod ended_session;
pub mod extent;
pub mod file_lock;
pub mod foreign;
pub mod frozen;
pub mod history;
pub mod home_snapshot;
pub mod inode;
pub mod intent;
pub mod interim_snapshots;
pub mod kept_files;
pub mod layout;
pub mod level;
pub mod logged;
pub mod moving;
pub mod note;
pub mod op_result;
pub mod orphan;
pub mod projects;
pub mod removed;
pub mod reservation;
pub mod retag;
pub mod schedule;
pub mod segment;
pub mod session;
pub mod shard;
pub mod shard_map;
pub mod slot_link;
pub mod slots;
pub mod snapshot_name;
pub mod snapshot_owner;
pub mod snapshots;
pub mod staged;
pub mod usage;
pub mod uses;
pub mod write_history;
pub mod written_range;
pub mod xattr;

/// The slot part of keys of shard records; not a slot of inodes.
pub const SHARD_SLOT: u32 = u32::MAX;

/// Bytes of a key up to and including the id.
pub const PREFIX_BYTES: usize = 13;

/// The kind of a record. 0 and 255 stay unused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum KeyKind {
    /// Next inode sequence of a slot.
    Counter = 0x10,
    /// Inodes and bytes of a slot.
    Usage = 0x11,
    /// Inodes and bytes of a slot that only snapshots hold.
    SnapshotUsage = 0x12,
    /// Another slot to which the directories of a slot lead.
    SlotLink = 0x13,
    /// An old version of a record.
    History = 0x1e,
    /// Index of old versions by generation.
    HistoryIndex = 0x1f,
    /// Attributes, inline data or link target.
    Inode = 0x20,
    /// (parent, name) -> inode.
    Dentry = 0x21,
    /// File range -> segment.
    Extent = 0x22,
    /// Extended attribute.
    Xattr = 0x23,
    /// Dentry beyond the first of a file with several links.
    Backlink = 0x24,
    /// Nameless inode and its holder.
    Orphan = 0x25,
    /// Live bytes of a segment.
    Segment = 0x26,
    /// A segment without live bytes, to be deleted.
    DeadSegment = 0x27,
    /// Orphans by holder.
    OrphanIndex = 0x28,
    /// The locks of a file, or the session that manages them.
    FileLock = 0x29,
    /// The charged inode ids of a delegated directory.
    Reservation = 0x2a,
    /// A directory whose entries must still get its project.
    Retag = 0x2b,
    /// A directory without a name, whose tree is being removed.
    Detached = 0x2c,
    /// Where the bytes of a foreign segment are.
    Foreign = 0x2d,
    /// What Data Insight has noted about an inode.
    Note = 0x2e,
    /// The object of a segment that is not in the store yet.
    Logged = 0x2f,
    /// The name of a snapshot of a directory.
    HomeSnapshot = 0x30,
    /// Which job has read or written in a directory.
    Use = 0x31,
    /// The lost ranges of a file.
    Damage = 0x32,
    /// A file below a directory that may be damaged.
    DamageMark = 0x33,
    /// The versions of a file that its written ranges cover.
    WriteHistory = 0x34,
    /// Who has last changed a range of a file.
    WrittenRange = 0x35,
    /// Clock, generation, session counter and totals of a shard.
    State = 0x40,
    /// The mark of the last applied batch.
    Applied = 0x41,
    /// A client's registration.
    Session = 0x42,
    /// Replies of a session that the client may still ask for.
    OpResult = 0x43,
    /// Slots, shards and nodes; only in shard 0.
    ShardMap = 0x47,
    /// The slots that the shard owns.
    Slots = 0x48,
    /// The locks of a prepared cross-shard change.
    Intent = 0x49,
    /// The participants' steps for a cross-shard change that this shard has decided.
    Decided = 0x4a,
    /// This node's replica of the shard is being deleted.
    Removed = 0x4b,
    /// A directory whose names are moving to its fragments.
    Moving = 0x4c,
    /// A session with staged segments; only in shard 0.
    Staged = 0x4d,
    /// The list of snapshots.
    Snapshots = 0x4e,
    /// A snapshot's name; only in shard 0.
    SnapshotName = 0x4f,
    /// A snapshot schedule; only in shard 0.
    Schedule = 0x50,
    /// The shard's replicas differ.
    Divergence = 0x58,
    /// The ordinary user who made a snapshot; only in shard 0.
    SnapshotOwner = 0x59,
    /// The shard's feature level.
    Level = 0x5a,
    /// The table of projects.
    Projects = 0x5b,
    /// The usage and the allowance of a project.
    Account = 0x5c,
    /// An S3 key; only in shard 0.
    AccessKey = 0x5d,
    /// The shard waits for a merge.
    Frozen = 0x5e,
    /// A session that has ended lately.
    EndedSession = 0x5f,
    /// The changes of snapshots that shard 0 has yet to adopt.
    InterimSnapshots = 0x60,
    /// The files that a session's client may have open.
    KeptFiles = 0x61,
}

impl KeyKind {
    /// Every kind, in key order.
    pub const ALL: [KeyKind; 52] = {
        use KeyKind::*;
        [
            Counter,
            Usage,
            SnapshotUsage,
            SlotLink,
            History,
            HistoryIndex,
            Inode,
            Dentry,
            Extent,
            Xattr,
            Backlink,
            Orphan,
            Segment,
            DeadSegment,
            OrphanIndex,
            FileLock,
            Reservation,
            Retag,
            Detached,
            Foreign,
            Note,
            Logged,
            HomeSnapshot,
            Use,
            Damage,
            DamageMark,
            WriteHistory,
            WrittenRange,
            State,
            Applied,
            Session,
            OpResult,
            ShardMap,
            Slots,
            Intent,
            Decided,
            Removed,
            Moving,
            Staged,
            Snapshots,
            SnapshotName,
            Schedule,
            Divergence,
            SnapshotOwner,
            Level,
            Projects,
            Account,
            AccessKey,
            Frozen,
            EndedSession,
            InterimSnapshots,
            KeptFiles,
        ]
    };

    /// The format of its values.
    pub fn format(self) -> Format {
        match self {
            KeyKind::Counter => Format::Counter,
            KeyKind::Usage => Format::Usage,
            KeyKind::SnapshotUsage => Format::Usage,
            KeyKind::History => Format::History,
            KeyKind::HistoryIndex => Format::HistoryIndex,
            KeyKind::Inode => Format::Inode,
            KeyKind::Dentry => Format::Dentry,
            KeyKind::Extent => Format::Extent,
            KeyKind::Xattr => Format::Xattr,
            KeyKind::Backlink => Format::Backlink,
            KeyKind::Orphan => Format::Orphan,
            KeyKind::Segment => Format::LiveSegment,
            KeyKind::DeadSegment => Format::DeadSegment,
            KeyKind::OrphanIndex => Format::OrphanIndex,
            KeyKind::FileLock => Format::FileLock,
            KeyKind::State => Format::ShardState,
            KeyKind::Applied => Format::Applied,
            KeyKind::Session => Format::Session,
            KeyKind::OpResult => Format::OpResult,
            KeyKind::ShardMap => Format::ShardMap,
            KeyKind::Slots => Format::Slots,
            KeyKind::Intent => Format::Intent,
            KeyKind::Decided => Format::Decided,
            KeyKind::Removed => Format::Removed,
            KeyKind::Moving => Format::Moving,
            KeyKind::Staged => Format::Staged,
            KeyKind::Snapshots => Format::Snapshots,
            KeyKind::SnapshotName => Format::SnapshotName,
            KeyKind::Schedule => Format::Schedule,
            KeyKind::Divergence => Format::Divergence,
            KeyKind::SnapshotOwner => Format::SnapshotOwner,
            KeyKind::Level => Format::ShardLevel,
            KeyKind::Projects => Format::Projects,
            KeyKind::Account => Format::Account,
            KeyKind::Reservation => Format::Reservation,
            KeyKind::Retag => Format::Retag,
            KeyKind::Detached => Format::Detached,
            KeyKind::Foreign => Format::ForeignObject,
            KeyKind::Note => Format::Note,
            KeyKind::Use => Format::Use,
            KeyKind::Damage => Format::Damage,
            KeyKind::DamageMark => Format::DamageMark,
            KeyKind::WriteHistory => Format::WriteHistory,
            KeyKind::WrittenRange => Format::WrittenRange,
            KeyKind::Logged => Format::LoggedSegment,
            KeyKind::AccessKey => Format::AccessKey,
            KeyKind::SlotLink => Format::SlotLink,
            KeyKind::Frozen => Format::Frozen,
            KeyKind::EndedSession => Format::EndedSession,
            KeyKind::HomeSnapshot => Format::HomeSnapshot,
            KeyKind::InterimSnapshots => Format::InterimSnapshots,
            KeyKind::KeptFiles => Format::KeptFiles,
        }
    }

    /// The kind with this byte.
    pub fn from_byte(byte: u8) -> Option<KeyKind> {
        KeyKind::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// Builds the start of a key, with capacity for `rest` more bytes.
pub(crate) fn prefix(slot: u32, kind: KeyKind, id: u64, rest: usize) -> Vec<u8> {
    let mut key = Vec::with_capacity(PREFIX_BYTES + rest);
    key.extend_from_slice(&slot.to_be_bytes());
    key.push(kind as u8);
    key.extend_from_slice(&id.to_be_bytes());
    key
}

pub(crate) fn of_inode(kind: KeyKind, inode: InodeId, rest: usize) -> Vec<u8> {
    prefix(inode.slot().0, kind, inode.0, rest)
}

pub(crate) fn of_shard(kind: KeyKind, shard: ShardId, rest: usize) -> Vec<u8> {
    prefix(SHARD_SLOT, kind, u64::from(shard.0), rest)
}

/// The first key after all keys that begin with `prefix`.
pub fn after(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    vec![u8::MAX; PREFIX_BYTES + 1]
}

/// The prefix of all keys of a kind in a slot.
pub(crate) fn slot_prefix(slot: SlotId, kind: KeyKind) -> Vec<u8> {
    let mut key = slot.0.to_be_bytes().to_vec();
    key.push(kind as u8);
    key
}

/// The key ranges `[from, to)` of a shard: its slots, then its own records except for the applied
/// mark and the removal marker.
pub fn of_owner(slots: &slots::Slots, shard: ShardId) -> Vec<(Vec<u8>, Vec<u8>)> {
    let runs = slots.runs().iter();
    let mut ranges: Vec<_> =
        runs.map(|(first, last)| (first.0.to_be_bytes().to_vec(), (last.0 + 1).to_be_bytes().to_vec())).collect();
    for kind in KeyKind::ALL
        .into_iter()
        .filter(|kind| *kind >= KeyKind::State && !matches!(kind, KeyKind::Applied | KeyKind::Removed))
    {
        let prefix = of_shard(kind, shard, 0);
        let end = after(&prefix);
        ranges.push((prefix, end));
    }
    ranges
}

/// Every key of the store: `[from, to)`.
pub fn whole() -> (Vec<u8>, Vec<u8>) {
    (Vec::new(), after(&[]))
}

/// A key's slot, kind, id and rest.
pub fn split(key: &[u8]) -> Result<(u32, KeyKind, u64, &[u8]), Corrupt> {
    let damaged = || Corrupt(format!("key \"{}\" has an unknown kind", key.escape_ascii()));
    let (prefix, rest) = key.split_at_checked(PREFIX_BYTES).ok_or_else(damaged)?;
    let slot = u32::from_be_bytes(prefix[..4].try_into().expect("four bytes"));
    let kind = KeyKind::from_byte(prefix[4]).ok_or_else(damaged)?;
    let id = u64::from_be_bytes(prefix[5..].try_into().expect("eight bytes"));
    Ok((slot, kind, id, rest))
}

/// The inode of an inode-keyed record.
pub(crate) fn owner(key: &[u8]) -> Result<(InodeId, &[u8]), Corrupt> {
    let (slot, _, id, rest) = split(key)?;
    let inode = InodeId(id);
    if inode.slot() != SlotId(slot) {
        return Err(Corrupt(format!("key \"{}\" is not in the slot of its inode", key.escape_ascii())));
    }
    Ok((inode, rest))
}

#[cfg(test)]
mod golden_test;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_keep_their_bytes() {
        let bytes: Vec<u8> = KeyKind::ALL.iter().map(|kind| *kind as u8).collect();
        assert_eq!(
            bytes,
            [
                0x10, 0x11, 0x12, 0x13, 0x1e, 0x1f, 0x20, 0x21, 0x22, 0x23, 0x24, 0x25, 0x26, 0x27, 0x28, 0x29, 0x2a,
                0x2b, 0x2c, 0x2d, 0x2e, 0x2f, 0x30, 0x31, 0x32, 0x33, 0x34, 0x35, 0x40, 0x41, 0x42, 0x43, 0x47, 0x48,
                0x49, 0x4a, 0x4b, 0x4c, 0x4d, 0x4e, 0x4f, 0x50, 0x58, 0x59, 0x5a, 0x5b, 0x5c, 0x5d, 0x5e, 0x5f, 0x60,
                0x61
            ],
            "byte values are never reused"
        );
        assert!(KeyKind::ALL.iter().all(|kind| KeyKind::from_byte(*kind as u8) == Some(*kind)));
    }

    #[test]
    fn the_end_of_a_prefix_is_after_all_its_keys() {
        assert_eq!(after(&[1, 2]), [1, 3]);
        assert_eq!(after(&[1, 255]), [2]);
        let (from, to) = whole();
        let last = prefix(u32::MAX, KeyKind::ShardMap, u64::MAX, 0);
        assert!(from < last && last < to);
    }

    #[test]
    fn a_key_splits_into_its_parts() {
        let key = prefix(7, KeyKind::Xattr, 9, 0);
        assert_eq!(split(&key).unwrap(), (7, KeyKind::Xattr, 9, &b""[..]));
        assert!(split(&key[..12]).is_err());
        assert!(owner(&key).is_err(), "inode 9 is of slot 0");
    }
}
