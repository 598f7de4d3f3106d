//! A file on a local disk with a checksum for each page, because a disk can lose or damage data.
//!
//! The checksums (CRC32C, 4 bytes each) are in a second file, so that the kernel can read the data
//! file in place of the user's file.
//!
//! Invariant: a read returns the bytes that were written, or an error.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use nix::sys::resource::{Resource, getrlimit};

/// The size that one checksum covers. It is the smallest read of the kernel.
const PAGE_BYTES: u64 = 4 << 10;
/// The size of each read when a whole file is verified.
const CHECK_BYTES: u64 = 1 << 20;

/// A data file and its file of checksums.
pub(crate) struct ChecksummedFile {
    bytes: File,
    checksums: File,
    size: u64,
    _descriptors: DescriptorPair,
}

/// The number of file descriptors that the caches of this process hold.
static DESCRIPTORS: AtomicU64 = AtomicU64::new(0);

/// A reservation of two descriptors. Caches get half of the process's limit, because connections to
/// the store and the servers need the rest.
struct DescriptorPair;

impl DescriptorPair {
    fn reserve() -> io::Result<DescriptorPair> {
        let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
        let (held, pair) = (DESCRIPTORS.fetch_add(2, Ordering::Relaxed), DescriptorPair);
        if held < limit / 2 { Ok(pair) } else { Err(nix::errno::Errno::EMFILE.into()) }
    }
}

impl Drop for DescriptorPair {
    fn drop(&mut self) {
        DESCRIPTORS.fetch_sub(2, Ordering::Relaxed);
    }
}

impl ChecksummedFile {
    /// Creates an empty file for `size` bytes. Fails if the path exists.
    pub(crate) fn create(path: &Path, size: u64) -> io::Result<ChecksummedFile> {
        let create = |path: &Path| OpenOptions::new().read(true).write(true).create_new(true).open(path);
        let _descriptors = DescriptorPair::reserve()?;
        Ok(ChecksummedFile { _descriptors, bytes: create(path)?, checksums: create(&checksum_path(path))?, size })
    }

    /// Opens an existing file for reading and writing.
    pub(crate) fn open_writable(path: &Path, size: u64) -> io::Result<ChecksummedFile> {
        let open_writable = |path: &Path| OpenOptions::new().read(true).write(true).open(path);
        let _descriptors = DescriptorPair::reserve()?;
        Ok(ChecksummedFile {
            _descriptors,
            bytes: open_writable(path)?,
            checksums: open_writable(&checksum_path(path))?,
            size,
        })
    }

    /// Opens an existing file for reading.
    pub(crate) fn open(path: &Path, size: u64) -> io::Result<ChecksummedFile> {
        let _descriptors = DescriptorPair::reserve()?;
        Ok(ChecksummedFile {
            _descriptors,
            bytes: File::open(path)?,
            checksums: File::open(checksum_path(path))?,
            size,
        })
    }

    /// Renames the checksums first, so that the new name never exists without them.
    pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(checksum_path(from), checksum_path(to))?;
        fs::rename(from, to)
    }

    /// Removes the data and the checksums, if they exist.
    pub(crate) fn remove(path: &Path) {
        let _ = fs::remove_file(path);
        let _ = fs::remove_file(checksum_path(path));
    }

    /// The disk space for `size` bytes and their checksums.
    pub(crate) fn disk_bytes(size: u64) -> u64 {
        size + size.div_ceil(PAGE_BYTES) * 4
    }

    /// Widens a range to page boundaries. Returns its start and end.
    pub(crate) fn around(offset: u64, length: u64) -> (u64, u64) {
        (offset / PAGE_BYTES * PAGE_BYTES, offset.saturating_add(length).next_multiple_of(PAGE_BYTES))
    }

    /// The data file.
    pub(crate) fn file(&self) -> &File {
        &self.bytes
    }

    /// Writes whole pages; the last one of the file may be shorter.
    pub(crate) fn write(&self, from: u64, bytes: &[u8]) -> io::Result<()> {
        let checksums: Vec<u8> =
            bytes.chunks(PAGE_BYTES as usize).flat_map(|page| pando_segments::crc32c(page).to_le_bytes()).collect();
        self.bytes.write_all_at(bytes, from)?;
        self.checksums.write_all_at(&checksums, from / PAGE_BYTES * 4)
    }

    /// Reads whole pages, or up to the end of the file.
    ///
    /// # Errors
    /// `InvalidData` if a checksum is wrong, or the error of the disk.
    pub(crate) fn read(&self, from: u64, to: u64) -> io::Result<Bytes> {
        let to = to.min(self.size);
        let mut bytes = vec![0; to.saturating_sub(from) as usize];
        self.bytes.read_exact_at(&mut bytes, from)?;
        let pages = bytes.chunks(PAGE_BYTES as usize);
        let mut checksums = vec![0; pages.len() * 4];
        self.checksums.read_exact_at(&mut checksums, from / PAGE_BYTES * 4)?;
        let is_intact =
            pages.zip(checksums.chunks(4)).all(|(page, sum)| pando_segments::crc32c(page).to_le_bytes() == sum);
        if is_intact { Ok(bytes.into()) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    /// Verifies all checksums.
    pub(crate) fn check(&self) -> io::Result<()> {
        (0..self.size).step_by(CHECK_BYTES as usize).try_for_each(|at| self.read(at, at + CHECK_BYTES).map(drop))
    }
}

fn checksum_path(path: &Path) -> PathBuf {
    path.with_extension("crc")
}
