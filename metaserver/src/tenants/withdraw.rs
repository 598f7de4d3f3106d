//! Lists and evicts sessions, and revokes certificates. Runs on the leader of shard 0.
//!
//! Not here: refusing the requests of such clients (`service.rs`), and ending an evicted session in
//! the other shards (`leader/sessions.rs`). Invariant: every shard knows of an eviction before the
//! session ends here, so that its client cannot take it for an expiry.

use std::collections::HashMap;

use pando_engine::read;
use pando_types::caller::{Caller, TenantId};
use pando_types::limits::REVOKED_CERTIFICATES_MAX;
use pando_types::request::{SessionReport, SetRevoked};
use pando_types::withdrawn::CertificateId;
use pando_types::{Errno, ErrorKind, FsError, SessionId, ShardId, Timestamp};
use tracing::info;

use super::confirmed_table;
use crate::node::LocalNode;
use crate::projects;

pub(crate) async fn list_sessions(node: &LocalNode) -> Result<Vec<SessionReport>, FsError> {
    let leader = node.leader(ShardId(0))?;
    let mut open = leader.replica.read(|view| read::session_times(view, ShardId(0))).await?;
    // The lower half of an id counts the sessions of all tenants.
    open.sort_by_key(|(id, _)| id.0 as u32);
    let table = node.cluster.tenants.table();
    let names: HashMap<_, _> = table.rows.values().map(|project| (project.tenant_id, &project.tenant)).collect();
    let report = |(id, opened)| {
        let (release, peer) = leader.clients.contact_of(id);
        let tenant = names.get(&TenantId::of(id)).and_then(|name| (*name).clone());
        SessionReport { id, opened, tenant, release, peer }
    };
    Ok(open.into_iter().map(report).collect())
}

/// Fails with ENOENT if the session is neither open nor evicted already.
pub(crate) async fn evict(node: &LocalNode, session: SessionId) -> Result<(), FsError> {
    let leader = node.leader(ShardId(0))?;
    let open = leader.replica.read(|view| read::sessions(view, ShardId(0))).await?;
    projects::edit(node, |table| {
        if !open.contains(&session) && !table.withdrawn.sessions.contains(&session) {
            return Err(refused(Errno::ENOENT, format!("there is no session {session}; `pando session list` has all")));
        }
        table.withdrawn.evict(session);
        table.version += 1;
        Ok(())
    })
    .await?;
    info!(%session, "evicted a session");
    leader.close_session(session).await.map(drop)
}

/// Changes nothing if the certificate already has the wanted state.
pub(crate) async fn set_revoked(node: &LocalNode, caller: &Caller, request: SetRevoked) -> Result<(), FsError> {
    let SetRevoked { certificate, is_revoked } = request;
    if is_revoked && caller.certificate() == Some(certificate) {
        let why = "this is the certificate that you are using; revoke it with another one from `pando cert admin`";
        return Err(refused(Errno::EINVAL, why.into()));
    }
    let now = node.cluster.clock.now();
    projects::edit(node, |table| {
        if !is_revoked {
            table.withdrawn.certificates.remove(&certificate);
        } else if !table.withdrawn.revoke(certificate, now) {
            let why = format!(
                "{REVOKED_CERTIFICATES_MAX} certificates are revoked already; take expired ones off the list with \
                 `pando cert revoke --undo`"
            );
            return Err(refused(Errno::ENOSPC, why));
        }
        table.version += 1;
        Ok(())
    })
    .await?;
    // A restore must not bring the certificate back.
    node.backup.hurry();
    info!(%certificate, is_revoked, "changed the list of revoked certificates");
    Ok(())
}

pub(crate) async fn list_revoked(node: &LocalNode) -> Result<Vec<(CertificateId, Timestamp)>, FsError> {
    Ok(confirmed_table(node).await?.withdrawn.certificates.iter().map(|(id, time)| (*id, *time)).collect())
}

fn refused(errno: Errno, detail: String) -> FsError {
    FsError { kind: ErrorKind::User, errno, detail }
}
