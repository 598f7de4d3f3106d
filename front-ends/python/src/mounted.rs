//! The transport through a mount: its socket for the shortcuts, and system calls for the rest.
//!
//! Invariant: if the socket cannot be used, every call still has the same result.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use pando_client::interruptible::{self, repeat};
use pando_client::{Errno, FsError};
use pando_mount_socket::{FileStatus, KeepWaiting, ListedPage, ListingStart, PathRange, SocketConnection};
use rustix::fs::OFlags;
use serde_bytes::ByteBuf;

use crate::convert::from_io;
use crate::limits::{
    IDLE_CONNECTIONS_MAX, OPEN_FILES_MAX, PIECE_BYTES_MAX, PIECE_BYTES_MIN, RECONNECT_PAUSE, THREADS_MAX,
};
use crate::mount_point::{HeldMount, MountPoint};
use crate::signals::Signals;
use crate::threads::in_parallel;
use crate::transport::{Destination, Listing, Outcomes, Shortcuts, Transport, as_path, room_for};

pub(crate) struct MountTransport {
    /// Paths start here.
    point: Arc<MountPoint>,
    uses_socket: bool,
    pool: Mutex<ConnectionPool>,
}

#[derive(Default)]
struct ConnectionPool {
    idle: Vec<SocketConnection>,
    refused: Option<Instant>,
}

impl MountTransport {
    pub(crate) fn new(point: Arc<MountPoint>, uses_socket: bool) -> MountTransport {
        MountTransport { point, uses_socket, pool: Mutex::default() }
    }

    /// Makes system calls for each item. If the mount has gone, all fail.
    fn each<I: Send, T: Send>(
        &self,
        items: Vec<I>,
        signals: &Signals,
        call: impl Fn(&HeldMount, I, KeepWaiting) -> Result<T, FsError> + Sync,
    ) -> Outcomes<T> {
        if items.is_empty() {
            return Ok(Vec::new());
        }
        match self.point.hold() {
            Ok(mount) => in_parallel(items, signals, |item, keep_waiting| call(&mount, item, keep_waiting)),
            Err(error) => Ok(items.iter().map(|_| Err(error.clone())).collect()),
        }
    }

    fn pool(&self) -> MutexGuard<'_, ConnectionPool> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes one request. Without an answer, all `count` results are left to system calls.
    fn ask<T>(
        &self,
        count: usize,
        signals: &Signals,
        request: impl Fn(&mut SocketConnection, KeepWaiting) -> io::Result<Vec<Option<Result<T, FsError>>>>,
    ) -> Shortcuts<T> {
        // After a lazy unmount the mount's process may still answer.
        if self.uses_socket && !self.point.is_mounted() {
            return Ok((0..count).map(|_| None).collect());
        }
        let keep_waiting = || signals.check().is_ok();
        let attempt = |mut connection: SocketConnection| {
            let results = request(&mut connection, &keep_waiting).ok()?;
            let mut pool = self.pool();
            if pool.idle.len() < IDLE_CONNECTIONS_MAX {
                pool.idle.push(connection);
            }
            Some(results)
        };
        // The mount may have closed an idle connection. It also closes one whose process has
        // changed its rights.
        let idle = self.pool().idle.pop();
        let mut results = idle.and_then(attempt);
        signals.check()?;
        let is_paused = self.pool().refused.is_some_and(|refused| refused.elapsed() < RECONNECT_PAUSE);
        if results.is_none() && self.uses_socket && !is_paused {
            let connection = SocketConnection::to_mount(self.point.path(), &keep_waiting);
            signals.check()?;
            self.pool().refused = connection.is_err().then(Instant::now);
            results = connection.ok().and_then(attempt);
            signals.check()?;
        }
        Ok(results.unwrap_or_else(|| (0..count).map(|_| None).collect()))
    }

    /// Reads large ranges in pieces, each straight into its part of the buffer.
    fn fill_together(&self, destinations: &mut [Destination<'_>], signals: &Signals) -> Outcomes<usize> {
        let paths = destinations.iter().map(|(range, _)| as_path(&range.path)).collect();
        let files = self.each(paths, signals, |mount, path, keep_waiting| open(&mount.local(path), keep_waiting))?;
        let mut pieces = Vec::new();
        for (at, ((range, buffer), file)) in destinations.iter_mut().zip(&files).enumerate() {
            let Ok(file) = file else { continue };
            let piece_bytes = buffer.len().div_ceil(THREADS_MAX).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX);
            for (number, piece) in buffer.chunks_mut(piece_bytes).enumerate() {
                pieces.push((at, file, range.offset, number * piece_bytes, piece));
            }
        }
        let read = in_parallel(pieces, signals, |(at, file, offset, start, piece), keep_waiting| {
            (at, start, read_at(file, piece, offset.saturating_add(start as u64), keep_waiting))
        })?;
        let mut counts: Vec<_> = files.into_iter().map(|file| file.map(|_| 0)).collect();
        for (at, start, count) in read {
            // A piece counts only if all pieces before it were full.
            if counts[at] == Ok(start) {
                counts[at] = count.map(|count| start + count).map_err(from_io);
            }
        }
        Ok(counts)
    }
}

impl Transport for MountTransport {
    fn stat_shortcut(&self, paths: &[ByteBuf], signals: &Signals) -> Shortcuts<FileStatus> {
        self.ask(paths.len(), signals, |connection, keep_waiting| connection.stat(paths, keep_waiting))
    }

    fn read_shortcut(&self, ranges: &[PathRange], signals: &Signals) -> Shortcuts<Vec<u8>> {
        self.ask(ranges.len(), signals, |connection, keep_waiting| connection.read(ranges, keep_waiting))
    }

    fn list_shortcut(&self, starts: &[ListingStart], signals: &Signals) -> Shortcuts<ListedPage> {
        self.ask(starts.len(), signals, |connection, keep_waiting| connection.list(starts, keep_waiting))
    }

    fn stat_each(&self, paths: Vec<&ByteBuf>, signals: &Signals) -> Outcomes<FileStatus> {
        self.each(paths, signals, |mount, path, keep_waiting| {
            let found = repeat(keep_waiting, || fs::metadata(mount.local(as_path(path)))).map_err(from_io)?;
            Ok(FileStatus::from(&found))
        })
    }

    fn read_each(&self, ranges: Vec<&PathRange>, signals: &Signals) -> Outcomes<Vec<u8>> {
        self.each(ranges, signals, |mount, range, keep_waiting| {
            read_range(&mount.local(as_path(&range.path)), range, keep_waiting)
        })
    }

    fn list_each(&self, paths: Vec<&ByteBuf>, signals: &Signals) -> Outcomes<Listing> {
        self.each(paths, signals, |mount, path, keep_waiting| {
            repeat(keep_waiting, || list(&mount.local(as_path(path)))).map_err(from_io)
        })
    }

    fn fill_each(&self, mut destinations: Vec<Destination<'_>>, signals: &Signals) -> Outcomes<usize> {
        let mut counts = Vec::new();
        for step in destinations.chunks_mut(OPEN_FILES_MAX) {
            counts.extend(self.fill_together(step, signals)?);
        }
        Ok(counts)
    }

    fn write_many(&self, files: &[(&Path, &[u8])], signals: &Signals) -> Outcomes<()> {
        self.each(files.to_vec(), signals, |mount, (path, bytes), keep_waiting| {
            interruptible::write_file(keep_waiting, &mount.local(path), bytes).map_err(from_io)
        })
    }
}

fn open(path: &Path, keep_waiting: KeepWaiting) -> Result<File, FsError> {
    interruptible::open(keep_waiting, path, OFlags::RDONLY).map_err(from_io)
}

fn read_at(file: &File, buffer: &mut [u8], offset: u64, keep_waiting: KeepWaiting) -> io::Result<usize> {
    let mut count = 0;
    while count < buffer.len() {
        match repeat(keep_waiting, || file.read_at(&mut buffer[count..], offset.saturating_add(count as u64)))? {
            0 => break,
            read => count += read,
        }
    }
    Ok(count)
}

fn read_range(path: &Path, range: &PathRange, keep_waiting: KeepWaiting) -> Result<Vec<u8>, FsError> {
    let file = open(path, keep_waiting)?;
    let metadata = repeat(keep_waiting, || file.metadata()).map_err(from_io)?;
    if metadata.is_dir() {
        return Err(Errno::EISDIR.into());
    }
    let length = metadata.len().saturating_sub(range.offset).min(range.length);
    let mut bytes = room_for(length)?;
    while bytes.len() < length as usize {
        let offset = range.offset + bytes.len() as u64;
        let wanted = PIECE_BYTES_MAX.min(length as usize - bytes.len());
        let read = || Ok(rustix::io::pread(&file, &mut bytes.spare_capacity_mut()[..wanted], offset)?.0.len());
        match repeat(keep_waiting, read).map_err(from_io)? {
            0 => break,
            // SAFETY: the read has filled this many bytes of the spare capacity.
            count => unsafe { bytes.set_len(bytes.len() + count) },
        }
    }
    Ok(bytes)
}

fn list(path: &Path) -> io::Result<Listing> {
    let mut listing = Listing::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) => listing.push((entry.file_name().into_vec().into(), FileStatus::from(&metadata))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    listing.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    Ok(listing)
}
