//! The requests about tenants, sessions and revoked certificates, and their answers.
//!
//! Not here: who may send each one, which its group decides.

use serde::{Deserialize, Serialize};

use crate::attr::Timestamp;
use crate::caller::{Peer, TenantId};
use crate::epoch::Generation;
use crate::ids::{InodeId, SessionId, ShardId};
use crate::level::Release;
use crate::project::TenantName;
use crate::withdrawn::CertificateId;

/// Reads the directory that the sender sees as `/`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRoot;

/// Lists the open sessions in the order of their opening.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListSessions;

/// An open session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionReport {
    pub id: SessionId,
    pub opened: Timestamp,
    pub tenant: Option<TenantName>,
    /// `None` until the client has contacted the present leader of shard 0.
    pub release: Option<Release>,
    /// `None` until the client has contacted the present leader of shard 0.
    pub peer: Option<Peer>,
}

/// Ends a session in all shards, and tells its client to stop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictSession {
    pub session: SessionId,
}

/// Revokes a certificate, or takes that back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetRevoked {
    pub certificate: CertificateId,
    pub is_revoked: bool,
}

/// Lists the revoked certificates, each with the time of its revocation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListRevoked;

/// An inode, live or at the end of a generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InodeVersion {
    pub inode: InodeId,
    pub snapshot: Option<Generation>,
}

/// Reads the project of each of some inodes of a shard. An absent inode has none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadInodeProjects {
    pub shard: ShardId,
    /// At most [`crate::limits::SNAPSHOTS_MAX`].
    pub inodes: Vec<InodeVersion>,
}

/// Reads the table of projects of shard 0, if it is newer than the sender's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadNewerProjects {
    /// The version of the sender's table.
    pub version: u64,
}

/// Counts a tenant's sessions at shard 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountTenantSessions {
    pub tenant: TenantId,
}

/// The answer to [`CountTenantSessions`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantSessions {
    pub open: u64,
    /// The tenant's staging folders with bytes that are not in the object store yet.
    pub staged: Vec<String>,
}
