//! The read plan of a large file: which of its bytes the programs on this host will want, judged by
//! its format and by all reads so far. Runs alone cannot tell, because a mapping is read in short
//! runs at many places.
//!
//! This module is pure. Not here: single runs (`prefetch.rs`), and fetching (`planner.rs`).
//!
//! Invariants:
//! - A plan is only advice. No read depends on it for its result.
//! - A plan that is not read does not advance.

pub(crate) mod credit;
pub(crate) mod footer_run;
pub(crate) mod formats;
mod page_faults;
pub(crate) mod tensors;
mod touches;

use std::ops::Range;
use std::time::{Duration, Instant};

use pando_types::RangeSet;

use self::formats::FileFormat;
use self::page_faults::PageFaults;
use self::tensors::Tensors;
use self::touches::Touches;
use super::prefetch::{FETCH_BYTES, KERNEL_READ_BYTES};
use crate::file::handle::HandleId;

/// A smaller file takes so few requests that runs are enough.
pub(crate) const PLANNED_FILE_BYTES_MIN: u64 = 2 * FETCH_BYTES;
/// A file is fetched whole after reads at this many separate places.
const PLACES_WHOLE: usize = 48;
/// The same if the reads come through several handles, as from the workers of a data loader.
const PLACES_WHOLE_SHARED: usize = 16;
/// The same for Arrow, whose readers visit each batch when they open the file.
const PLACES_WHOLE_ARROW: usize = 2;
/// The same for a zip archive whose index was read. `torch.load` visits each member of one.
const PLACES_WHOLE_ZIP: usize = 6;
/// Single page faults often match by chance, so they show slices only after this many in a row.
const MATCHES_OF_FAULTS: u32 = 4;
/// A model that fits is fetched whole if the touches of its tensors read this fraction of it.
const DENSE_TOUCHES: u64 = 8;
/// Slices were a wrong guess if reads begin at this many places outside them.
const MISSES_WHOLE: u32 = 4;
/// A model is fetched whole once a run has passed through tensors of this size.
const TENSOR_BYTES_WHOLE: u64 = 4 << 20;
/// The limit of ranges in each set of a plan. Beyond it a plan is less exact.
const RANGES_MAX: usize = 2048;
/// After this time without a read, the caches may have dropped what the plan counts as fetched.
const IDLE_TIME: Duration = Duration::from_secs(60);

/// The bytes of a file that are expected to be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PlanScope {
    Undecided,
    /// The start of each tensor.
    Touches,
    /// The same part of each tensor.
    Slices,
    Whole,
}

/// The plan for one version of a file.
#[derive(Debug)]
pub(crate) struct FilePlan {
    version: u64,
    file_bytes: u64,
    format: FileFormat,
    tensors: Option<Tensors>,
    /// The shards of the file's model, with itself.
    shard_count: u32,
    progress: PlanProgress,
    faults: PageFaults,
    last_use: Instant,
}

/// One pass over a file.
#[derive(Debug)]
struct PlanProgress {
    scope: PlanScope,
    read: RangeSet,
    /// The bytes that are expected to be read, and not fetched yet.
    pending: RangeSet,
    prefetched: RangeSet,
    /// The prefetched bytes that wait for their readers.
    unread_bytes: u64,
    /// The prefetched bytes that were read since the last step.
    used_bytes: u64,
    /// The bytes of all reads since the last step.
    step_bytes: u64,
    reread_bytes: u64,
    /// The latest runs that lay in the same part of their tensor as the run before.
    matches: u32,
    /// The runs that have begun outside the slices.
    misses: u32,
    touches: Touches,
    last_run: Range<u64>,
    /// The latest run before `last_run` that was more than the touch of a tensor.
    run_before_touch: Range<u64>,
    first_reader: Option<HandleId>,
    is_shared: bool,
}

/// One read of a file.
#[derive(Debug, Clone)]
pub(crate) struct PlannedRead {
    pub(crate) range: Range<u64>,
    pub(crate) reader: HandleId,
    /// The bytes that the client may keep for this file.
    pub(crate) cache_bytes: u64,
    pub(crate) now: Instant,
}

impl Default for PlanProgress {
    fn default() -> PlanProgress {
        PlanProgress {
            scope: PlanScope::Undecided,
            read: RangeSet::default(),
            pending: RangeSet::default(),
            prefetched: RangeSet::default(),
            unread_bytes: 0,
            used_bytes: 0,
            step_bytes: 0,
            reread_bytes: 0,
            matches: 0,
            misses: 0,
            touches: Touches::default(),
            last_run: 0..0,
            run_before_touch: 0..0,
            first_reader: None,
            is_shared: false,
        }
    }
}

impl FilePlan {
    pub(crate) fn new(version: u64, file_bytes: u64, now: Instant) -> FilePlan {
        FilePlan {
            version,
            file_bytes,
            format: FileFormat::Unknown,
            tensors: None,
            shard_count: 1,
            progress: PlanProgress::default(),
            faults: PageFaults::default(),
            last_use: now,
        }
    }

    /// Starts again if the file has changed, or the plan was not used for a long time.
    pub(crate) fn renew(&mut self, version: u64, file_bytes: u64, now: Instant) {
        if version != self.version || file_bytes != self.file_bytes {
            *self = FilePlan::new(version, file_bytes, now);
        } else if now.saturating_duration_since(self.last_use) > IDLE_TIME {
            self.progress = PlanProgress::default();
            self.last_use = now;
        }
    }

    /// Records a read. Returns whether the plan should take a step.
    pub(crate) fn read(&mut self, read: PlannedRead) -> bool {
        let range = read.range.start..read.range.end.min(self.file_bytes);
        if range.is_empty() {
            return false;
        }
        self.last_use = read.now;
        let earlier_run = self.progress.last_run.clone();
        let is_late = self.progress.pending.overlaps(range.start, range.end);
        self.progress.record(range.clone(), read.reader);
        let scope = self.progress.scope;
        if self.is_read_whole(read.cache_bytes) {
            self.expect_whole();
        } else if scope == PlanScope::Undecided || scope == PlanScope::Touches {
            self.look_for_touches(&range, read.cache_bytes);
            // A rank's slices may begin where touches would be, but some of them are longer.
            if !self.progress.touches.is_continued() {
                self.look_for_slices(&earlier_run, &range);
            }
        }
        let needed = self.faults.read(&range, &self.progress.last_run);
        let has_needed = !needed.is_empty();
        self.progress.add_pending(needed);
        let progress = &self.progress;
        let has_work = progress.scope != PlanScope::Undecided || !progress.pending.is_empty();
        has_needed || is_late || progress.scope != scope || (has_work && progress.step_bytes >= FETCH_BYTES)
    }

    fn look_for_touches(&mut self, read: &Range<u64>, cache_bytes: u64) {
        let Some(reads) = self.tensors.as_ref().and_then(|tensors| self.progress.touches.read(tensors, read)) else {
            return;
        };
        // The rest of a larger model would leave the cache before the program copies it.
        let fits = self.file_bytes.saturating_mul(self.shard_count.into()) <= cache_bytes;
        if fits && reads.bytes() > self.file_bytes / DENSE_TOUCHES {
            self.expect_whole();
        } else {
            self.progress.expect(PlanScope::Touches, reads);
        }
    }

    fn look_for_slices(&mut self, earlier_run: &Range<u64>, read: &Range<u64>) {
        let Some(tensors) = &self.tensors else { return };
        let progress = &mut self.progress;
        let is_new_run = progress.last_run == *read;
        let follows_touch = touches::is_touch(tensors, earlier_run);
        if is_new_run && !follows_touch {
            progress.run_before_touch = earlier_run.clone();
        }
        let mut example = earlier_run;
        let mut slices = tensors.slices(example, read);
        // With PyTorch, a rank touches the start of each tensor before it reads its slice.
        if slices.is_none() && is_new_run && follows_touch {
            example = &progress.run_before_touch;
            slices = tensors.slices(example, read);
            if let Some(slices) = &mut slices {
                slices.merge(&touches::all_reads(tensors, (earlier_run.end - earlier_run.start) / 2));
            }
        }
        let Some(slices) = slices else {
            if is_new_run && !touches::is_touch(tensors, read) {
                progress.matches = 0;
            }
            return;
        };
        progress.matches += 1;
        let is_single_fault = example.end - example.start <= KERNEL_READ_BYTES;
        if is_single_fault && progress.matches < MATCHES_OF_FAULTS {
            return;
        }
        // The gaps between dense slices are not worth their requests.
        if slices.bytes() > self.file_bytes / 2 {
            self.expect_whole();
        } else {
            self.progress.expect(PlanScope::Slices, slices);
        }
    }

    fn is_read_whole(&self, cache_bytes: u64) -> bool {
        let progress = &self.progress;
        if progress.scope == PlanScope::Whole {
            return false;
        }
        // A model need not fit: each byte is read once, and mostly in the order of the file.
        if let Some(tensors) = &self.tensors
            && (progress.is_shared
                || progress.misses >= MISSES_WHOLE
                || tensors.bytes_within(&progress.last_run) >= TENSOR_BYTES_WHOLE)
        {
            return true;
        }
        let places_min = match self.format {
            // Its readers choose columns and row groups, and ask for exactly those.
            FileFormat::Parquet => return false,
            FileFormat::Arrow => PLACES_WHOLE_ARROW,
            FileFormat::Zip if progress.read.contains(self.file_bytes - 1, self.file_bytes) => PLACES_WHOLE_ZIP,
            _ if progress.is_shared => PLACES_WHOLE_SHARED,
            _ => PLACES_WHOLE,
        };
        progress.scope == PlanScope::Undecided && self.file_bytes <= cache_bytes && progress.read.len() >= places_min
    }

    /// Expects all of the file to be read, as the next shard of a model is.
    pub(crate) fn expect_whole(&mut self) {
        if self.progress.scope != PlanScope::Whole {
            self.progress.expect(PlanScope::Whole, RangeSet::from_iter([(0, self.file_bytes)]));
        }
    }

    /// Looks for the file's format in the result of a read. Returns the format if it is news.
    pub(crate) fn recognize(&mut self, offset: u64, bytes: &[u8]) -> Option<FileFormat> {
        if self.format != FileFormat::Unknown {
            return None;
        }
        self.format = FileFormat::of(offset, bytes, self.file_bytes);
        Some(self.format)
    }

    pub(crate) fn set_tensors(&mut self, version: u64, tensors: Tensors, shard_count: u32) {
        if version == self.version {
            self.tensors = Some(tensors);
            self.shard_count = shard_count;
        }
    }

    /// Whether the plan goes on into the other shards, if the file has any.
    pub(crate) fn is_whole_model(&self) -> bool {
        self.progress.scope == PlanScope::Whole
            && matches!(self.format, FileFormat::Safetensors { .. } | FileFormat::Unknown)
    }

    pub(crate) fn has_reads(&self) -> bool {
        !self.progress.read.is_empty()
    }

    /// Whether the kernel should read a single page instead of this range around it.
    pub(crate) fn refuses_read_around(&mut self, range: Range<u64>) -> bool {
        let touches_run = self.progress.read.overlaps(range.start.saturating_sub(1), range.end + 1);
        self.progress.scope == PlanScope::Undecided && !touches_run && self.faults.refuses(range)
    }

    /// Begins a step. Returns the prefetched bytes that were read since the last one.
    pub(crate) fn begin_step(&mut self) -> u64 {
        self.progress.step_bytes = 0;
        std::mem::take(&mut self.progress.used_bytes)
    }

    pub(crate) fn unread_bytes(&self) -> u64 {
        self.progress.unread_bytes
    }

    pub(crate) fn pending_bytes(&self) -> u64 {
        self.progress.pending.bytes()
    }

    /// The next range to fetch: after the latest read if there is one, otherwise the first.
    pub(crate) fn next_range(&self, bytes_max: u64) -> Option<Range<u64>> {
        let pending = &self.progress.pending;
        let following = pending.within(self.progress.last_run.end, u64::MAX).next();
        let (start, end) = following.or_else(|| pending.iter().next())?;
        // A cut inside a request would cost a second one.
        let limit = start.saturating_add(bytes_max) / FETCH_BYTES * FETCH_BYTES;
        (limit > start).then(|| start..end.min(limit))
    }

    /// Records that a range is being prefetched.
    pub(crate) fn prefetched(&mut self, range: Range<u64>, now: Instant) {
        let progress = &mut self.progress;
        progress.unread_bytes += bytes_within(&progress.pending, &range);
        progress.pending.remove(range.start, range.end);
        progress.prefetched.insert(range.start, range.end);
        progress.prefetched.coarsen(RANGES_MAX);
        self.last_use = now;
    }

    /// Whether the plan has fetched this range for its reader.
    pub(crate) fn has_prefetched(&self, range: &Range<u64>) -> bool {
        self.progress.prefetched.contains(range.start, range.end)
    }

    /// Records that the cache lacks a byte. If it was prefetched, others are probably gone too.
    pub(crate) fn note_missing(&mut self, offset: u64) {
        if self.has_prefetched(&(offset..offset + 1)) {
            let prefetched = std::mem::take(&mut self.progress.prefetched);
            self.progress.unread_bytes = 0;
            self.progress.add_pending(prefetched);
        }
    }

    /// Records that a range needs no prefetch, because a disk of this host has it.
    pub(crate) fn skip(&mut self, range: Range<u64>) {
        self.progress.pending.remove(range.start, range.end);
    }
}

impl PlanProgress {
    fn record(&mut self, range: Range<u64>, reader: HandleId) {
        let length = range.end - range.start;
        // The kernel has dropped its pages, so this is another pass.
        self.reread_bytes += bytes_within(&self.read, &range);
        if self.reread_bytes > FETCH_BYTES.max(self.read.bytes() / 2) && self.pending.is_empty() {
            *self = PlanProgress { used_bytes: self.used_bytes, ..PlanProgress::default() };
        }
        if self.read.len() >= RANGES_MAX {
            self.read = RangeSet::default();
        }
        self.read.insert(range.start, range.end);
        let run_start = self.read.start_of(range.start).expect("the range is in the set");
        let run_end = self.read.end_of(range.start).expect("the range is in the set");
        self.last_run = run_start..run_end;
        let is_expected = [&self.pending, &self.prefetched].iter().any(|set| set.overlaps(range.start, range.end));
        if matches!(self.scope, PlanScope::Touches | PlanScope::Slices) && self.last_run == range && !is_expected {
            self.misses += 1;
        }
        if self.pending.len() < RANGES_MAX {
            self.pending.remove(range.start, range.end);
        }
        let used = bytes_within(&self.prefetched, &range).min(self.unread_bytes);
        self.unread_bytes -= used;
        self.used_bytes += used;
        self.step_bytes += length;
        // Programs often read a header through a handle of its own.
        if range.start >= KERNEL_READ_BYTES {
            self.is_shared |= *self.first_reader.get_or_insert(reader) != reader;
        }
    }

    fn expect(&mut self, scope: PlanScope, expected: RangeSet) {
        self.scope = scope;
        self.add_pending(expected);
    }

    fn add_pending(&mut self, mut expected: RangeSet) {
        if expected.is_empty() {
            return;
        }
        for (start, end) in self.read.iter().chain(self.prefetched.iter()) {
            expected.remove(start, end);
        }
        self.pending.merge(&expected);
    }
}

fn bytes_within(set: &RangeSet, range: &Range<u64>) -> u64 {
    set.within(range.start, range.end).map(|(start, end)| end - start).sum()
}

#[cfg(test)]
#[path = "file_plan/file_plan_test.rs"]
mod tests;
