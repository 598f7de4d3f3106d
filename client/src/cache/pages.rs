//! Bytes in a file on a local disk, with a checksum for each page, since such a disk forgets and lies like any other.
//!
//! The checksums (CRC32C, 4 bytes each) lie in a file of their own: the kernel reads the first one as if it were the user's file.
//! Invariant: what is returned is what was written.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use nix::sys::resource::{Resource, getrlimit};

/// What one checksum covers: the least that the kernel asks for.
const PAGE_BYTES: u64 = 4 << 10;
/// Bytes that a check of everything reads at a time.
const CHECK_BYTES: u64 = 1 << 20;

/// See the module.
pub(crate) struct Pages {
    bytes: File,
    sums: File,
    size: u64,
    _descriptors: DescriptorPair,
}

/// Descriptors that the caches of this process hold.
static DESCRIPTORS: AtomicU64 = AtomicU64::new(0);

/// Two of them. Caches get half of the process's limit: the store and the servers need the rest.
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

impl Pages {
    /// An empty file at a path where none is, for `size` bytes.
    pub(crate) fn create(path: &Path, size: u64) -> io::Result<Pages> {
        let create = |path: &Path| OpenOptions::new().read(true).write(true).create_new(true).open(path);
        let _descriptors = DescriptorPair::reserve()?;
        Ok(Pages { _descriptors, bytes: create(path)?, sums: create(&sums_of(path))?, size })
    }

    /// What lies at a path, to be written on.
    pub(crate) fn edit(path: &Path, size: u64) -> io::Result<Pages> {
        let edit = |path: &Path| OpenOptions::new().read(true).write(true).open(path);
        let _descriptors = DescriptorPair::reserve()?;
        Ok(Pages { _descriptors, bytes: edit(path)?, sums: edit(&sums_of(path))?, size })
    }

    /// What lies at a path.
    pub(crate) fn open(path: &Path, size: u64) -> io::Result<Pages> {
        let _descriptors = DescriptorPair::reserve()?;
        Ok(Pages { _descriptors, bytes: File::open(path)?, sums: File::open(sums_of(path))?, size })
    }

    /// Another name for it. Whoever finds the name finds the checksums too.
    pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(sums_of(from), sums_of(to))?;
        fs::rename(from, to)
    }

    /// Removes what lies at a path, if anything does.
    pub(crate) fn remove(path: &Path) {
        let _ = fs::remove_file(path);
        let _ = fs::remove_file(sums_of(path));
    }

    /// The room that so many bytes take on the disk.
    pub(crate) fn disk_bytes(size: u64) -> u64 {
        size + size.div_ceil(PAGE_BYTES) * 4
    }

    /// The pages that a range touches, from the first byte to the last.
    pub(crate) fn around(offset: u64, length: u64) -> (u64, u64) {
        (offset / PAGE_BYTES * PAGE_BYTES, offset.saturating_add(length).next_multiple_of(PAGE_BYTES))
    }

    /// The file with the bytes alone.
    pub(crate) fn file(&self) -> &File {
        &self.bytes
    }

    /// Writes whole pages; the last one of the file may be shorter.
    pub(crate) fn write(&self, from: u64, bytes: &[u8]) -> io::Result<()> {
        let sums: Vec<u8> =
            bytes.chunks(PAGE_BYTES as usize).flat_map(|page| crc32c::crc32c(page).to_le_bytes()).collect();
        self.bytes.write_all_at(bytes, from)?;
        self.sums.write_all_at(&sums, from / PAGE_BYTES * 4)
    }

    /// Reads whole pages, or up to the end of the file.
    ///
    /// # Errors
    /// `InvalidData` if they are not what was written; what the disk says.
    pub(crate) fn read(&self, from: u64, to: u64) -> io::Result<Bytes> {
        let to = to.min(self.size);
        let mut bytes = vec![0; to.saturating_sub(from) as usize];
        self.bytes.read_exact_at(&mut bytes, from)?;
        let pages = bytes.chunks(PAGE_BYTES as usize);
        let mut sums = vec![0; pages.len() * 4];
        self.sums.read_exact_at(&mut sums, from / PAGE_BYTES * 4)?;
        let is_right = pages.zip(sums.chunks(4)).all(|(page, sum)| crc32c::crc32c(page).to_le_bytes() == sum);
        if is_right { Ok(bytes.into()) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    /// Reads all of it.
    pub(crate) fn check(&self) -> io::Result<()> {
        (0..self.size).step_by(CHECK_BYTES as usize).try_for_each(|at| self.read(at, at + CHECK_BYTES).map(drop))
    }
}

fn sums_of(path: &Path) -> PathBuf {
    path.with_extension("crc")
}
