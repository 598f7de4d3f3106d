//! Limits the number of sessions in a shard.

use pando_types::limits::SESSIONS_MAX;
use pando_types::{Errno, ErrorKind, FsError};

use crate::leader::Leader;

/// How long a client should wait for other sessions to end.
const RETRY_AFTER_MS: u64 = 1000;

/// Fails as `Throttled` if the shard has [`SESSIONS_MAX`] sessions.
pub(super) fn check(leader: &Leader) -> Result<(), FsError> {
    if leader.clients.session_count() < SESSIONS_MAX {
        return Ok(());
    }
    let detail = format!("{SESSIONS_MAX} sessions are open already");
    Err(FsError { kind: ErrorKind::Throttled(RETRY_AFTER_MS), errno: Errno::EBUSY, detail })
}
