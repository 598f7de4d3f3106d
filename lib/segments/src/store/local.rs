//! A directory as object store: the file system calls that object_store does not make.
//!
//! Invariants:
//! - The 256 hash folders are durable before the first put, so a put only has to sync its own file.
//! - Only their owner can enter the folders, because segments hold content of files of all users.

use std::fs::{self, DirBuilder, File};
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use object_store::local::LocalFileSystem;
use rustix::buffer::spare_capacity;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::ReadWriteFlags;

use super::chunk_buffer::ChunkBuffer;
use super::classify::classify_io;
use crate::error::SegmentError;

/// See [`Disk::reserved`].
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// Small parts are joined into calls of this size. A larger call makes Linux take large free pages,
/// which a virtual machine may have returned to its host. Writes then take three times as long.
const JOINED_BYTES_MAX: usize = 64 << 10;

/// The magic numbers of NFS, CIFS, SMB2, 9p and FUSE, from statfs(2).
const SHARED_FILE_SYSTEMS: [u32; 5] = [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x0102_1997, 0x6573_5546];
/// Those of ext4, XFS and Btrfs, which open a cached name without waiting for anything.
const DISK_FILE_SYSTEMS: [u32; 3] = [0xef53, 0x5846_5342, 0x9123_683e];

/// Opens the store in `root`, and creates the cluster's folders.
pub(super) fn open(root: &Path, cluster: &str) -> Result<LocalFileSystem, SegmentError> {
    let store = root.display().to_string();
    match fs::metadata(root) {
        Ok(found) if found.is_dir() => {}
        Ok(_) => {
            let why = "it is not a directory".to_owned();
            return Err(SegmentError::Address { url: format!("file://{store}"), why });
        }
        Err(e) => return Err(classify_io(&e, &store)),
    }
    make_folders(root, cluster, &store)?;
    let opened = LocalFileSystem::new_with_prefix(root).map_err(|_| SegmentError::NoDirectory { path: store })?;
    Ok(opened.with_fsync(true))
}

fn make_folders(root: &Path, cluster: &str, store: &str) -> Result<(), SegmentError> {
    let make = |path: &Path| make(path).map_err(|e| classify_io(&e, store));
    let folder = root.join(cluster);
    if make(&folder)? {
        sync_folder(root, store)?;
    }
    let mut made = false;
    for hash in 0..=u8::MAX {
        made |= make(&folder.join(format!("{hash:02x}")))?;
    }
    if made {
        sync_folder(&folder, store)?;
    }
    Ok(())
}

/// Durably creates the folders of a relative `path`. Fails if `top` is missing.
pub(super) fn make_parents(mut top: PathBuf, path: &str, store: &str) -> Result<(), SegmentError> {
    for name in Path::new(path).parent().into_iter().flatten() {
        if make(&top.join(name)).map_err(|e| classify_io(&e, store))? {
            sync_folder(&top, store)?;
        }
        top.push(name);
    }
    Ok(())
}

fn sync_folder(folder: &Path, store: &str) -> Result<(), SegmentError> {
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported => SegmentError::Unsuitable {
            store: store.to_owned(),
            why: "is on a file system without fsync for directories, where a crash could lose files".into(),
            advice: "use a local disk, NFS or S3 instead, not a shared folder of a virtual machine",
        },
        _ => classify_io(&error, store),
    })
}

/// Stores an object durably. Fails if its folder is missing, which suggests an unmounted disk.
///
/// object_store would write each part with a call of its own.
pub(super) fn put(path: &Path, parts: &[Bytes]) -> io::Result<()> {
    let (mut file, unfinished) = create_unfinished(path)?;
    let written = write_parts(&mut file, parts).and_then(|()| file.sync_all());
    drop(file);
    if let Err(error) = written.and_then(|()| fs::rename(&unfinished, path)) {
        // If this fails too, a sweep removes the file.
        fs::remove_file(&unfinished).ok();
        return Err(error);
    }
    File::open(path.parent().expect("an object lies in a folder"))?.sync_all()
}

/// Creates `NAME#N`, which object_store never lists. An earlier attempt may still write its own.
fn create_unfinished(path: &Path) -> io::Result<(File, PathBuf)> {
    let mut number = 1u64;
    loop {
        let mut name = path.as_os_str().to_owned();
        name.push(format!("#{number}"));
        match File::create_new(&name) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            created => return created.map(|file| (file, name.into())),
        }
    }
}

fn write_parts(file: &mut impl Write, parts: &[Bytes]) -> io::Result<()> {
    let mut slices = Vec::from_iter(parts.iter().filter(|part| !part.is_empty()).map(|part| IoSlice::new(part)));
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match file.write_vectored(next_call(rest)) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut rest, written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The first slice, and those that can join it.
fn next_call<'a>(slices: &'a [IoSlice<'a>]) -> &'a [IoSlice<'a>] {
    let mut bytes = 0;
    let fitting = slices.iter().take_while(|slice| {
        bytes += slice.len();
        bytes <= JOINED_BYTES_MAX
    });
    &slices[..fitting.count().max(1)]
}

/// Whether other machines may change the directory without this kernel's caches noticing.
pub(super) fn is_shared(root: &Path) -> bool {
    is_on_one_of(root, &SHARED_FILE_SYSTEMS)
}

/// Whether [`read_cached`] may be used in the directory.
pub(super) fn is_on_local_disk(root: &Path) -> bool {
    is_on_one_of(root, &DISK_FILE_SYSTEMS)
}

fn is_on_one_of(root: &Path, file_systems: &[u32]) -> bool {
    nix::sys::statfs::statfs(root).is_ok_and(|found| file_systems.contains(&(found.filesystem_type().0 as u32)))
}

/// Creates a directory. Returns false if it exists already.
fn make(path: &Path) -> io::Result<bool> {
    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(e) => Err(e),
    }
}

/// The space of a disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    pub total: u64,
    /// The space that is available to an unprivileged user.
    pub free: u64,
    /// The space that segments must leave free. A metadata server may share the disk, and cannot
    /// even delete files once the disk is full. It is several times the size of RocksDB's
    /// memtables, or a quarter of a small disk.
    pub reserved: u64,
}

impl Disk {
    /// The disk that a folder is on.
    pub fn of(folder: &Path) -> Option<Disk> {
        let found = nix::sys::statvfs::statvfs(folder).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size() as u64);
        let (total, free) = (bytes(found.blocks() as u64), bytes(found.blocks_available() as u64));
        Some(Disk { total, free, reserved: (total / 4).min(RESERVE_BYTES_MAX) })
    }
}

/// The total bytes of the file system of `root`, and the bytes that are free for segments.
pub(super) fn space(root: &Path) -> Option<(u64, u64)> {
    Disk::of(root).map(|disk| (disk.total, disk.free.saturating_sub(disk.reserved)))
}

/// Removes the temporary files of interrupted puts, and returns their number.
pub(super) fn sweep_unfinished(folder: &Path, older_than: Duration) -> io::Result<u64> {
    let now = SystemTime::now();
    let mut swept = 0;
    for folder in (0..=u8::MAX).map(|hash| folder.join(format!("{hash:02x}"))).chain([folder.to_owned()]) {
        let Some(entries) = if_exists(fs::read_dir(folder))? else { continue };
        for entry in entries {
            let path = entry?.path();
            if is_unfinished(&path)
                && age(&path, now)? >= Some(older_than)
                && if_exists(fs::remove_file(&path))?.is_some()
            {
                swept += 1;
            }
        }
    }
    Ok(swept)
}

fn is_unfinished(path: &Path) -> bool {
    let suffix = path.file_name().and_then(|name| name.to_str()).and_then(|name| name.split_once('#'));
    suffix.is_some_and(|(_, number)| !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit()))
}

/// How long ago a file was last written, or `None` if it does not exist.
fn age(path: &Path, now: SystemTime) -> io::Result<Option<Duration>> {
    let Some(meta) = if_exists(fs::symlink_metadata(path))? else { return Ok(None) };
    Ok(Some(now.duration_since(meta.modified()?).unwrap_or_default()))
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// Reads a range into a buffer that is not zeroed first. A shorter file gives fewer bytes.
pub fn read_range(file: &File, range: Range<u64>) -> io::Result<Bytes> {
    if let Some(mut buffer) = ChunkBuffer::take(range.end - range.start) {
        while !buffer.unfilled().is_empty() {
            let at = range.end - buffer.unfilled().len() as u64;
            match rustix::io::retry_on_intr(|| rustix::io::pread(file, buffer.unfilled(), at))? {
                0 => break,
                length => buffer.advance(length),
            }
        }
        return Ok(buffer.into_bytes());
    }
    let length = (range.end - range.start) as usize;
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        let at = range.start + bytes.len() as u64;
        if rustix::io::retry_on_intr(|| rustix::io::pread(file, spare_capacity(&mut bytes), at))? == 0 {
            break;
        }
    }
    bytes.truncate(length);
    Ok(bytes.into())
}

/// Reads a range without blocking, if the kernel has the name and all of the bytes in its caches.
/// `None` says nothing about the object. Needs Linux 5.12.
pub(super) fn read_cached(path: &Path, range: Range<u64>) -> Option<Bytes> {
    // An update of the access time could wait for the journal.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOATIME | OFlags::NONBLOCK;
    let file = rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::CACHED).ok()?;
    let mut bytes = vec![0; (range.end - range.start) as usize];
    let buffers = &mut [IoSliceMut::new(&mut bytes)];
    let length = rustix::io::preadv2(file, buffers, range.start, ReadWriteFlags::NOWAIT).ok()?;
    (length == bytes.len()).then(|| bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_read_returns_the_whole_range_or_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("object");
        put(&path, &[Bytes::from("0123456789")]).unwrap();
        if is_on_local_disk(folder.path()) {
            assert_eq!(read_cached(&path, 2..5).unwrap(), "234");
        }
        assert_eq!(read_cached(&path, 8..11), None);
        fs::remove_file(&path).unwrap();
        assert_eq!(read_cached(&path, 2..5), None);
    }

    #[test]
    fn put_stores_more_parts_than_one_call_takes_beside_an_unfinished_attempt() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("object");
        fs::write(folder.path().join("object#1"), "earlier").unwrap();
        let parts = Vec::from_iter((0..5000usize).map(|number| Bytes::from(vec![number as u8; number % 7])));
        put(&path, &parts).unwrap();
        assert_eq!(fs::read(&path).unwrap(), parts.concat());
        assert_eq!(fs::read(folder.path().join("object#1")).unwrap(), b"earlier");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
    }

    #[test]
    fn call_joins_small_parts_and_splits_no_large_one() {
        let bytes = vec![0; 1 << 20];
        let parts_of_call = |lengths: &[usize]| {
            let slices = Vec::from_iter(lengths.iter().map(|length| IoSlice::new(&bytes[..*length])));
            next_call(&slices).len()
        };
        assert_eq!(parts_of_call(&[64 << 10; 64]), 1);
        assert_eq!(parts_of_call(&[1000; 100]), 65);
        assert_eq!(parts_of_call(&[1 << 20, 16]), 1);
    }

    #[test]
    fn failed_put_leaves_no_file_and_creates_no_folder() {
        let folder = tempfile::tempdir().unwrap();
        let parts = [Bytes::from("data")];
        assert_eq!(put(&folder.path().join("missing/object"), &parts).unwrap_err().kind(), io::ErrorKind::NotFound);
        fs::create_dir(folder.path().join("taken")).unwrap();
        assert!(put(&folder.path().join("taken"), &parts).is_err());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn file_system_without_directory_fsync_is_refused_with_the_reason() {
        let message = sync_folder(Path::new("/proc/self"), "/store").unwrap_err().to_string();
        assert!(message.contains("without fsync for directories"), "{message}");
    }
}
