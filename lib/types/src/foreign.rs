//! Objects in other buckets that imported files refer to.
//!
//! Such an object takes the place of a segment, so clones, snapshots and truncations treat it like
//! one. Invariant: it is never written or deleted, and its description has no secret.

use serde::{Deserialize, Serialize};

use crate::limits::{FOREIGN_BYTES_MAX, FOREIGN_TEXT_BYTES_MAX};

/// A bucket, and how to reach it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ForeignBucket {
    pub name: String,
    /// `None` leaves it to the reader's environment, and in the end to AWS.
    pub endpoint: Option<String>,
    /// The profile in the reader's AWS files that has the credentials.
    pub profile: Option<String>,
}

/// One version of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignObject {
    pub bucket: ForeignBucket,
    pub key: String,
    /// Reads fail once the object has another one.
    pub etag: String,
    pub bytes: u64,
}

impl ForeignObject {
    /// The length of all its texts.
    pub fn text_bytes(&self) -> usize {
        let ForeignBucket { name, endpoint, profile } = &self.bucket;
        [name, &self.key, &self.etag].into_iter().chain(endpoint).chain(profile).map(String::len).sum()
    }

    pub fn is_valid(&self) -> bool {
        (1..=FOREIGN_BYTES_MAX).contains(&self.bytes) && self.text_bytes() <= FOREIGN_TEXT_BYTES_MAX
    }
}

impl std::fmt::Display for ForeignObject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "s3://{}/{}", self.bucket.name.escape_debug(), self.key.escape_debug())
    }
}
