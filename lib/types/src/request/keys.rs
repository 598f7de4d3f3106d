//! The requests about S3 keys. Shard 0 has the keys.

use serde::{Deserialize, Serialize};

use super::Secret;
use crate::access_key::{AccessKeyId, KeyHolder};
use crate::attr::Timestamp;

/// Makes a key, and answers with its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateAccessKey {
    pub holder: KeyHolder,
}

/// Reads a key with its secret. A gateway may ask too. ENOENT, also if its tenant is deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindAccessKey {
    pub id: AccessKeyId,
}

/// Lists all keys, without secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListAccessKeys;

/// Removes a key. ENOENT.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokeAccessKey {
    pub id: AccessKeyId,
}

/// A key as it is shown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKeyReport {
    pub id: AccessKeyId,
    pub holder: KeyHolder,
    pub created: Timestamp,
    /// False once the key's tenant is deleted.
    pub is_usable: bool,
    pub secret: Option<Secret>,
}
