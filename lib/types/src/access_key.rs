//! The keys with which S3 clients sign their requests.
//!
//! Invariant: a secret is never stored. Nodes derive it from the key and the cluster's token.

use serde::{Deserialize, Serialize};

use crate::attr::Timestamp;
use crate::project::TenantName;

/// The public half of a key: 20 capital letters and digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AccessKeyId(pub [u8; 20]);

impl AccessKeyId {
    pub fn parse(text: &str) -> Option<AccessKeyId> {
        let bytes: [u8; 20] = text.as_bytes().try_into().ok()?;
        bytes.iter().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit()).then_some(AccessKeyId(bytes))
    }
}

impl std::fmt::Display for AccessKeyId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0.escape_ascii())
    }
}

/// Whom a key stands for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyHolder {
    pub tenant: Option<TenantName>,
    pub uid: u32,
    pub gid: u32,
    /// At most [`crate::limits::GROUPS_PER_KEY_MAX`].
    pub groups: Vec<u32>,
    /// The directory of its buckets, within the tenant. `None` means the gateway's.
    pub root: Option<String>,
}

/// The stored part of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    pub holder: KeyHolder,
    /// The id of the tenant, so that a later tenant of the same name does not inherit the key.
    pub tenant_id: crate::ids::TenantId,
    pub created: Timestamp,
    /// Random. The secret depends on it.
    pub salt: [u8; 16],
}
