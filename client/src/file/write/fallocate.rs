//! `fallocate`: extends a file or punches holes. It does not reserve space in the store.

use std::sync::Arc;
use std::time::Instant;

use pando_metaclient::Precondition;
use pando_metaclient::clock::now;
use pando_types::limits::FILE_BYTES_MAX;
use pando_types::{Errno, FileRange, FsError};

use crate::file::Files;
use crate::file::handle::HandleId;
use crate::file::state::FileState;
use crate::file::state::fence::FencedCaller;

/// FALLOC_FL_KEEP_SIZE.
const KEEP_SIZE: i32 = 0x01;
/// FALLOC_FL_PUNCH_HOLE, which always comes with KEEP_SIZE.
const PUNCH_HOLE: i32 = 0x02 | KEEP_SIZE;
/// FALLOC_FL_ZERO_RANGE.
const ZERO_RANGE: i32 = 0x10;
/// FALLOC_FL_ZERO_RANGE with FALLOC_FL_KEEP_SIZE.
const ZERO_RANGE_KEEP_SIZE: i32 = ZERO_RANGE | KEEP_SIZE;

enum AllocationStep {
    Done,
    NeedsCommit,
    NeedsLease(FileRange),
}

impl Files {
    /// See [`crate::Client::fallocate`].
    pub(crate) async fn fallocate(
        self: &Arc<Self>,
        id: HandleId,
        mode: i32,
        offset: u64,
        length: u64,
        precondition: &Precondition,
    ) -> Result<(), FsError> {
        let handle = self.writable(id)?;
        handle.report_failure()?;
        let end = offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX);
        let end = end.ok_or(FsError::user(Errno::EFBIG))?;
        if length == 0 {
            return Err(FsError::user(Errno::EINVAL));
        }
        self.copy_imported(&handle.file).await?;
        if mode & PUNCH_HOLE != PUNCH_HOLE {
            self.check_space(end.saturating_sub(offset.max(handle.file.query(|state| state.size())))).await?;
            self.check_quota(&handle.file, offset, length).await?;
        }
        loop {
            precondition.check().await?;
            let step = handle.file.with(|state| {
                if state.is_lost() {
                    return Err(state.last_failure());
                }
                state.check_not_fenced(id, FencedCaller::after(precondition))?;
                match changed_range(mode, offset, end) {
                    range if self.lacks_lease(state, range) => Ok(AllocationStep::NeedsLease(range)),
                    _ => allocate(state, mode, offset, end),
                }
            });
            match step? {
                AllocationStep::Done => return Ok(()),
                AllocationStep::NeedsCommit => handle.mark_reported(self.commit(&handle.file).await)?,
                AllocationStep::NeedsLease(range) => self.acquire_range(&handle.file, range).await?,
            }
        }
    }

    /// Fails with ENOSPC if the store has less than `bytes` free. It does not reserve the space.
    async fn check_space(&self, bytes: u64) -> Result<(), FsError> {
        let store = self.segments.store.clone();
        let space = tokio::task::spawn_blocking(move || store.space()).await.ok().flatten();
        match space {
            Some((_, free)) if bytes > free => Err(FsError::user(Errno::ENOSPC)),
            _ => Ok(()),
        }
    }
}

/// Growth changes only the last byte. Whether the file grows is known only under a lease on that.
fn changed_range(mode: i32, offset: u64, end: u64) -> FileRange {
    match mode {
        0 => FileRange::between(end - 1, end),
        PUNCH_HOLE | ZERO_RANGE | ZERO_RANGE_KEEP_SIZE => FileRange::between(offset, end),
        _ => FileRange::EMPTY,
    }
}

/// Punches a hole or extends the file, as `mode` says.
fn allocate(state: &mut FileState, mode: i32, offset: u64, end: u64) -> Result<AllocationStep, FsError> {
    let is_beyond = mode != KEEP_SIZE && (mode != 0 || end > state.size());
    if state.blocks_writers() || is_beyond && state.touches_appended(end) {
        return Ok(AllocationStep::NeedsCommit);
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
    Ok(AllocationStep::Done)
}
