//! The settings of a project: its quota, its QoS policy and its tenant's name.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Amount;
use crate::attr::Timestamp;
use crate::limits::{QOS_WEIGHT_MAX, TENANT_NAME_BYTES_MAX};

/// Limits on the size of a tree. The default is no quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Quota {
    pub bytes: Limit,
    /// The root directory counts as one inode.
    pub inodes: Limit,
    /// How long usage may be above a soft limit before that limit is hard.
    pub grace_seconds: u64,
}

/// The limits on inodes or on bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Limit {
    pub hard: Option<u64>,
    pub soft: Option<u64>,
    /// Set by the servers while usage is above `soft`.
    pub excess: Option<SoftExcess>,
}

/// A usage above a soft limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SoftExcess {
    pub since: Timestamp,
    /// The grace time is over, so the soft limit is hard.
    pub is_expired: bool,
}

impl Limit {
    /// The limit that growth must not pass at this moment.
    pub fn in_force(&self) -> Option<u64> {
        self.soft.filter(|_| self.excess.is_some_and(|excess| excess.is_expired)).or(self.hard)
    }

    fn validate(&self, unit: &str) -> Result<(), String> {
        match (self.soft, self.hard) {
            (Some(0), _) | (_, Some(0)) => Err(format!("a limit of 0 {unit} is not possible; give at least 1")),
            (Some(soft), Some(hard)) if soft > hard => {
                Err(format!("the soft limit of {soft} {unit} is above the hard limit of {hard}; lower it"))
            }
            _ => Ok(()),
        }
    }
}

impl Quota {
    pub fn is_set(&self) -> bool {
        [self.bytes, self.inodes].iter().any(|limit| limit.hard.is_some() || limit.soft.is_some())
    }

    /// The limits in force, with `u64::MAX` for a missing one. `None` if both are missing.
    pub fn in_force(&self) -> Option<Amount> {
        let (inodes, bytes) = (self.inodes.in_force(), self.bytes.in_force());
        inodes.or(bytes).map(|_| Amount { inodes: inodes.unwrap_or(u64::MAX), bytes: bytes.unwrap_or(u64::MAX) })
    }

    /// The error is a sentence.
    pub fn validate(&self) -> Result<(), String> {
        self.bytes.validate("bytes").and(self.inodes.validate("inodes"))
    }
}

/// The rates and the share of a tree. The default is no policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QosPolicy {
    /// The most metadata operations per second, over all clients and shards.
    pub ops: Option<u32>,
    /// The most bytes per second that all clients read from the object store.
    pub read_bytes: Option<u64>,
    /// The most bytes per second that all clients write to the object store.
    pub write_bytes: Option<u64>,
    /// The share of a busy shard, relative to the default of 1.
    pub weight: Option<u32>,
    /// Metadata operations per second that are served before all others.
    pub reserve: Option<u32>,
}

impl QosPolicy {
    pub fn is_set(&self) -> bool {
        *self != QosPolicy::default()
    }

    /// The error is a sentence.
    pub fn validate(&self) -> Result<(), String> {
        if [self.ops, self.weight, self.reserve].contains(&Some(0))
            || [self.read_bytes, self.write_bytes].contains(&Some(0))
        {
            return Err("a rate or weight of 0 would stop all work; give at least 1".into());
        }
        match (self.weight, self.reserve, self.ops) {
            (Some(weight), ..) if weight > QOS_WEIGHT_MAX => Err(format!("give a weight from 1 to {QOS_WEIGHT_MAX}")),
            (_, Some(reserve), Some(ops)) if reserve > ops => {
                Err(format!("the reservation of {reserve} operations/s is above the limit of {ops}; lower it"))
            }
            _ => Ok(()),
        }
    }
}

/// A tenant's name. It is one label of a DNS name, because certificates carry it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct TenantName(String);

impl TenantName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for TenantName {
    type Error = String;

    fn try_from(name: String) -> Result<TenantName, String> {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        let is_label = name.bytes().all(is_allowed) && !name.starts_with('-') && !name.ends_with('-');
        match is_label && (1..=TENANT_NAME_BYTES_MAX).contains(&name.len()) {
            true => Ok(TenantName(name)),
            false => Err(format!(
                "a tenant's name has 1 to {TENANT_NAME_BYTES_MAX} lower-case letters, digits and inner hyphens"
            )),
        }
    }
}

impl FromStr for TenantName {
    type Err = String;

    fn from_str(name: &str) -> Result<TenantName, String> {
        name.to_owned().try_into()
    }
}

impl fmt::Display for TenantName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
