//! Taking written bytes, and storing full blocks while the writer goes on.
//!
//! Not here: committing (`flush.rs`). Invariants: a write is acknowledged after one copy, without a wait while there is
//! memory; memory is granted before it is used; a block is stored by one upload at a time.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use pando_segments::Writer;
use pando_types::limits::FILE_BYTES_MAX;
use pando_types::{Errno, FsError, SegmentId};
use tokio::sync::SemaphorePermit;

use crate::file::handle::{Handle, HandleId};
use crate::file::metrics::count;
use crate::file::open_file::OpenFile;
use crate::file::sealed::{Block, Place, Progress};
use crate::file::state::State;
use crate::file::{Files, now};
use crate::memory::budget::{Grant, Purpose};

/// How long a write waits for memory: several times what a slow store needs for a budget full of others' bytes.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(120);
/// Bytes that one step of a large write takes: small beside any budget.
const STEP_BYTES: usize = 1 << 20;

/// How often a write looks whether another one has been appended.
const TURN_INTERVAL: Duration = Duration::from_millis(1);

/// How often a block that waits for its upload looks whether its memory is needed.
const SPILL_INTERVAL: Duration = Duration::from_millis(50);

/// FALLOC_FL_KEEP_SIZE.
const KEEP_SIZE: i32 = 0x01;
/// FALLOC_FL_PUNCH_HOLE, which always comes with KEEP_SIZE.
const PUNCH_HOLE: i32 = 0x02 | KEEP_SIZE;
/// FALLOC_FL_ZERO_RANGE.
const ZERO_RANGE: i32 = 0x10;
/// FALLOC_FL_ZERO_RANGE with FALLOC_FL_KEEP_SIZE.
const ZERO_RANGE_KEEP_SIZE: i32 = ZERO_RANGE | KEEP_SIZE;

/// What a try to write came to.
enum Tried {
    Done(Vec<Arc<Block>>),
    /// This much memory is missing.
    NeedsMemory(u64),
    /// The file has so many pieces that they must be committed first, or appended bytes have no place yet that is touched.
    NeedsCommit,
    /// Another handle is in the middle of appending.
    NeedsTurn,
}

/// A part of a write.
#[derive(Clone, Copy)]
struct Part<'a> {
    offset: u64,
    data: &'a [u8],
    kill_privileges: bool,
    is_first: bool,
    is_last: bool,
}

/// Ends a write of several parts that appends, also if it fails or is given up.
struct Appending<'a>(&'a Handle);

impl Drop for Appending<'_> {
    fn drop(&mut self) {
        self.0.file.with(|state| state.append_ended(self.0.id));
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
        let part = Part { offset, data, kill_privileges, is_first: true, is_last: true };
        let tried = self.writable(id).and_then(|handle| {
            let tried = self.try_step(&handle, part, Grant::none(&self.budget))?;
            Ok((handle, tried))
        });
        match tried {
            Ok((handle, Tried::Done(sealed))) => {
                self.store_blocks(&handle.file, sealed);
                Some(Ok(data.len()))
            }
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        }
    }

    /// See [`crate::Client::write`].
    pub(crate) async fn write(
        self: &Arc<Self>,
        id: HandleId,
        offset: u64,
        data: &[u8],
        kill_privileges: bool,
    ) -> Result<usize, FsError> {
        let handle = self.writable(id)?;
        let _appending = (handle.mode.append && data.len() > STEP_BYTES).then(|| Appending(&handle));
        let mut done = 0;
        while done < data.len() {
            let to = data.len().min(done + STEP_BYTES);
            let (is_first, is_last) = (done == 0, to == data.len());
            let part = Part { offset: offset + done as u64, data: &data[done..to], kill_privileges, is_first, is_last };
            match self.write_step(&handle, part).await {
                Ok(()) => done = to,
                Err(error) if done == 0 => return Err(error),
                Err(_) => break,
            }
        }
        Ok(done)
    }

    async fn write_step(self: &Arc<Self>, handle: &Handle, part: Part<'_>) -> Result<(), FsError> {
        let mut grant = Grant::none(&self.budget);
        loop {
            match self.try_step(handle, part, grant)? {
                Tried::Done(sealed) => {
                    self.store_blocks(&handle.file, sealed);
                    return Ok(());
                }
                Tried::NeedsMemory(bytes) => {
                    let taken = self.take_memory(Purpose::Keep, bytes, MEMORY_WAIT_MAX).await;
                    grant = taken.map_err(|e| FsError::unavailable(e.to_string()))?;
                }
                Tried::NeedsCommit => {
                    grant = Grant::none(&self.budget);
                    handle.telling(self.commit(&handle.file).await)?;
                }
                Tried::NeedsTurn => {
                    grant = Grant::none(&self.budget);
                    tokio::time::sleep(TURN_INTERVAL).await;
                }
            }
        }
    }

    /// One copy under the state's lock, with the memory brought along or taken without waiting.
    fn try_step(&self, handle: &Handle, part: Part<'_>, mut grant: Grant) -> Result<Tried, FsError> {
        handle.tell()?;
        let Part { data, kill_privileges, .. } = part;
        let (length, append) = (data.len() as u64, handle.mode.append);
        handle.file.with(|state| {
            if state.lost {
                return Err(handle.file.last_failure());
            }
            if append && state.is_appended_by_another(handle.id) {
                return Ok(Tried::NeedsTurn);
            }
            // An append goes on whatever it takes: a commit would tear it.
            if state.is_overcrowded() && (part.is_first || !append) {
                return Ok(Tried::NeedsCommit);
            }
            let offset = if append { state.size() } else { part.offset };
            let end = offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX);
            let end = end.ok_or(FsError::user(Errno::EFBIG))?;
            if length == 0 {
                return Ok(Tried::Done(Vec::new()));
            }
            if !append && state.touches_appended(end) {
                return Ok(Tried::NeedsCommit);
            }
            let need = state.need(offset, length);
            if grant.bytes() < need {
                match self.budget.try_take(Purpose::Keep, need - grant.bytes()) {
                    Some(more) => grant.merge(more),
                    None => return Ok(Tried::NeedsMemory(need)),
                }
            }
            if append {
                state.append(data, grant.split(need), now(), kill_privileges);
                state.appended(handle.id, data.len(), !part.is_last, Instant::now());
            } else {
                state.write(offset, data, grant.split(need), now(), kill_privileges);
            }
            state.touch(Instant::now());
            handle.file.try_on();
            count(&self.segments.traffic.written, data.len());
            Ok(Tried::Done(state.seal_full(offset, end)))
        })
    }

    /// See [`crate::Client::fallocate`].
    pub(crate) async fn fallocate(
        self: &Arc<Self>,
        id: HandleId,
        mode: i32,
        offset: u64,
        length: u64,
    ) -> Result<(), FsError> {
        let handle = self.writable(id)?;
        handle.tell()?;
        let end = offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX);
        let end = end.ok_or(FsError::user(Errno::EFBIG))?;
        if length == 0 {
            return Err(FsError::user(Errno::EINVAL));
        }
        if mode & PUNCH_HOLE != PUNCH_HOLE {
            self.check_room(end.saturating_sub(offset.max(handle.file.with(|state| state.size())))).await?;
        }
        loop {
            let done = handle.file.with(|state| match state.lost {
                true => Err(handle.file.last_failure()),
                false => allocate(state, mode, offset, end),
            });
            if done? {
                return Ok(());
            }
            handle.telling(self.commit(&handle.file).await)?;
        }
    }

    /// ENOSPC for bytes that can never be stored. Nothing is set aside: others may take the room.
    async fn check_room(&self, bytes: u64) -> Result<(), FsError> {
        let store = self.segments.store.clone();
        let space = tokio::task::spawn_blocking(move || store.space()).await.ok().flatten();
        match space {
            Some((_, free)) if bytes > free => Err(FsError::user(Errno::ENOSPC)),
            _ => Ok(()),
        }
    }

    fn writable(&self, id: HandleId) -> Result<Arc<Handle>, FsError> {
        let handle = self.handle(id)?;
        match handle.mode.write {
            true => Ok(handle),
            false => Err(FsError::user(Errno::EBADF)),
        }
    }

    /// Stores blocks, each in a segment of its own, in the background.
    pub(crate) fn store_blocks(self: &Arc<Self>, file: &Arc<OpenFile>, blocks: Vec<Arc<Block>>) {
        for block in blocks {
            let failed_before = block.progress() == Progress::Failed;
            if block.advance(&[Progress::Resting, Progress::Failed], Progress::Storing) {
                let (files, file) = (self.clone(), file.clone());
                tokio::spawn(async move {
                    if let Err(error) = files.store_block(&file, &block).await {
                        if !failed_before {
                            files.failed(&file, &error);
                        }
                        block.advance(&[Progress::Storing], Progress::Failed);
                    }
                });
            }
        }
    }

    async fn store_block(&self, file: &OpenFile, block: &Arc<Block>) -> Result<(), FsError> {
        let Some(runs) = block.runs() else {
            // It was spilled, and the last try to store it from there failed.
            return self.finish_spilled(block).await;
        };
        let is_staged = file.is_staged.load(Ordering::Relaxed);
        let mut permit = self.upload_permit(!is_staged).await;
        let id: SegmentId = self.metadata.segment_id(file.inode).await?;
        let mut writer = Writer::new();
        for run in runs {
            writer.push(file.inode, run.offset, run.data);
        }
        let (object, length) = writer.finish();
        let place = Place { segment: id, base: 0, length };
        if permit.is_none() {
            if self.segments.spill(id, &object).await {
                drop(object);
                block.spilled(place);
                return self.finish_spilled(block).await;
            }
            permit = self.upload_permit(false).await;
        }
        self.segments.put(id, object, is_staged).await?;
        drop(permit);
        block.stored(place);
        Ok(())
    }

    /// The turn of an upload; none if memory is short before it comes, and a disk can take bytes that `may_spill`.
    async fn upload_permit(&self, may_spill: bool) -> Option<SemaphorePermit<'_>> {
        let mut turn = pin!(self.uploads.acquire());
        loop {
            match tokio::time::timeout(SPILL_INTERVAL, turn.as_mut()).await {
                Ok(permit) => return permit.ok(),
                Err(_) if may_spill && self.budget.is_short() && self.segments.can_spill() => return None,
                Err(_) => {}
            }
        }
    }

    async fn finish_spilled(&self, block: &Arc<Block>) -> Result<(), FsError> {
        if let (Some(place), Some(staging)) = (block.place(), &self.segments.staging) {
            staging.finish(place.segment).await?;
            block.stored(place);
        }
        Ok(())
    }
}

/// Makes a range of a file zeros, or the file as large; false if a commit has to come first.
fn allocate(state: &mut State, mode: i32, offset: u64, end: u64) -> Result<bool, FsError> {
    let is_beyond = mode != KEEP_SIZE && (mode != 0 || end > state.size());
    if state.is_overcrowded() || is_beyond && state.touches_appended(end) {
        return Ok(false);
    }
    let now = now();
    match mode {
        0 => state.grow(end, now),
        KEEP_SIZE => {}
        PUNCH_HOLE | ZERO_RANGE_KEEP_SIZE => state.punch(offset, end, now),
        ZERO_RANGE => {
            state.punch(offset, end, now);
            state.grow(end, now);
        }
        _ => return Err(FsError::user(Errno::EOPNOTSUPP)),
    }
    state.touch(Instant::now());
    Ok(true)
}
