//! The table of all formats and their versions.
//!
//! A row is `version, level, since which release, until which release, golden bytes`. The steps
//! for a new row are in docs/internals/changing-formats.md.
//! Invariant: a released row never changes. It is removed only after its last release.

use super::FormatVersion;
use crate::level::{FeatureLevel, Release};

/// Every later release reads this version.
const ALWAYS: Option<Release> = None;

const fn until(major: u16, minor: u16, patch: u16) -> Option<Release> {
    Some(Release(major, minor, patch))
}

/// Declares [`Format`] with the name and the versions of each format, the oldest first.
macro_rules! formats {
    ($($format:ident $name:literal {
        $($number:literal, level $level:literal, since $since:tt, $until:expr, $golden:literal;)+
    })*) => {
        /// A kind of stored or sent data.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Format {
            $($format,)*
        }

        impl Format {
            pub const ALL: &[Format] = &[$(Format::$format),*];

            /// The name in messages.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Format::$format => $name,)*
                }
            }

            /// The versions that this program reads.
            pub const fn versions(self) -> &'static [FormatVersion] {
                match self {
                    $(Format::$format => const { &[$(FormatVersion {
                        number: $number,
                        level: FeatureLevel($level),
                        since: Release $since,
                        until: $until,
                        golden: $golden,
                    }),+] },)*
                }
            }
        }
    };
}

formats! {
    // The log of a shard.
    LogEntry "log entry" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x0a\x01\x01\x03\x09\x08\x03\x01\x01\x78\0";
        2, level 2, since (0, 2, 0), ALWAYS, b"\x02\x0a\x01\x02\x01\x03\x09\x08\x03\x01\x01\x78\0";
        3, level 3, since (0, 3, 0), ALWAYS, b"\x03\x0a\x01\x03\x01\x03\x09\x08\x03\x01\x01\x78\0";
    }
    RaftEntry "Raft entry" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x01\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x02\x68\x69";
    }
    RaftVote "Raft vote" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x02\x01";
    }
    RaftLogId "Raft log id" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\x01\x02";
    }
    RaftIdentity "identity of a Raft log" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01\0\0\0\0\0\0\x01\x02\x01";
    }
    RaftMark "applied mark" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x01\x03\x02\xac\x02\x01\x01\x01\0\x01\x01\x01\x02\x01\x03\
            \x61\x3a\x31\x02\x03\x62\x3a\x32";
    }
    SyncedMark "file SYNCED" {
        1, level 1, since (0, 2, 0), ALWAYS, b"\x01\0\0\0\0\0\0\x01\x02\xbd\x42\x56\x6b";
    }
    ImageFile "image file" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x50\x4e\x44\x4f\x49\x4d\x47\x01\x05\0\0\0\x99\x19\x63\x7d\x01\
            \0\0\0\0\x02\0\0\0\x36\x29\xa2\xe2\x61\x62\0\0\0\0\0\0\0\0\xff\xff\xff\xff\x02\0\0\0\0\0\
            \0\0";
    }
    ImageChunk "chunk of an image" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x0d\0\0\0\x02\0\0\0\xff\xff\xff\xff\x4d\0\0\0\0\0\0\0\0\
            \x01\x78";
    }

    // The records of a shard's state.
    Counter "counter record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x03\0\0\0\0\0\0\0";
    }
    Usage "usage record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0";
    }
    History "history record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x03\0\0\0\0\0\0\0\x76";
    }
    HistoryIndex "history index record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01";
    }
    Inode "inode record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x01\xed\x09\x01\0\0\0\x02\0\0\0\x03\0\0\0\x04\0\0\0\x05\0\
            \x01\0\x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\
            \xff\x0a\0\0\0\0\0\0\0\x0b\0\0\0\0\0\0\0\x0c\0\0\0\0\0\0\0\x0d\0\0\0\0\0\0\0\x68\x69";
        2, level 2, since (0, 2, 0), ALWAYS, b"\x02\x01\xed\x09\x01\0\0\0\x02\0\0\0\x03\0\0\0\x04\0\0\0\
            \x05\0\x01\0\x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0\xff\xff\xff\xff\xff\
            \xff\xff\xff\x0a\0\0\0\0\0\0\0\x0b\0\0\0\0\0\0\0\x0c\0\0\0\0\0\0\0\x0d\0\0\0\0\0\0\0\x0e\
            \0\0\0\0\0\0\0\x68\x69";
    }
    Dentry "dentry record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x02\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0";
    }
    Extent "extent record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x05\
            \0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0";
    }
    Xattr "xattr record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x02\0\0\0\0\0\0\0\x76";
    }
    Backlink "back-link record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x03\0\0\0\0\0\0\0";
    }
    Orphan "orphan record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0";
        2, level 4, since (0, 4, 0), ALWAYS, b"\x02\0\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x01\x05\0\0\0\0\0\0\0a";
    }
    OrphanIndex "orphan index record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01";
    }
    LiveSegment "segment record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0";
        2, level 4, since (0, 4, 0), ALWAYS, b"\x02\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0";
    }
    DeadSegment "dead segment record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x09\0\0\0\0\0\0\0";
        2, level 3, since (0, 3, 0), ALWAYS, b"\x02\x09\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0";
    }
    FileLock "file lock record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\0\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\
            \0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x09\0\0\0\0";
        2, level 4, since (0, 4, 0), ALWAYS, b"\x02\x05\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0";
    }
    ShardState "shard state record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\
            \0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0";
    }
    Applied "applied mark record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x6d";
    }
    Session "session record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0";
        2, level 3, since (0, 3, 0), ALWAYS, b"\x02\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\
            \x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0";
    }
    OpResult "op result record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x03\x02\0\0\0\x61\x62";
    }
    ShardMap "shard map record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x01\x01\x01\0\xff\xff\x3f\0\x01\0\x01\x01\x01\x01\x01\x01\
            \x03\x68\x3a\x31\0\0\0\0\x02\x03\0";
        2, level 2, since (0, 2, 0), ALWAYS, b"\x02\x02\x01\x01\0\xff\xff\x3f\0\x01\0\x01\x01\x01\x01\x01\x01\
            \x03\x68\x3a\x31\0\0\0\0\x02\x03\0\x01\x01\x06\x73\x33\x3a\x2f\x2f\x62\0";
        3, level 3, since (0, 3, 0), ALWAYS, b"\x03\x03\x01\x01\0\xff\xff\x3f\0\x01\0\x01\x01\x01\
            \x01\x01\x01\x03\x68\x3a\x31\0\0\0\0\0\x02\x03\0\x01\x01\x06\x73\x33\x3a\x2f\x2f\x62\
            \0\x07\0\0\0\0\x01\x0a\0\0\x01\x02\x03\x04\x05\0\0\0\0";
    }
    Slots "slots record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x01\0\0\0\x02\0\0\0\x07\0\0\0\x08\0\0\0";
    }
    Intent "intent record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x01\x03\0\x05\x01\x78\x01\x06\x02\x07";
    }
    Decided "decided change record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x01\x08\x09\x01\x02\x01\x06\x06";
    }
    Removed "removal record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01";
    }
    Moving "moving names record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x01\x01\x01\x78";
    }
    Staged "staged record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x6e\x3a\x2f\x64";
    }
    Snapshots "snapshots record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x01\x01\x05\x01\x03\x04";
    }
    SnapshotName "snapshot name record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0";
    }
    Schedule "schedule record" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x02\0\0\0\x03\0\0\0";
    }
    Divergence "divergence record" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01\x01\x02\x03\x01\x04\x05\x01\x06\x01\x78";
    }
    SnapshotOwner "snapshot owner record" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01\x07\0\0\0";
    }
    ShardLevel "level record" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01\x02\0";
    }
    Projects "table of projects" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01\x03\x01\x05\0\x02\x01\x06\x01\x01\x01\x61\x80\x80\x04\
            \x01\x09\x01\x08\x01\x0e\x01\0\0\0\x04\x01\x02\0\0\0\0\x01\x03\x01\0\x01\x07";
    }
    Account "account record" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01\xfe\xff\xff\xff\xff\xff\xff\xff\x03\0\0\0\0\0\0\0\
            \x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\
            \0\x09\0\0\0\0\0\0\0\x0a\0\0\0\0\0\0\0\x0b\0\0\0\0\0\0\0\x01\x0c\0\0\0\0\0\0\0\x0d\0\0\0\
            \0\0\0\0";
        2, level 3, since (0, 3, 0), ALWAYS, b"\x02\xfe\xff\xff\xff\xff\xff\xff\xff\x03\0\0\0\0\
            \0\0\0\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\
            \0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0\x09\0\0\0\0\
            \0\0\0\x0a\0\0\0\0\0\0\0\x0b\0\0\0\0\0\0\0\x01\x0c\0\0\0\
            \0\0\0\0\x0d\0\0\0\0\0\0\0\x0e\0\0\0";
    }
    Reservation "reservation record" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0";
    }
    Retag "retag record" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01\x02\0\0\0\0\0\0\0\x78";
    }
    Detached "record of a detached directory" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01x";
    }
    ForeignObject "record of an imported object" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01\x01b\x01\x01e\0\x01k\x01t\x05";
    }
    Note "note" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01\x01\x03\x02{}";
    }
    AccessKey "S3 key" {
        1, level 2, since (0, 2, 0), ALWAYS, b"\x01\0\x01\x02\x01\x03\x01\x01/\0\x080123456789abcdef";
    }
    LoggedSegment "record of a logged segment" {
        1, level 3, since (0, 3, 0), ALWAYS, b"\x01object";
    }
    SlotLink "slot link record" {
        1, level 3, since (0, 3, 0), ALWAYS, b"\x01";
    }
    Frozen "record of a frozen shard" {
        1, level 3, since (0, 3, 0), ALWAYS, b"\x01\x07\0\0\0\0\0\0\0";
    }
    EndedSession "record of an ended session" {
        1, level 3, since (0, 3, 0), ALWAYS, b"\x01\x07\0\0\0\0\0\0\0\x03\0";
        2, level 4, since (0, 4, 0), ALWAYS, b"\x02\x07\0\0\0\0\0\0\0\x03\0\x05\0\0\0\0\0\0\0";
    }
    KeptFiles "record of kept files" {
        1, level 4, since (0, 4, 0), ALWAYS, b"\x01\x01\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0";
    }
    Damage "record of a damaged file" {
        1, level 4, since (0, 4, 0), ALWAYS, b"\x01\x01\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\0\0";
    }
    DamageMark "mark of a damaged file" {
        1, level 4, since (0, 4, 0), ALWAYS, b"\x01\x07\0\0\0\0\0\0\0";
    }
    WriteHistory "write history of a file" {
        1, level 4, since (0, 4, 0), ALWAYS, b"\x01\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0";
    }
    WrittenRange "written range of a file" {
        1, level 4, since (0, 4, 0), ALWAYS, b"\x01\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\
            \x06\0\0\0\0\0\0\0";
    }
    InterimSnapshots "record of interim snapshots" {
        1, level 3, since (0, 3, 0), ALWAYS, b"\x01\x01\x01\x03\x04\x01\x07\x01\x02\x04\x01\0\x01\x01\x05\x04\x06";
    }
    HomeSnapshot "record of a snapshot at its home" {
        1, level 3, since (0, 3, 0), ALWAYS, b"\x01\x03\0\0\0\0\0\0\0daily";
    }
    Use "record of a use" {
        1, level 3, since (0, 3, 0), ALWAYS, b"\x01\x01\x01\x05\x01j\x01\x02\x04\0\x03\x09";
    }

    // Values inside records.
    StoredReply "stored reply" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x05\x07\x01";
    }
    FragmentMap "map of a fragmented directory" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x02\x05\x06\x01\x01\x78";
    }
    FragmentCut "move position of a fragment" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x01\x01\x01\x78";
    }

    // The files of a server's data directory.
    DataDirectory "data directory" {
        3, level 1, since (0, 1, 0), ALWAYS, b"format = 3\ncluster = \"00ff\"\nnode = 1\n\
            object_store = \"s3://b/p\"\ns3_endpoint = \"http://h\"\n";
        4, level 2, since (0, 2, 0), ALWAYS, b"format = 4\ncluster = \"00ff\"\nnode = 1\n\
            object_store = \"s3://b/p\"\ns3_endpoint = \"http://h\"\n";
        5, level 2, since (0, 2, 0), ALWAYS, b"format = 5\nlevel = 2\nwritten_by = \"0.2.0\"\n\
            readable_from = \"0.2.0\"\ncluster = \"00ff\"\nnode = 1\nobject_store = \"s3://b/p\"\n\
            s3_endpoint = \"http://h\"\nstore_moves = 1\nformer_stores = [\"s3://a\"]\n";
    }
    MapFile "file MAP" {
        1, level 1, since (0, 2, 0), ALWAYS, b"\x03\xf2\x3b\xd0\xa9\x31\xd2\x73\x01\x01\x01\0\xff\xff\x3f\0\
            \x01\0\x01\x01\x01\x01\x01\x01\x03\x68\x3a\x31\0\0\0\0\x02\x03\0";
        2, level 2, since (0, 2, 0), ALWAYS, b"\x38\x8b\xcf\x8f\x18\x6d\x2f\x62\x02\x01\x01\0\xff\xff\x3f\0\
            \x01\0\x01\x01\x01\x01\x01\x01\x03\x68\x3a\x31\0\0\0\0\x02\x03\0\x01\x01\x06\x73\x33\x3a\
            \x2f\x2f\x62\0";
        3, level 3, since (0, 3, 0), ALWAYS, b"\xc6\x98\x3e\xe9\xa2\xdc\xe3\xc0\x03\x01\x01\0\xff\xff\
            \x3f\0\x01\0\x01\x01\x01\x01\x01\x01\x03\x68\x3a\x31\0\0\0\0\0\x02\x03\0\x01\x01\
            \x06\x73\x33\x3a\x2f\x2f\x62\0\x07\0\0\0\0\x01\x0a\0\0\x01\x02\x03\x04\x05\0\0\
            \0\0";
    }
    RestoredFile "file RESTORED" {
        1, level 1, since (0, 3, 0), ALWAYS, b"version = 1\nprevious = 5\nown = 7\nis_pending = true\n";
    }
    SettingsFile "file SETTINGS" {
        1, level 1, since (0, 4, 0), ALWAYS, b"\x01\x01\x02\0\0";
    }

    // The object store. A staging folder holds segments too.
    Segment "segment" {
        1, level 1, since (0, 1, 0), ALWAYS, b"\x68\x65\x6c\x6c\x6f\x20\x77\x6f\x72\x6c\x64\x21\x12\x11\0\0\0\
            \0\0\0\x22\x21\0\0\0\0\0\0\0\0\0\0\x0b\0\0\0\x31\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x0b\0\0\0\
            \x01\0\0\0\x77\x57\xcb\x49\x0c\0\0\0\0\0\0\0\x02\0\0\0\x01\0\0\0\xaf\xce\xac\xba\xca\x01\
            \x59\x93\0\0\0\0\x09\xf5\xbf\x5f\x02\x01\0\0\0\0\0\0\x04\x03\0\0\0\0\0\0\0\0\0\0\xd1\xcb\
            \xc0\x12\x01\0\0\0\x50\x53\x45\x47";
    }
    BackupObject "object of a backup" {
        1, level 3, since (0, 3, 0), ALWAYS, b"\x01\x02\x07\x02\0\x02hi";
    }
    OwnerMark "ownership mark" {
        1, level 1, since (0, 2, 0), ALWAYS, b"version = 1\nnumber = 7\nid = \"00ff\"\nrunning_at = \"h:1\"\n";
    }

    // The folders on a client's disks. The example is the name of a file in the folder.
    CacheFolder "cache folder" {
        1, level 1, since (0, 1, 0), ALWAYS, b"5-6-10000";
    }
    PieceFile "piece of a cache group" {
        1, level 3, since (0, 3, 0), ALWAYS, b"\x01\x01\0\x05\x01\x07";
    }
    CheckpointManifest "manifest of a checkpoint" {
        1, level 4, since (0, 4, 0), ALWAYS, b"\x01\x01\x03a/b\x01\x07\x01";
    }
    StagingFolder "staging folder" {
        1, level 1, since (0, 1, 0), ALWAYS, b"c/db/3-4";
    }

    // The shared memory in which a mount's worker leaves its state to the next one.
    MountState "state of a mount" {
        1, level 3, since (0, 3, 0), ALWAYS, b"\x01\x04\x02\x01";
    }

    // Connections. Two programs use the newest version of messages that both know.
    Hello "hello" {
        6, level 2, since (0, 2, 0), ALWAYS, b"\x50\x41\x4e\x44\x4f\0\0\x06\x08\x02\x02\0\0\0\x02\0\0";
    }
    Message "message" {
        2, level 2, since (0, 2, 0), until(0, 3, 0), b"\x02\0\0\x01\x02\0\0\x02\0";
        3, level 3, since (0, 3, 0), until(0, 5, 0), b"\x03\0\0\x01\x02\0\0\x02\0\0";
        4, level 4, since (0, 4, 0), until(0, 5, 0), b"\x04\0\0\x01\x02\0\0\x02\0\0\0";
    }
    MemberMessage "message of a cache group" {
        1, level 3, since (0, 3, 0), until(0, 5, 0), b"\x01\x04\x03\x04";
    }
    RaftMessage "Raft message" {
        1, level 2, since (0, 2, 0), until(0, 5, 0), b"\x01\x02\x01\x03\x01\0\0\0";
    }
}
