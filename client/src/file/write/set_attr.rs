//! Changes of size and attributes that are committed together with an open file's bytes.
//!
//! Not here: changes of a clean or closed file, which go directly to the server.

use std::sync::Arc;
use std::time::Instant;

use pando_metaclient::Precondition;
use pando_metaclient::clock::now;
use pando_types::command::AttrChange;
use pando_types::limits::FILE_BYTES_MAX;
use pando_types::{Attr, Errno, FileRange, FsError, InodeId};

use crate::file::Files;
use crate::file::handle::HandleId;
use crate::file::open_file::OpenFile;
use crate::file::open_handle::FileHandle;
use crate::file::state::FileState;
use crate::file::state::fence::FencedCaller;

/// The result of trying to add a change of attributes to an open file.
enum SetResult {
    /// The caller must send the change to the server.
    SendToServer,
    /// The change waits for the next commit. These are the new attributes.
    Deferred(Box<Attr>),
    /// A commit must come first, to fix the offset of appended bytes or to end an unanswered one.
    AfterCommit,
    /// A new size depends on the changes of all other clients, so it needs the whole file.
    AfterLease,
}

impl Files {
    /// Adds a change of attributes or size to the next commit of an open file, if the file has
    /// uncommitted changes or the size is set through a write handle. Otherwise returns `None`, and
    /// the caller sends the change to the server.
    pub(crate) async fn set_pending(
        self: &Arc<Self>,
        inode: InodeId,
        change: &AttrChange,
        size: Option<u64>,
        handle: Option<HandleId>,
        precondition: &Precondition,
    ) -> Result<Option<Attr>, FsError> {
        handle.map_or(Ok(()), |id| self.refuse_broken(id))?;
        let handle = handle.and_then(|id| self.handle(id).ok()).filter(|h| h.mode.write);
        let mut is_damaged = false;
        if let Some(size) = size
            && let Some(file) = self.table.find(inode)
        {
            if size == 0 {
                self.commit_before_emptying(&file).await;
            }
            is_damaged = self.has_damage_beyond(&file, size).await?;
        }
        let caller = FencedCaller::after(precondition);
        loop {
            precondition.check().await?;
            // The table stays locked, because a concurrent close would drop the change.
            let set_open = |file: &_| self.set_open(file, change, size, handle.as_deref(), is_damaged, caller);
            let set = self.table.with(inode, set_open);
            match (set.unwrap_or(Ok(SetResult::SendToServer))?, self.table.find(inode)) {
                (SetResult::Deferred(attr), _) => return Ok(Some(*attr)),
                (SetResult::AfterCommit, Some(file)) => Box::pin(self.commit(&file)).await?,
                (SetResult::AfterLease, Some(file)) => Box::pin(self.acquire_range(&file, FileRange::ALL)).await?,
                _ => return Ok(None),
            }
        }
    }

    fn set_open(
        &self,
        file: &OpenFile,
        change: &AttrChange,
        size: Option<u64>,
        handle: Option<&FileHandle>,
        is_damaged: bool,
        caller: FencedCaller,
    ) -> Result<SetResult, FsError> {
        if size.is_some() {
            file.query(|state| state.check_no_lost_lock(caller))?;
        }
        let by_handle = size.is_some() && handle.is_some();
        if file.is_clean() && !by_handle {
            return Ok(SetResult::SendToServer);
        }
        if size.is_some_and(|size| size > FILE_BYTES_MAX) {
            return Err(FsError::user(Errno::EFBIG));
        }
        if file.query(|state| state.is_abandoned()) {
            return Ok(SetResult::AfterCommit);
        }
        if size != Some(0) {
            handle.map_or(Ok(()), |h| h.report_failure())?;
            // The result depends on whether the unanswered commit was applied.
            if file.query(|state| state.unanswered().is_some()) {
                return Ok(SetResult::AfterCommit);
            }
            // A file that has lost bytes commits nothing until it is truncated to zero.
            if file.query(|state| state.is_lost()) {
                return if size.is_some() {
                    Err(file.query(FileState::last_failure))
                } else {
                    Ok(SetResult::SendToServer)
                };
            }
        }
        file.with(|state| {
            handle.map_or(Ok(()), |handle| state.check_not_fenced(handle.id, caller))?;
            let now = now();
            if let Some(size) = size {
                if self.lacks_lease(state, FileRange::ALL) {
                    return Ok(SetResult::AfterLease);
                }
                if state.size_touches_appended(size) {
                    return Ok(SetResult::AfterCommit);
                }
                state.truncate(size, now, change.kill_privileges);
                if is_damaged {
                    state.cut_at_end(now);
                }
            }
            state.set(change, now);
            state.touch(Instant::now());
            Ok(SetResult::Deferred(Box::new(state.attr())))
        })
    }
}
