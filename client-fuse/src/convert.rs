//! Conversions between fuser's types and Pando's.
//!
//! Invariant: no conversion panics, whatever a program passed.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{FileAttr, FileHandle, FileType, FopenFlags, INodeNo, LockType, Request, SetAttr, TimeOrNow};
use pando_types::command::SetTime;
use pando_types::{Attr, Errno, FileKind, FsError, Timestamp};
use pando_vfs::{Caching, EntryReply, KernelRequestHeader, SetAttrArgs, ThreadId};

/// `st_blksize`, by which Python and C size their buffers. Each full buffer is a request, so less
/// slows down streams. With more, a sample would fetch more than its checksum blocks, and a killed
/// program would lose more of its output.
const BLOCK_BYTES: u32 = 64 << 10;
/// An empty file is about to be written. Python's small writes need this size for their full rate.
const EMPTY_FILE_BLOCK_BYTES: u32 = 128 << 10;

pub(crate) fn header(request: &Request) -> KernelRequestHeader {
    KernelRequestHeader {
        id: request.request_id().0,
        // Only id-mapped mounts have requests without ids, and that feature is not negotiated.
        uid: request.uid().unwrap_or(u32::MAX),
        gid: request.gid().unwrap_or(u32::MAX),
        // The kernel sends 0 for a thread outside the mount's PID namespace.
        thread: Some(ThreadId(request.pid())).filter(|thread| thread.0 != 0),
    }
}

pub(crate) fn file_attr(attr: &Attr) -> FileAttr {
    FileAttr {
        ino: INodeNo(attr.inode.0),
        size: attr.size,
        blocks: attr.allocated.div_ceil(512),
        atime: system_time(attr.atime),
        mtime: system_time(attr.mtime),
        ctime: system_time(attr.ctime),
        crtime: UNIX_EPOCH,
        kind: file_type(attr.kind),
        perm: (attr.mode & pando_types::attr::MODE_BITS) as u16,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: if attr.kind == FileKind::File && attr.size == 0 { EMPTY_FILE_BLOCK_BYTES } else { BLOCK_BYTES },
        flags: 0,
    }
}

/// An absent name is sent as inode 0.
pub(crate) fn entry_attr(entry: &EntryReply) -> FileAttr {
    entry.attr.as_ref().map_or_else(|| dot_attr(INodeNo(0)), file_attr)
}

/// Attributes for `.` and `..` in a listing. The kernel uses only the number and the type.
pub(crate) fn dot_attr(ino: INodeNo) -> FileAttr {
    FileAttr {
        ino,
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: FileType::Directory,
        perm: 0,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

pub(crate) fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

/// The `S_IFMT` part of a mode.
pub(crate) fn type_bits(kind: FileType) -> u32 {
    match kind {
        FileType::RegularFile => libc::S_IFREG,
        FileType::Directory => libc::S_IFDIR,
        FileType::Symlink => libc::S_IFLNK,
        FileType::NamedPipe => libc::S_IFIFO,
        FileType::Socket => libc::S_IFSOCK,
        FileType::CharDevice => libc::S_IFCHR,
        FileType::BlockDevice => libc::S_IFBLK,
    }
}

fn system_time(time: Timestamp) -> SystemTime {
    let distance = Duration::from_nanos(time.0.unsigned_abs());
    let time = if time.0 < 0 { UNIX_EPOCH.checked_sub(distance) } else { UNIX_EPOCH.checked_add(distance) };
    time.unwrap_or(UNIX_EPOCH)
}

fn timestamp(time: SystemTime) -> Timestamp {
    let nanos = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => i64::try_from(after.as_nanos()).unwrap_or(i64::MAX),
        Err(before) => i64::try_from(before.duration().as_nanos()).map_or(i64::MIN, |nanos| -nanos),
    };
    Timestamp(nanos)
}

pub(crate) fn set_attr_args(changes: SetAttr, handle: Option<FileHandle>) -> SetAttrArgs {
    SetAttrArgs {
        mode: changes.mode.map(|mode| mode.bits().into()),
        uid: changes.uid,
        gid: changes.gid,
        size: changes.size,
        atime: changes.atime.map(set_time),
        mtime: changes.mtime.map(set_time),
        handle: handle.map(|handle| handle.0),
    }
}

fn set_time(time: TimeOrNow) -> SetTime {
    match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(time) => SetTime::At(timestamp(time)),
    }
}

/// The errno for the system call. The details of EIO are logged, because the program cannot get
/// them.
pub(crate) fn errno(error: FsError) -> fuser::Errno {
    if error.errno == Errno::EIO {
        pando_metrics::CLIENT.io_errors.inc();
        tracing::warn!(kind = ?error.kind, "a request fails with EIO: {}", error.detail);
    }
    fuser::Errno::from_i32(error.errno.0)
}

pub(crate) fn lock_kind(lock_type: LockType) -> i32 {
    match lock_type {
        LockType::Read => libc::F_RDLCK,
        LockType::Write => libc::F_WRLCK,
        LockType::Unlock => libc::F_UNLCK,
    }
}

pub(crate) fn open_flags(caching: Caching) -> FopenFlags {
    match caching {
        Caching::DirectWriter => FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES,
        Caching::CachedWriter => FopenFlags::empty(),
        Caching::DirectReader | Caching::BesideCopy => FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH,
        Caching::Fresh | Caching::Copy => FopenFlags::FOPEN_NOFLUSH,
        Caching::Keep => FopenFlags::FOPEN_NOFLUSH | FopenFlags::FOPEN_KEEP_CACHE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_before_1970_convert_in_both_directions() {
        for nanos in [0, 1, -1, 1_700_000_000_123_456_789, i64::MAX, i64::MIN + 1] {
            let shown = system_time(Timestamp(nanos));
            let truth = match shown.duration_since(UNIX_EPOCH) {
                Ok(d) => d.as_nanos() as i128,
                Err(e) => -(e.duration().as_nanos() as i128),
            };
            assert_eq!(truth, i128::from(nanos));
            assert_eq!(timestamp(shown), Timestamp(nanos));
        }
    }

    #[test]
    fn times_out_of_range_are_clamped_not_wrapped() {
        assert_eq!(timestamp(UNIX_EPOCH + Duration::from_secs(1 << 40)), Timestamp(i64::MAX));
        assert_eq!(timestamp(UNIX_EPOCH - Duration::from_secs(1 << 40)), Timestamp(i64::MIN));
    }
}
