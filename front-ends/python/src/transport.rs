//! The batch calls that both transports have: through a mount, and with a client in this process.
//!
//! Each call has two steps. The shortcut answers the plain cases with few requests, and single
//! calls answer the rest. Invariant: results are in the order of the arguments.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use pando_client::FsError;
use pando_client::path::Shortcut;
use pando_mount_socket::{
    DIRECTORIES_PER_REQUEST_MAX, FileStatus, ListedPage, ListingStart, PATHS_PER_REQUEST_MAX, PathRange,
    RANGE_BYTES_MAX,
};
use serde_bytes::ByteBuf;

use crate::signals::{Interrupted, Signals};

/// One result for each argument, unless a signal has ended the call.
pub(crate) type Outcomes<T> = Result<Vec<Result<T, FsError>>, Interrupted>;
pub(crate) type Shortcuts<T> = Result<Vec<Shortcut<T>>, Interrupted>;
pub(crate) type Listing = Vec<(ByteBuf, FileStatus)>;
/// A range, and the buffer of the same length that it is read into.
pub(crate) type Destination<'a> = (PathRange, &'a mut [u8]);

pub(crate) trait Transport: Send + Sync {
    /// The three shortcuts get no more arguments than one request to a mount may have.
    fn stat_shortcut(&self, paths: &[ByteBuf], signals: &Signals) -> Shortcuts<FileStatus>;
    fn read_shortcut(&self, ranges: &[PathRange], signals: &Signals) -> Shortcuts<Vec<u8>>;
    fn list_shortcut(&self, starts: &[ListingStart], signals: &Signals) -> Shortcuts<ListedPage>;
    fn stat_each(&self, paths: Vec<&ByteBuf>, signals: &Signals) -> Outcomes<FileStatus>;
    fn read_each(&self, ranges: Vec<&PathRange>, signals: &Signals) -> Outcomes<Vec<u8>>;
    fn list_each(&self, paths: Vec<&ByteBuf>, signals: &Signals) -> Outcomes<Listing>;
    /// Returns the numbers of bytes that were read.
    fn fill_each(&self, destinations: Vec<Destination<'_>>, signals: &Signals) -> Outcomes<usize>;
    fn write_many(&self, files: &[(&Path, &[u8])], signals: &Signals) -> Outcomes<()>;
}

impl dyn Transport {
    pub(crate) fn stat_many(&self, paths: &[ByteBuf], signals: &Signals) -> Outcomes<FileStatus> {
        let found = in_steps(paths, PATHS_PER_REQUEST_MAX, signals, |paths| self.stat_shortcut(paths, signals))?;
        complete(found, paths, |rest| self.stat_each(rest, signals))
    }

    pub(crate) fn read_many(&self, ranges: &[PathRange], signals: &Signals) -> Outcomes<Vec<u8>> {
        let read = in_steps(ranges, PATHS_PER_REQUEST_MAX, signals, |ranges| self.read_shortcut(ranges, signals))?;
        complete(read, ranges, |rest| self.read_each(rest, signals))
    }

    pub(crate) fn fill_many(&self, mut destinations: Vec<Destination<'_>>, signals: &Signals) -> Outcomes<usize> {
        let mut counts = vec![None; destinations.len()];
        let small: Vec<usize> = (0..counts.len()).filter(|at| destinations[*at].0.length <= RANGE_BYTES_MAX).collect();
        for step in small.chunks(PATHS_PER_REQUEST_MAX) {
            signals.check()?;
            let ranges: Vec<PathRange> = step.iter().map(|at| destinations[*at].0.clone()).collect();
            for (at, read) in step.iter().zip(self.read_shortcut(&ranges, signals)?) {
                let copy = |bytes: Vec<u8>| {
                    destinations[*at].1[..bytes.len()].copy_from_slice(&bytes);
                    bytes.len()
                };
                counts[*at] = read.map(|read| read.map(copy));
            }
        }
        complete(counts, destinations, |rest| self.fill_each(rest, signals))
    }

    /// Lists whole directories, each in the order of its names.
    pub(crate) fn list_many(&self, paths: &[ByteBuf], signals: &Signals) -> Outcomes<Listing> {
        let mut listings: Vec<Shortcut<Listing>> = vec![Some(Ok(Vec::new())); paths.len()];
        let mut unfinished: Vec<usize> = (0..paths.len()).collect();
        while !unfinished.is_empty() {
            let last_name = |at: usize| Some(listings[at].as_ref()?.as_ref().ok()?.last()?.0.clone());
            let start = |at: &usize| ListingStart { path: paths[*at].clone(), after: last_name(*at) };
            let starts: Vec<ListingStart> = unfinished.iter().map(start).collect();
            let pages =
                in_steps(&starts, DIRECTORIES_PER_REQUEST_MAX, signals, |starts| self.list_shortcut(starts, signals))?;
            for (at, page) in std::mem::take(&mut unfinished).into_iter().zip(pages) {
                match (page, &mut listings[at]) {
                    (Some(Ok(page)), Some(Ok(listing))) if page.is_last || !page.entries.is_empty() => {
                        listing.extend(page.entries);
                        unfinished.extend((!page.is_last).then_some(at));
                    }
                    (Some(Err(error)), listing) => *listing = Some(Err(error)),
                    (_, listing) => *listing = None,
                }
            }
        }
        complete(listings, paths, |rest| self.list_each(rest, signals))
    }
}

fn in_steps<I, T>(
    items: &[I],
    step_max: usize,
    signals: &Signals,
    shortcut: impl Fn(&[I]) -> Shortcuts<T>,
) -> Shortcuts<T> {
    let mut results = Vec::with_capacity(items.len());
    for step in items.chunks(step_max) {
        signals.check()?;
        results.extend(shortcut(step)?);
    }
    Ok(results)
}

/// Gets the results that the shortcut has left open from `each`.
pub(crate) fn complete<I, T>(
    results: Vec<Shortcut<T>>,
    items: impl IntoIterator<Item = I>,
    each: impl FnOnce(Vec<I>) -> Outcomes<T>,
) -> Outcomes<T> {
    let rest = items.into_iter().zip(&results).filter(|(_, result)| result.is_none()).map(|(item, _)| item);
    let mut rest = each(rest.collect())?.into_iter();
    Ok(results.into_iter().filter_map(|result| result.or_else(|| rest.next())).collect())
}

pub(crate) fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Reserves room for a file's bytes. A sparse file may be far larger than the memory.
pub(crate) fn room_for(bytes: u64) -> Result<Vec<u8>, FsError> {
    let mut buffer = Vec::new();
    let reserved = usize::try_from(bytes).ok().and_then(|bytes| buffer.try_reserve_exact(bytes).ok());
    reserved.map(|()| buffer).ok_or(pando_client::Errno::ENOMEM.into())
}
