//! Writes to files: copies the bytes into dirty pages, and seals full blocks for upload.
//!
//! Not here: uploading (`write/upload.rs`), committing (`commit.rs`).
//!
//! Invariants:
//! - A write returns after one copy. It waits only for memory, for its project, for a write lease,
//!   or for the copy of an imported file.
//! - Memory is taken from the budget before it is used.

mod copy_imported;
mod fallocate;
mod quota;
mod set_attr;
pub(super) mod upload;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use pando_metaclient::Precondition;
use pando_metaclient::clock::now;
use pando_types::limits::FILE_BYTES_MAX;
use pando_types::request::FileIntent;
use pando_types::{Errno, FileRange, FsError};

use crate::file::Files;
use crate::file::handle::HandleId;
use crate::file::open_handle::FileHandle;
use crate::file::state::FileState;
use crate::file::state::appended::PIECE_BYTES_MIN;
use crate::file::state::fence::FencedCaller;
use crate::file::state::phase::AcceptedAppend;
use crate::file::state::quota::exceeded;
use crate::file::state::rebase::PageWrite;
use crate::file::state::sealed::SealedBlock;
use crate::memory::budget::{MemoryGrant, Purpose};
use crate::segments::traffic::count;

/// How long a write waits for memory. A slow store uploads a full budget in a fraction of this
/// time.
pub(super) const MEMORY_WAIT_MAX: Duration = Duration::from_secs(120);
/// A large write is copied in steps of this size, which is small compared with any budget.
pub(super) const STEP_BYTES: usize = 1 << 20;

/// How often an append checks whether another handle's append has ended.
const APPEND_INTERVAL: Duration = Duration::from_millis(1);

/// The result of trying one step of a write.
enum StepResult {
    Done(Vec<Arc<SealedBlock>>),
    /// The step needs this much memory.
    NeedsMemory(u64),
    /// The file has too many pieces, or the write touches uncommitted appended bytes.
    NeedsCommit,
    /// Another handle is in the middle of appending.
    OtherAppend,
    NeedsLease(FileIntent),
    /// A silence has cost the pages their lease, or the file has changed since their merge.
    NeedsMerge,
}

/// A part of a write.
#[derive(Clone, Copy)]
struct WritePart<'a> {
    offset: u64,
    data: &'a [u8],
    kill_privileges: bool,
    is_first: bool,
    is_last: bool,
    /// The caller has made sure that no other client has uncommitted changes there.
    is_ordered: bool,
    pages: Option<&'a PageWrite>,
    caller: FencedCaller,
}

impl WritePart<'_> {
    fn whole(offset: u64, data: &[u8], kill_privileges: bool) -> WritePart<'_> {
        WritePart {
            offset,
            data,
            kill_privileges,
            is_first: true,
            is_last: true,
            is_ordered: false,
            pages: None,
            caller: FencedCaller::Unknown,
        }
    }
}

/// Marks the end of an append of several steps, also if it fails or is cancelled.
struct AppendGuard<'a>(&'a FileHandle);

impl Drop for AppendGuard<'_> {
    fn drop(&mut self) {
        self.0.file.with(|state| state.append_ended(self.0.id));
    }
}

/// Lets a successor recognize the kernel's request when it is sent again.
fn note_accepted_append(state: &mut FileState, handle: &FileHandle, length: u64) {
    if let request @ 1.. = handle.append_request.load(Ordering::Relaxed) {
        state.set_last_append(AcceptedAppend { handle: handle.id.0, request, written: Some(length as u32) });
    }
}

impl Files {
    /// See [`crate::Client::try_write`].
    pub(crate) fn try_write(
        self: &Arc<Self>,
        id: HandleId,
        offset: u64,
        data: &[u8],
        kill_privileges: bool,
    ) -> Option<Result<usize, FsError>> {
        if data.len() > STEP_BYTES {
            return None;
        }
        let part = WritePart::whole(offset, data, kill_privileges);
        let handle = match self.writable(id) {
            Ok(handle) if handle.file.is_imported.load(Ordering::Acquire) => return None,
            Ok(handle) => handle,
            Err(error) => return Some(Err(error)),
        };
        // Before the write, so that the job has begun to write by the mtime of its file.
        handle.count_write();
        self.try_admit(&handle, (offset, data.len() as u64), || {
            match self.try_step(&handle, part, MemoryGrant::none(&self.budget)) {
                Ok(StepResult::Done(sealed)) => {
                    self.store_blocks(&handle.file, sealed);
                    Some(Ok(data.len()))
                }
                Ok(_) => None,
                Err(error) => Some(Err(error)),
            }
        })
    }

    /// See [`crate::Client::write_unordered`].
    pub(crate) async fn write(
        self: &Arc<Self>,
        id: HandleId,
        offset: u64,
        data: &[u8],
        kill_privileges: bool,
        precondition: &Precondition,
    ) -> Result<usize, FsError> {
        let caller = FencedCaller::after(precondition);
        let whole = WritePart { caller, ..WritePart::whole(offset, data, kill_privileges) };
        self.write_in_steps(id, whole, precondition).await
    }

    /// Waits until the file's project allows a write.
    pub(super) async fn admit_write(
        self: &Arc<Self>,
        id: HandleId,
        offset: u64,
        length: usize,
    ) -> Result<Arc<FileHandle>, FsError> {
        let handle = self.writable(id)?;
        self.copy_imported(&handle.file).await?;
        self.admit(&handle, offset, length as u64).await?;
        handle.count_write();
        Ok(handle)
    }

    /// Writes admitted pages that were merged with the file. Returns false, and writes nothing, if
    /// they must be merged again.
    pub(super) async fn write_merged(
        self: &Arc<Self>,
        handle: &FileHandle,
        offset: u64,
        data: &[u8],
        pages: &PageWrite,
        precondition: &Precondition,
    ) -> Result<bool, FsError> {
        let part = WritePart { pages: Some(pages), ..WritePart::whole(offset, data, false) };
        self.write_step(handle, part, precondition).await
    }

    async fn write_in_steps(
        self: &Arc<Self>,
        id: HandleId,
        whole: WritePart<'_>,
        precondition: &Precondition,
    ) -> Result<usize, FsError> {
        let WritePart { offset, data, .. } = whole;
        let handle = self.admit_write(id, offset, data.len()).await?;
        let _appending = (handle.mode.append && data.len() > STEP_BYTES).then(|| AppendGuard(&handle));
        let mut done = 0;
        while done < data.len() {
            let to = data.len().min(done + STEP_BYTES);
            let (is_first, is_last) = (done == 0, to == data.len());
            let part = WritePart { offset: offset + done as u64, data: &data[done..to], is_first, is_last, ..whole };
            match self.write_step(&handle, part, precondition).await {
                Ok(_) => done = to,
                Err(error) if done == 0 => return Err(error),
                Err(_) => break,
            }
        }
        Ok(done)
    }

    /// Returns false only for pages that must be merged again.
    async fn write_step(
        self: &Arc<Self>,
        handle: &FileHandle,
        mut part: WritePart<'_>,
        precondition: &Precondition,
    ) -> Result<bool, FsError> {
        let mut grant = MemoryGrant::none(&self.budget);
        loop {
            precondition.check().await?;
            match self.try_step(handle, part, grant)? {
                StepResult::Done(sealed) => {
                    self.store_blocks(&handle.file, sealed);
                    return Ok(true);
                }
                StepResult::NeedsMerge => return Ok(false),
                StepResult::NeedsMemory(bytes) => {
                    let taken = self.take_memory(Purpose::Buffer, bytes, MEMORY_WAIT_MAX).await;
                    grant = taken.map_err(|e| FsError::unavailable(e.to_string()))?;
                }
                StepResult::NeedsCommit => {
                    grant = MemoryGrant::none(&self.budget);
                    handle.mark_reported(self.commit(&handle.file).await)?;
                }
                StepResult::OtherAppend => {
                    grant = MemoryGrant::none(&self.budget);
                    tokio::time::sleep(APPEND_INTERVAL).await;
                }
                StepResult::NeedsLease(intent) => {
                    grant = MemoryGrant::none(&self.budget);
                    part.is_ordered = !Box::pin(self.acquire(&handle.file, intent)).await?;
                }
            }
        }
    }

    /// Copies one part under the state's lock. Uses `grant`, and any memory that is free without
    /// waiting.
    fn try_step(
        &self,
        handle: &FileHandle,
        part: WritePart<'_>,
        mut grant: MemoryGrant,
    ) -> Result<StepResult, FsError> {
        let WritePart { data, kill_privileges, .. } = part;
        let (length, append) = (data.len() as u64, handle.mode.append);
        handle.file.with(|state| {
            // The kernel drops a page whose write fails, so `msync` reports earlier failures.
            if part.pages.is_none() {
                handle.report_failure_of(state)?;
            }
            if state.is_lost() {
                return Err(state.last_failure());
            }
            state.check_not_fenced(handle.id, part.caller)?;
            if !append && state.continues_refused(handle.id, part.offset) {
                return Err(exceeded());
            }
            if append && state.is_appended_by_another(handle.id) {
                return Ok(StepResult::OtherAppend);
            }
            // An append that has started must continue, because a commit would tear it.
            if state.blocks_writers() && (part.is_first || !append) {
                return Ok(StepResult::NeedsCommit);
            }
            let offset = if append { state.size() } else { part.offset };
            let end = offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX);
            let end = end.ok_or(FsError::user(Errno::EFBIG))?;
            if length == 0 {
                return Ok(StepResult::Done(Vec::new()));
            }
            let missing_lease = self.missing_lease(state, handle, part);
            let range = FileRange { offset, length };
            let is_outdated = |pages: &PageWrite| pages.version != state.version() || state.is_bypassed(range);
            if part.pages.is_some_and(|pages| is_outdated(pages) || missing_lease.is_some()) {
                return Ok(StepResult::NeedsMerge);
            }
            if let Some(intent) = missing_lease {
                return Ok(StepResult::NeedsLease(intent));
            }
            if !append && state.touches_appended(end) {
                return Ok(StepResult::NeedsCommit);
            }
            let need = state.need(offset, length);
            if grant.bytes() < need {
                match self.budget.try_take(Purpose::Buffer, need - grant.bytes()) {
                    Some(more) => grant.merge(more),
                    None => return Ok(StepResult::NeedsMemory(need)),
                }
            }
            if part.pages.is_none() {
                handle.note_write(state, range);
            }
            if append {
                note_accepted_append(state, handle, length);
                state.append(data, grant.split(need), now(), kill_privileges);
                state.appended(handle.id, data.len(), !part.is_last, Instant::now());
            } else if let Some(pages) = part.pages {
                state.write_pages(offset, data, grant.split(need), now(), pages);
            } else {
                state.write(offset, data, grant.split(need), now(), kill_privileges);
            }
            state.touch(Instant::now());
            count(&self.segments.traffic.written, data.len());
            Ok(StepResult::Done(state.seal_full(offset, end)))
        })
    }

    fn missing_lease(&self, state: &FileState, handle: &FileHandle, part: WritePart<'_>) -> Option<FileIntent> {
        let placed = FileRange { offset: part.offset, length: part.data.len() as u64 };
        let range = if handle.mode.append { FileRange::ALL } else { placed };
        // An append overwrites nothing, so it can use a lease that may have been taken.
        if part.is_ordered || handle.mode.append && state.has_lease(range) || !self.lacks_lease(state, range) {
            None
        } else if !handle.mode.append {
            Some(state.intent_to_write(range))
        } else if state.continues_append(handle.id, Instant::now()) {
            // The commit for a recall waits for the rest of the write.
            None
        } else if part.data.len() < PIECE_BYTES_MIN && part.is_last {
            Some(FileIntent::Append)
        } else {
            Some(FileIntent::Write(range))
        }
    }

    fn writable(&self, id: HandleId) -> Result<Arc<FileHandle>, FsError> {
        let handle = self.handle(id)?;
        match handle.mode.write {
            true => Ok(handle),
            false => Err(FsError::user(Errno::EBADF)),
        }
    }
}
