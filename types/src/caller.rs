//! Who sends a request: tenant, user and session.
//!
//! The connection proves the tenant. The client states the user and the session, and servers
//! believe it. Invariant: a caller is never stored, and passes through the layers as an argument.

use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::SessionId;
use crate::level::Release;

/// The sender of a request, as a server sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    pub tenant: TenantId,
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
        Caller { tenant: TenantId::DEFAULT, user: None, session, release: Release::CURRENT }
    }
}

/// The team that a connection belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TenantId(pub u32);

impl TenantId {
    /// The tenant that owns the whole tree. Every connection belongs to it.
    pub const DEFAULT: TenantId = TenantId(0);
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
