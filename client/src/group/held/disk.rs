//! Pieces as sparse files below the local cache: `pieces/HH/SEGMENT.INDEX.SERIAL`.
//!
//! ```text
//! header   length u16 LE | CRC32C u32 LE | a `PieceHeader` in the codec, padded to 4 KiB
//! blocks   each at its offset in the piece
//! ```
//! `pieces/MEMBER` has the member's id and tenant. Nothing is synced: checksums find what a crash
//! has lost.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pando_segments::{crc32c, read_range};
use pando_types::cache_group::MemberId;
use pando_types::cache_group::message::{BLOCK_BYTES, BlockChecks, PieceHeader, PieceId};
use pando_types::{Format, SegmentId, codec, input};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{HeldPiece, add_to_header, checks_of};
use crate::cache::local::DiskCache;
use crate::group::blocks::{self, PieceBlocks};
use crate::group::progress::WorkProgress;
use crate::group::random_number;
use crate::group::wire::STALL_MAX;

pub(super) const HEADER_BYTES: u64 = 4096;
const MEMBER_FILE: &str = "MEMBER";
const MEMBER_FILE_BYTES_MAX: usize = 256;
/// The threads that read, and as many that write.
const THREADS_MAX: usize = 16;
/// The longest wait for one operation while the disk finishes others.
const OPERATION_TIME_MAX: Duration = Duration::from_secs(10);
/// After a failed write, new pieces go elsewhere for this long.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

pub(crate) struct PieceDisk {
    pub(super) cache: Arc<DiskCache>,
    pub(super) member_id: MemberId,
    pub(super) reads: DiskQueue,
    writes: DiskQueue,
    failed_at: Mutex<Option<Instant>>,
}

/// Runs blocking operations, and stops waiting for them if the disk hangs.
pub(in crate::group) struct DiskQueue {
    threads: Arc<Semaphore>,
    progress: Arc<WorkProgress>,
}

impl DiskQueue {
    fn new(stall_max: Duration) -> DiskQueue {
        DiskQueue { threads: Arc::new(Semaphore::new(THREADS_MAX)), progress: WorkProgress::new(stall_max) }
    }

    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
        let done = async {
            let thread = self.threads.clone().acquire_owned().await.expect("the semaphore is never closed");
            let running = self.progress.begin();
            let task = tokio::task::spawn_blocking(move || {
                let _held = (thread, running);
                work()
            });
            tokio::time::timeout(OPERATION_TIME_MAX, task).await??
        };
        self.progress.unless_stuck(done).await.unwrap_or(Err(ErrorKind::TimedOut.into()))
    }
}

impl PieceDisk {
    /// Deletes the pieces of another tenant. Does blocking I/O.
    pub(crate) fn open(cache: Arc<DiskCache>, tenant: &str) -> io::Result<PieceDisk> {
        let path = cache.pieces_folder().join(MEMBER_FILE);
        let text = File::open(&path).and_then(|file| input::read_text(file, MEMBER_FILE_BYTES_MAX)).unwrap_or_default();
        let known =
            text.split_once('\n').filter(|(_, owner)| owner.trim() == tenant).and_then(|(id, _)| id.parse().ok());
        let id = known.unwrap_or_else(random_number);
        if known.is_none() {
            cache.delete_pieces()?;
            fs::create_dir(cache.pieces_folder())?;
            fs::write(&path, format!("{id}\n{tenant}\n"))?;
        }
        let reads = DiskQueue::new(STALL_MAX);
        // The kernel holds writers back while it cleans pages.
        let writes = DiskQueue::new(2 * STALL_MAX);
        Ok(PieceDisk { cache, member_id: MemberId(id), reads, writes, failed_at: Mutex::default() })
    }

    pub(super) fn path(&self, piece: PieceId, serial: u64) -> PathBuf {
        self.cache.pieces_folder().join(format!("{:02x}/{}.{}.{serial:x}", serial as u8, piece.segment, piece.index))
    }

    /// All pieces with their serial numbers. Deletes other files. Does blocking I/O.
    pub(super) fn scan(&self) -> impl Iterator<Item = (PieceId, u64, PieceHeader)> {
        let list = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
        list(self.cache.pieces_folder()).flat_map(list).filter_map(|path| {
            let found = identify(&path).filter(|(id, serial, _)| self.path(*id, *serial) == path);
            if found.is_none() {
                let _ = fs::remove_file(path);
            }
            found
        })
    }

    pub(super) fn is_writable(&self) -> bool {
        !self.writes.progress.is_stuck() && self.failed_at.lock().is_none_or(|at| at.elapsed() > FAILURE_PAUSE)
    }

    pub(super) async fn write(
        &self,
        path: PathBuf,
        piece: Arc<HeldPiece>,
        blocks: Option<PieceBlocks>,
        pinned_until: Option<u64>,
    ) -> bool {
        let written = self.writes.run(move || write(&path, &piece, blocks.as_ref(), pinned_until)).await;
        let mut failed_at = self.failed_at.lock();
        match &written {
            Ok(()) => *failed_at = None,
            // Only this file is damaged.
            Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => {}
            Err(error) => {
                if failed_at.replace(Instant::now()).is_none() {
                    tracing::warn!(folder = %self.cache.folder().display(), %error, "cannot add pieces to the local cache");
                }
            }
        }
        written.is_ok()
    }

    /// A file that is left is found by the next process.
    pub(super) fn delete(&self, path: PathBuf, piece: Arc<HeldPiece>) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let threads = self.writes.threads.clone();
        runtime.spawn(async move {
            let _thread = threads.acquire().await;
            let _ = tokio::task::spawn_blocking(move || {
                let _after_writes = piece.memory.write();
                fs::remove_file(path)
            })
            .await;
        });
    }
}

fn identify(path: &Path) -> Option<(PieceId, u64, PieceHeader)> {
    let mut fields = path.file_name()?.to_str()?.split('.');
    let id = PieceId { segment: SegmentId::parse(fields.next()?)?, index: fields.next()?.parse().ok()? };
    let serial = u64::from_str_radix(fields.next()?, 16).ok()?;
    let header = read_header(&File::open(path).ok()?).ok().filter(|header| header.present != 0)?;
    Some((id, serial, header))
}

pub(in crate::group) fn offset_of(block: u32) -> u64 {
    HEADER_BYTES + u64::from(block) * BLOCK_BYTES
}

fn read_header(file: &File) -> io::Result<PieceHeader> {
    let mut bytes = [0; HEADER_BYTES as usize];
    file.read_exact_at(&mut bytes, 0)?;
    let [low, high, rest @ ..] = &bytes;
    let (checksum, rest) = rest.split_at(4);
    let encoded = rest.get(..usize::from(u16::from_le_bytes([*low, *high])));
    let encoded = encoded.filter(|encoded| crc32c(encoded).to_le_bytes() == checksum).ok_or(ErrorKind::InvalidData)?;
    codec::decode(Format::PieceFile, encoded).map_err(|_| ErrorKind::InvalidData.into())
}

pub(super) fn open(path: &Path, piece: &HeldPiece, blocks: Range<u32>) -> io::Result<(File, BlockChecks)> {
    let _no_writer = piece.memory.read();
    let file = File::open(path)?;
    let checks = checks_of(&read_header(&file)?, piece.id, blocks.clone())?;
    let end = offset_of(blocks.start) + blocks::length(piece.id, blocks, checks.segment_bytes) as u64;
    if file.metadata()?.len() < end {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok((file, checks))
}

pub(super) fn read(path: &Path, piece: &HeldPiece, blocks: Range<u32>) -> io::Result<PieceBlocks> {
    let first = blocks.start;
    let (file, checks) = open(path, piece, blocks.clone())?;
    let start = offset_of(first);
    let length = blocks::length(piece.id, blocks, checks.segment_bytes);
    let bytes = read_range(&file, start..start + length as u64)?;
    Ok(PieceBlocks { piece: piece.id, first, checks, bytes })
}

fn write(path: &Path, piece: &HeldPiece, blocks: Option<&PieceBlocks>, pinned_until: Option<u64>) -> io::Result<()> {
    let _alone = piece.memory.write();
    let open = || File::options().read(true).write(true).create(true).truncate(false).open(path);
    let file = open().or_else(|_| {
        DirBuilder::new().recursive(true).mode(0o700).create(path.parent().expect("a piece is in a folder"))?;
        open()
    })?;
    let mut header = if piece.covered() == 0 { PieceHeader::default() } else { read_header(&file)? };
    if let Some(blocks) = blocks
        && add_to_header(&mut header, blocks)
    {
        file.write_all_at(&blocks.bytes, offset_of(blocks.first))?;
    }
    header.pinned_until = pinned_until.unwrap_or(header.pinned_until);
    let encoded = codec::encode(Format::PieceFile.only(), &header);
    let length = encoded.len() as u16;
    file.write_all_at(&[&length.to_le_bytes()[..], &crc32c(&encoded).to_le_bytes(), &encoded].concat(), 0)?;
    piece.publish(&header);
    Ok(())
}
