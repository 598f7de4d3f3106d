//! The attributes of an inode as system calls see them, and changes to them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::InodeId;
use crate::limits::{CLOCK_SKEW_MAX_MS, CLOCK_STANDSTILL_MAX_MS};

/// Nanoseconds since 1970, UTC; reaches from 1677 to 2262.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Timestamp(pub i64);

impl Timestamp {
    /// This time plus a duration, saturating.
    pub fn plus(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_add(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)))
    }

    /// How far apart two times are.
    pub fn distance(self, other: Timestamp) -> Duration {
        Duration::from_nanos(self.0.abs_diff(other.0))
    }

    /// Whether two clocks that show these times count as agreeing.
    pub fn agrees_with(self, other: Timestamp) -> bool {
        self.distance(other) <= Duration::from_millis(CLOCK_SKEW_MAX_MS)
    }

    /// Whether this is so far after `now` that a wrong clock must have stamped it.
    pub fn is_far_after(self, now: Timestamp) -> bool {
        self > now.plus(Duration::from_millis(CLOCK_STANDSTILL_MAX_MS))
    }
}

/// The type of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum FileKind {
    /// A regular file.
    File = 1,
    /// A directory.
    Directory = 2,
    /// A symbolic link.
    Symlink = 3,
    /// A named pipe.
    Fifo = 4,
    /// A Unix socket.
    Socket = 5,
    /// A character device.
    CharDevice = 6,
    /// A block device.
    BlockDevice = 7,
}

impl FileKind {
    /// The kind stored as this byte.
    pub fn from_byte(byte: u8) -> Option<FileKind> {
        use FileKind::*;
        [File, Directory, Symlink, Fifo, Socket, CharDevice, BlockDevice].into_iter().find(|k| *k as u8 == byte)
    }
}

/// Permission bits and suid, sgid, sticky: the low 12 bits of `st_mode`.
pub const MODE_BITS: u32 = 0o7777;
/// Set-user-id bit.
pub const MODE_SETUID: u32 = 0o4000;
/// Set-group-id bit.
pub const MODE_SETGID: u32 = 0o2000;
/// The content version of a new inode. A file that still has it is empty, and is not damaged.
pub const FIRST_VERSION: u64 = 1;

/// The fields of `stat`, and the content version.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Attr {
    pub inode: InodeId,
    pub kind: FileKind,
    /// The 12 bits of [`MODE_BITS`].
    pub mode: u32,
    /// The number of hard links. For a directory, 2 plus the number of subdirectories.
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    /// Device number of a device node, as Linux encodes it for user space.
    pub rdev: u32,
    /// In bytes. For a directory the number of entries, for a symbolic link the target's length.
    pub size: u64,
    /// Bytes that the file occupies: its extents and inline data, holes not counted.
    pub allocated: u64,
    /// Set only by creation and `utimensat`, not by reads.
    pub atime: Timestamp,
    /// Last change of the content.
    pub mtime: Timestamp,
    /// Last change of the inode.
    pub ctime: Timestamp,
    /// Increases with each change of content. Cached pages stay valid while it is unchanged.
    pub version: u64,
}

/// A time to set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The entry's time.
    Now,
    At(Timestamp),
}

/// New attributes; `None` keeps the old value. If anything is set, ctime becomes the entry's time.
/// As on Linux, a change of owner or group clears setuid and setgid of a file, and a change of mode
/// updates the access ACL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AttrChange {
    /// The 12 bits of [`MODE_BITS`].
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub atime: Option<SetTime>,
    pub mtime: Option<SetTime>,
    /// Clear setuid, and setgid if the group may execute. Set for a write or truncation by a user
    /// other than root.
    pub kill_privileges: bool,
}
