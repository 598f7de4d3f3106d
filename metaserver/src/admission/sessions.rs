//! Limits the number of sessions in a shard.

use pando_types::caller::TenantId;
use pando_types::limits::{SESSIONS_MAX, SESSIONS_PER_TENANT_MAX};
use pando_types::{Errno, ErrorKind, FsError};

use crate::leader::Leader;

/// How long a client should wait for other sessions to end.
const RETRY_AFTER_MS: u64 = 1000;

/// Fails as `Throttled` if the shard has [`SESSIONS_MAX`] sessions, or the tenant has its share.
pub(super) fn check(leader: &Leader, tenant: TenantId) -> Result<(), FsError> {
    let count = leader.clients.session_count();
    let may_have_share = tenant != TenantId::DEFAULT && count >= SESSIONS_PER_TENANT_MAX;
    let detail = if may_have_share && leader.clients.session_count_of(tenant) >= SESSIONS_PER_TENANT_MAX {
        format!("the tenant has {SESSIONS_PER_TENANT_MAX} open sessions already")
    } else if count >= SESSIONS_MAX {
        format!("{SESSIONS_MAX} sessions are open already")
    } else {
        return Ok(());
    };
    Err(FsError { kind: ErrorKind::Throttled(RETRY_AFTER_MS), errno: Errno::EBUSY, detail })
}
