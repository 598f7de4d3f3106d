//! Reads the file locks that a shard has recorded.

use pando_types::{InodeId, ShardId};

use crate::error::ReadError;
use crate::keys::file_lock::{self, FileLocks};
use crate::keys::session;
use crate::kv::View;

/// The locks of open sessions on a file; `None` if there are none.
pub fn file_locks(view: &impl View, shard: ShardId, inode: InodeId) -> Result<Option<FileLocks>, ReadError> {
    let Some(value) = view.get(&file_lock::key(inode))? else { return Ok(None) };
    FileLocks::decode(&value)?.without_ended_sessions(|session| Ok(view.get(&session::key(shard, session))?.is_some()))
}
