//! Who sends a request: tenant, user and session.
//!
//! The connection proves the tenant. The client states the user and the session, and servers
//! believe it. Invariant: a caller is never stored, and passes through the layers as an argument.

use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::SessionId;
pub use crate::ids::TenantId;
use crate::level::Release;
use crate::project::TenantName;
use crate::withdrawn::CertificateId;

/// The sender of a request, as a server sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// Set by the service, once it has found the tenant that `peer` names.
    pub tenant: TenantId,
    /// `None` for a leader's own work, and in the simulation.
    pub peer: Option<Arc<Peer>>,
    /// `None` for the client's own work, such as a commit of several users' files.
    pub user: Option<User>,
    /// [`SessionId::LEADER`] if the sender has no session.
    pub session: SessionId,
    /// The version of the sender's program, as its connection states it.
    pub release: Release,
}

impl Caller {
    /// A shard's leader, for its own work.
    pub const LEADER: Caller = Caller::of_session(SessionId::LEADER);

    /// A client of the default tenant that acts for no particular user.
    pub const fn of_session(session: SessionId) -> Caller {
        Caller { tenant: TenantId::DEFAULT, peer: None, user: None, session, release: Release::CURRENT }
    }

    /// The name of the tenant that the sender is confined to.
    pub fn tenant_name(&self) -> Option<&TenantName> {
        self.peer.as_ref()?.tenant.as_ref()
    }

    /// See [`Peer::certificate`].
    pub fn certificate(&self) -> Option<CertificateId> {
        self.peer.as_ref()?.certificate
    }
}

/// The other end of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Peer {
    /// The name of its machine, as it states it.
    pub host: String,
    /// Its IP address. `None` in the server's own process.
    pub address: Option<String>,
    /// The tenant in its certificate, or else the one that it states.
    pub tenant: Option<TenantName>,
    /// `None` without TLS, and for a node, whose certificate cannot be revoked.
    pub certificate: Option<CertificateId>,
    /// Its certificate is a gateway's, which counts only for tenants that have S3 keys.
    #[serde(skip)]
    pub is_gateway: bool,
}

/// A user with groups. Cloning does not allocate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    pub groups: Groups,
}

impl User {
    pub const ROOT: User = User::new(0, 0);

    /// A user without supplementary groups.
    pub const fn new(uid: u32, gid: u32) -> User {
        User { uid, gid, groups: Groups(None) }
    }

    /// The same user with these supplementary groups.
    pub fn with_groups(self, groups: Vec<u32>) -> User {
        User { groups: Groups((!groups.is_empty()).then(|| groups.into())), ..self }
    }

    pub const fn is_root(&self) -> bool {
        self.uid == 0
    }

    /// Whether `gid` is the primary group or a supplementary group.
    pub fn is_in(&self, gid: u32) -> bool {
        self.gid == gid || self.groups.contains(&gid)
    }
}

/// The supplementary groups of a [`User`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Groups(Option<Arc<[u32]>>);

impl Deref for Groups {
    type Target = [u32];

    fn deref(&self) -> &[u32] {
        self.0.as_deref().unwrap_or_default()
    }
}
