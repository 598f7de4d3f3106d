//! The errors of segments and stores. Each message says what to do next.
//!
//! Invariant: no message contains a secret. Only the error code is kept from a store's response.

use pando_types::{Errno, ErrorKind, FsError, SegmentId};

use crate::format::FormatError;

/// Why a segment or the store cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SegmentError {
    /// The store's address cannot be used.
    #[error(
        "the object store `{url}` cannot be used: {why}; give file:///ABSOLUTE/DIRECTORY or s3://BUCKET[/PREFIX], \
         or the same with gs:// or az://"
    )]
    Address {
        /// The configured URL.
        url: String,
        /// Why the URL is invalid.
        why: String,
    },
    /// The address of the bucket's service cannot be used.
    #[error("the endpoint `{endpoint}` of the object store cannot be used: {why}; give https://HOST[:PORT]")]
    Endpoint {
        /// The configured endpoint, or `...` if it contains a secret.
        endpoint: String,
        /// Why the endpoint is invalid.
        why: &'static str,
    },
    /// The store's directory does not exist.
    #[error("the object store's directory {path} does not exist; create it, mount its disk, or name another one")]
    NoDirectory { path: String },
    /// The directory exists on this machine, but is not the cluster's store.
    #[error(
        "the object store's directory {path} on this machine has nothing of this cluster; mount the disk that has it there, or use S3"
    )]
    OtherDirectory { path: String },
    /// The store's directory or bucket cannot be written or read.
    #[error(
        "the object store {store} refuses access ({why}); grant this user or key read and write access to it, \
         including listing and deleting"
    )]
    Forbidden {
        /// The store's address.
        store: String,
        /// The error code.
        why: String,
    },
    /// No credentials to sign requests with.
    #[error(
        "there are no usable S3 credentials ({why}); set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or write \
         a profile into ~/.aws/credentials"
    )]
    NoCredentials {
        /// Why no source gave credentials.
        why: String,
    },
    /// The store rejects the credentials.
    #[error("{}", refusal(.store, .why))]
    Credentials {
        /// The store's address.
        store: String,
        /// The error code.
        why: String,
    },
    /// The bucket does not exist.
    #[error("the bucket of {store} does not exist; create it, or name another one")]
    NoBucket {
        /// The store's address.
        store: String,
    },
    /// The bucket is in another region.
    #[error("the bucket of {store} is in another region ({why}); set AWS_REGION to the bucket's region")]
    Region {
        /// The store's address.
        store: String,
        /// The error code.
        why: String,
    },
    /// The store does not answer.
    #[error("the object store {store} does not answer ({why}); check its endpoint, the network and that it runs")]
    Unreachable {
        /// The store's address.
        store: String,
        /// The network error or timeout.
        why: String,
    },
    /// The store asks for fewer requests.
    #[error("the object store {store} stays too busy ({why}); lower the load on it, or raise its request limit")]
    Busy {
        /// The store's address.
        store: String,
        /// The error code.
        why: String,
    },
    /// The bucket has the right name, but not the cluster's identity object.
    #[error(
        "the object store {store} is not this cluster's: it has no object {key}; set {} to the cluster's store, \
         or, if that object was deleted, create it again with any content",
        endpoint_setting(.store)
    )]
    OtherBucket {
        /// The store's address.
        store: String,
        /// The identity object.
        key: String,
    },
    /// A variable or a key of the profile has a bad value.
    #[error("{name} cannot be used ({why}); correct it or remove it")]
    Setting {
        /// The variable or key.
        name: &'static str,
        /// Why the value is invalid.
        why: String,
    },
    /// HTTPS has no CA to check servers against.
    #[error(
        "HTTPS to the object store cannot be set up ({why}); install the package ca-certificates, or name a file \
         of CA certificates in AWS_CA_BUNDLE or SSL_CERT_FILE"
    )]
    NoCertificates {
        /// The error of the TLS library.
        why: String,
    },
    /// The store is set up in a way that an operator must change.
    #[error("the object store {store} {why}; {advice}")]
    Unsuitable {
        /// The store's address.
        store: String,
        /// The unsuitable behaviour.
        why: String,
        /// The action for the operator.
        advice: &'static str,
    },
    /// The store has no free space.
    #[error("the object store {store} is full; free space there, raise its quota, or move it to a larger disk")]
    Full {
        /// The store's address.
        store: String,
    },
    /// A requested segment is not in the store.
    #[error(
        "segment {segment} is missing from the object store {store}; restore it from a copy of the store, or delete the \
         files that need it"
    )]
    Missing {
        segment: SegmentId,
        /// The store's address.
        store: String,
    },
    /// The stored bytes differ from the written bytes.
    #[error(
        "segment {segment} in the object store {store} is damaged: {why}; restore it from a copy of the store, or delete \
         the files that need it"
    )]
    Corrupt {
        segment: SegmentId,
        /// The store's address.
        store: String,
        /// The kind of damage.
        why: String,
    },
    /// The segment was written by a newer version of Pando.
    #[error("segment {segment} cannot be read: {why}; upgrade Pando here")]
    Version {
        segment: SegmentId,
        /// Holds the segment's format version.
        why: FormatError,
    },
    /// Any other error of the store.
    #[error("the object store {store} failed ({why}); see its own log, then try again")]
    Failed {
        /// The store's address.
        store: String,
        /// The error code.
        why: String,
        /// Whether a retry may succeed.
        transient: bool,
    },
    /// The object that a file was imported from is not the imported one any more.
    #[error("the imported object {object} {why} since its import; run `pando import --refresh`, or restore it")]
    OriginalChanged {
        /// The object's address.
        object: String,
        /// What has happened to it.
        why: &'static str,
    },
    /// The object that a file was imported from cannot be reached.
    #[error("the imported object {object} cannot be read {why}")]
    OriginalUnreadable {
        /// The object's address.
        object: String,
        /// The credentials that were used, and the error with its advice.
        why: String,
    },
}

/// The reason in [`SegmentError::Credentials`] if the store itself has not seen the request.
pub(crate) const REFUSED_BY_PROXY: &str = "demands a valid user and password";

/// Says who has refused the credentials, and where they come from.
fn refusal(store: &str, why: &str) -> String {
    if why == REFUSED_BY_PROXY {
        return format!(
            "the proxy for {store} {why}; put them into the URL in AWS_PROXY_URL, HTTPS_PROXY, HTTP_PROXY or \
             ALL_PROXY, with special characters percent-encoded"
        );
    }
    format!("the object store {store} does not accept the credentials ({why}); check {}", key_settings(store))
}

fn key_settings(store: &str) -> &'static str {
    match store.split_once("://") {
        Some(("gs", _)) => "GOOGLE_APPLICATION_CREDENTIALS, or the login of gcloud",
        Some(("az", _)) => "AZURE_STORAGE_ACCOUNT, and its key, token or identity",
        _ => "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, or the profile in ~/.aws/credentials",
    }
}

/// The variable that chooses among the services that may have a store.
fn endpoint_setting(store: &str) -> &'static str {
    match store.split_once("://") {
        Some(("gs", _)) => "STORAGE_EMULATOR_HOST",
        Some(("az", _)) => "AZURE_STORAGE_ACCOUNT",
        _ => "AWS_ENDPOINT_URL",
    }
}

impl SegmentError {
    /// Whether a retry may succeed.
    pub fn is_transient(&self) -> bool {
        use SegmentError::{Busy, Failed, NoDirectory, Unreachable};
        matches!(self, Busy { .. } | Unreachable { .. } | NoDirectory { .. } | Failed { transient: true, .. })
    }

    /// Whether waiting may help. That includes expired credentials, which an operator can renew.
    pub fn is_outage(&self) -> bool {
        self.is_transient() || matches!(self, SegmentError::Credentials { .. } | SegmentError::NoCredentials { .. })
    }
}

impl From<SegmentError> for FsError {
    fn from(error: SegmentError) -> FsError {
        let detail = error.to_string();
        match error {
            SegmentError::Missing { .. } | SegmentError::Corrupt { .. } | SegmentError::OriginalChanged { .. } => {
                FsError::corrupt(detail)
            }
            SegmentError::Full { .. } => FsError { kind: ErrorKind::User, errno: Errno::ENOSPC, detail },
            _ => FsError::unavailable(detail),
        }
    }
}
