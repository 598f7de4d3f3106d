//! The transport without a mount: a client and its runtime in this process.
//!
//! Invariant: a process that was forked neither uses nor drops its parent's runtime.

use std::mem::ManuallyDrop;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use futures::future::ready;
use futures::stream::{self, StreamExt};
use pando_client::path::{OpenOptions, PathClient, PathFile};
use pando_client::protection::FILE_MODE;
use pando_client::{Client, Errno, FileKind, FileName, FsError};
use pando_mount_socket::{FileStatus, ListedPage, ListingStart, PathRange, RANGE_BYTES_MAX};
use pando_tasks::MachineLimits;
use serde_bytes::ByteBuf;
use tokio::runtime::Runtime;

use crate::limits::{
    CALLS_PARALLEL_MAX, CLOSE_STALL_MAX, CREATES_PER_STEP_MAX, ENTRIES_PER_PAGE, SIGNAL_INTERVAL, TRANSFER_BYTES,
    TRANSFERS_PER_THREAD, UNWINDING_TIME,
};
use crate::outage_log::OutageLog;
use crate::signals::{Interrupted, Signals};
use crate::transport::{Destination, Listing, Outcomes, Shortcuts, Transport, as_path, complete, room_for};

/// A runtime that only the process that started it shuts down.
pub(crate) struct ProcessRuntime {
    runtime: ManuallyDrop<Runtime>,
    process: u32,
    /// When a signal has last ended a call.
    interrupted: Mutex<Option<Instant>>,
    /// Set once the client is connected.
    pub(crate) outages: Option<OutageLog>,
}

impl ProcessRuntime {
    pub(crate) fn start() -> std::io::Result<ProcessRuntime> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let threads = MachineLimits::of_process().library_threads();
        let runtime = builder.worker_threads(threads).thread_name("pando").enable_all().build()?;
        Ok(ProcessRuntime {
            runtime: ManuallyDrop::new(runtime),
            process: std::process::id(),
            interrupted: Mutex::default(),
            outages: None,
        })
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.process != std::process::id()
    }

    fn note_interruption(&self) {
        *self.interrupted.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    fn is_unwinding(&self) -> bool {
        let interrupted = *self.interrupted.lock().unwrap_or_else(PoisonError::into_inner);
        interrupted.is_some_and(|interrupted| interrupted.elapsed() < UNWINDING_TIME)
    }

    /// Waits for a future on this thread. A signal drops it.
    pub(crate) fn wait<T>(&self, signals: &Signals, future: impl Future<Output = T>) -> Result<T, Interrupted> {
        let mut future = Box::pin(future);
        loop {
            // A signal handler may call Pando, so it runs outside of the runtime.
            if let Ok(result) =
                self.runtime.block_on(async { tokio::time::timeout(SIGNAL_INTERVAL, &mut future).await })
            {
                return Ok(result);
            }
            if let Some(outages) = &self.outages {
                outages.report(signals);
            }
            if let Err(interrupted) = signals.check() {
                self.note_interruption();
                let _entered = self.runtime.enter();
                drop(future);
                return Err(interrupted);
            }
        }
    }
}

impl Drop for ProcessRuntime {
    fn drop(&mut self) {
        if !self.is_inherited() {
            // The client goes before its runtime.
            self.outages = None;
            // SAFETY: the field is not used again.
            unsafe { ManuallyDrop::take(&mut self.runtime) }.shutdown_background();
        }
    }
}

pub(crate) struct ClusterTransport {
    pub(crate) client: Client,
    pub(crate) paths: PathClient,
    pub(crate) runtime: ProcessRuntime,
}

impl Drop for ClusterTransport {
    fn drop(&mut self) {
        if self.runtime.is_inherited() {
            std::mem::forget(self.paths.clone());
        }
    }
}

impl ClusterTransport {
    /// Awaits the close of a file or of the session. After Ctrl-C a program closes both on its way
    /// out, and each would wait for the silent servers again. So such a close fails if it stalls.
    pub(crate) async fn closing(&self, close: impl Future<Output = Result<(), FsError>>) -> Result<(), FsError> {
        if !self.runtime.is_unwinding() {
            return close.await;
        }
        let mut close = std::pin::pin!(close);
        loop {
            let stored_bytes = self.client.stored_bytes();
            if let Ok(closed) = tokio::time::timeout(CLOSE_STALL_MAX, &mut close).await {
                return closed;
            }
            if self.client.stored_bytes() == stored_bytes {
                self.runtime.note_interruption();
                let reason = "the servers do not answer after the interrupt; the last written bytes may not be stored";
                return Err(FsError::unavailable(reason));
            }
        }
    }

    fn each<T>(
        &self,
        signals: &Signals,
        calls: impl Iterator<Item: Future<Output = T>>,
    ) -> Result<Vec<T>, Interrupted> {
        self.runtime.wait(signals, stream::iter(calls).buffered(CALLS_PARALLEL_MAX).collect())
    }

    async fn read_range(&self, range: &PathRange) -> Result<Vec<u8>, FsError> {
        let file = Arc::new(self.paths.open(as_path(&range.path), OpenOptions::READ.for_one_call()).await?);
        let length = file.stat().await?.size.saturating_sub(range.offset).min(range.length);
        let mut bytes = room_for(length)?;
        read_pieces(&file, range.offset, length as usize, |_, piece| bytes.extend_from_slice(piece)).await?;
        Ok(bytes)
    }

    async fn list(&self, path: &Path) -> Result<Listing, FsError> {
        let (mut listing, mut after) = (Listing::new(), None);
        loop {
            let mut page = self.paths.list(path, after, ENTRIES_PER_PAGE).await?;
            after = page.entries.last().map(|entry| entry.name.clone());
            for entry in page.entries.iter_mut().filter(|entry| entry.attr.is_none()) {
                match self.paths.lstat(path.join(as_path(entry.name.as_bytes()))).await {
                    Err(error) if error.errno == Errno::ENOENT => {}
                    attr => entry.attr = Some(attr?),
                }
            }
            let page = ListedPage::from(page);
            listing.extend(page.entries);
            if page.is_last || after.is_none() {
                return Ok(listing);
            }
        }
    }

    pub(crate) async fn write(&self, path: &Path, bytes: &[u8]) -> Result<(), FsError> {
        let file = self.paths.open(path, OpenOptions::WRITE.create(FILE_MODE).truncate()).await?;
        write_all(&file, 0, bytes, &mut 0).await?;
        file.close().await
    }

    /// The inode of a directory that is to be the root.
    pub(crate) async fn root_directory(paths: &PathClient, path: &Path) -> Result<pando_client::InodeId, FsError> {
        let attr = paths.stat(path).await?;
        if attr.kind == FileKind::Directory { Ok(attr.inode) } else { Err(Errno::ENOTDIR.into()) }
    }
}

impl Transport for ClusterTransport {
    fn stat_shortcut(&self, paths: &[ByteBuf], signals: &Signals) -> Shortcuts<FileStatus> {
        let paths: Vec<&Path> = paths.iter().map(|path| as_path(path)).collect();
        let found = self.runtime.wait(signals, self.paths.stat_batch(&paths))?;
        Ok(found.into_iter().map(|found| Some(found?.map(|attr| FileStatus::from(&attr)))).collect())
    }

    fn read_shortcut(&self, ranges: &[PathRange], signals: &Signals) -> Shortcuts<Vec<u8>> {
        let wanted = Vec::from_iter(ranges.iter().map(|range| (as_path(&range.path), range.offset, range.length)));
        let found = self.runtime.wait(signals, self.paths.find_ranges(&wanted))?;
        let reads = found.into_iter().zip(ranges).map(|(file, range)| async move {
            let file = match file? {
                Ok(file) => file,
                Err(error) => return Some(Err(error)),
            };
            let length = Some(file.bytes_in(range.offset, range.length)).filter(|bytes| *bytes <= RANGE_BYTES_MAX)?;
            Some(self.paths.read_found(&file, range.offset, length as usize).await?.map(Vec::from))
        });
        self.each(signals, reads)
    }

    fn list_shortcut(&self, starts: &[ListingStart], signals: &Signals) -> Shortcuts<ListedPage> {
        let after = |start: &ListingStart| start.after.as_ref().and_then(|name| FileName::new(name).ok());
        let starts: Vec<_> = starts.iter().map(|start| (as_path(&start.path), after(start))).collect();
        let pages = self.runtime.wait(signals, self.paths.list_batch(&starts, ENTRIES_PER_PAGE))?;
        Ok(pages.into_iter().map(|page| Some(page?.map(ListedPage::from))).collect())
    }

    fn stat_each(&self, paths: Vec<&ByteBuf>, signals: &Signals) -> Outcomes<FileStatus> {
        let stats =
            paths.into_iter().map(|path| async { Ok(FileStatus::from(&self.paths.stat(as_path(path)).await?)) });
        self.each(signals, stats)
    }

    fn read_each(&self, ranges: Vec<&PathRange>, signals: &Signals) -> Outcomes<Vec<u8>> {
        self.each(signals, ranges.into_iter().map(|range| self.read_range(range)))
    }

    fn list_each(&self, paths: Vec<&ByteBuf>, signals: &Signals) -> Outcomes<Listing> {
        self.each(signals, paths.into_iter().map(|path| self.list(as_path(path))))
    }

    fn fill_each(&self, destinations: Vec<Destination<'_>>, signals: &Signals) -> Outcomes<usize> {
        let fills = destinations.into_iter().map(|(range, buffer)| async move {
            let file = Arc::new(self.paths.open(as_path(&range.path), OpenOptions::READ.for_one_call()).await?);
            fill(&file, range.offset, buffer).await
        });
        self.each(signals, fills)
    }

    fn write_many(&self, files: &[(&Path, &[u8])], signals: &Signals) -> Outcomes<()> {
        let mut created = Vec::new();
        for step in files.chunks(CREATES_PER_STEP_MAX) {
            created.extend(self.runtime.wait(signals, self.paths.create_batch(step, FILE_MODE))?);
        }
        complete(created, files, |rest| {
            self.each(signals, rest.into_iter().map(|(path, bytes)| self.write(path, bytes)))
        })
    }
}

/// Fills the buffer, except at the end of the file. Returns the number of bytes.
pub(crate) async fn fill(file: &Arc<PathFile>, offset: u64, buffer: &mut [u8]) -> Result<usize, FsError> {
    read_pieces(file, offset, buffer.len(), |at, piece| buffer[at..at + piece.len()].copy_from_slice(piece)).await
}

/// Fetches pieces on the runtime's threads, and passes them to `take` in order, on this thread.
async fn read_pieces(
    file: &Arc<PathFile>,
    offset: u64,
    length: usize,
    mut take: impl FnMut(usize, &[u8]),
) -> Result<usize, FsError> {
    let fetch = |at: usize| {
        let (file, start, bytes) = (file.clone(), offset.saturating_add(at as u64), TRANSFER_BYTES.min(length - at));
        tokio::spawn(async move { file.read(start, bytes).await })
    };
    let has_ended = AtomicBool::new(false);
    let starts = stream::iter((0..length).step_by(TRANSFER_BYTES)).take_while(|_| ready(!has_ended.load(Relaxed)));
    let transfers = TRANSFERS_PER_THREAD * tokio::runtime::Handle::current().metrics().num_workers();
    let (mut pieces, mut count) = (starts.map(fetch).buffered(transfers), 0);
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(|error| FsError::bug(format!("a read has failed: {error}")))??;
        if !has_ended.load(Relaxed) {
            take(count, &piece);
            count += piece.len();
            has_ended.store(piece.len() < TRANSFER_BYTES, Relaxed);
        }
    }
    Ok(count)
}

/// `written` counts the bytes that the file has taken, also after an error.
pub(crate) async fn write_all(file: &PathFile, offset: u64, bytes: &[u8], written: &mut usize) -> Result<(), FsError> {
    while *written < bytes.len() {
        let piece = &bytes[*written..bytes.len().min(*written + TRANSFER_BYTES)];
        *written += file.write(offset.saturating_add(*written as u64), piece).await?;
    }
    Ok(())
}
