//! The errors of a start, and the one translation of file system errors into those of S3.

use http::StatusCode;
use pando_types::{Errno, ErrorKind, FsError};
use s3s::{S3Error, S3ErrorCode};

/// Why a gateway does not start.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    #[error("cannot listen on {0}: {1}; give a free HOST:PORT of this machine")]
    Listen(String, std::io::Error),
    #[error("other machines can reach {0}, and objects would travel in the clear; use HTTPS, or allow remote access")]
    NotLoopback(String),
    #[error("cannot use {} for HTTPS: {}; give a file in PEM format", .0.display(), .1)]
    Certificate(std::path::PathBuf, String),
    #[error("the key in {} does not belong to the HTTPS certificate; give the matching key", .0.display())]
    OtherKey(std::path::PathBuf),
    #[error("cannot write the access log {}: {}; give another file", .0.display(), .1)]
    AccessLog(std::path::PathBuf, std::io::Error),
    #[error("the directory {0} does not exist in the cluster; create it, or give another root")]
    NoRoot(String),
    #[error("this certificate may not read S3 keys; create one with `pando cert gateway`")]
    NotGateway,
    #[error("{}", .0.detail)]
    Cluster(FsError),
}

/// The answer to a request that fails.
#[derive(Debug)]
pub(crate) struct ApiError(pub S3Error);

pub(crate) type ApiResult<T> = Result<T, ApiError>;

/// An [`ApiError`] with a code of S3 and a formatted message.
macro_rules! refusal {
    ($code:ident, $($message:tt)+) => {
        $crate::error::ApiError(s3s::S3Error::with_message(s3s::S3ErrorCode::$code, format!($($message)+)))
    };
}

/// Returns a [`refusal`] unless the condition holds.
macro_rules! require {
    ($condition:expr, $($refusal:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err($crate::error::refusal!($($refusal)+).into());
        }
    };
}

pub(crate) use {refusal, require};

impl ApiError {
    /// An error whose code `s3s` does not know.
    pub fn custom(status: StatusCode, code: &'static str, message: &'static str) -> ApiError {
        let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message);
        error.set_status_code(status);
        ApiError(error)
    }

    pub fn no_such_key() -> ApiError {
        refusal!(NoSuchKey, "there is no object with this key")
    }

    /// Other clients have changed the same names during each attempt.
    pub fn contended() -> ApiError {
        let message = "other clients keep changing this key; try again";
        ApiError::custom(StatusCode::CONFLICT, "ConditionalRequestConflict", message)
    }
}

impl From<ApiError> for S3Error {
    fn from(error: ApiError) -> S3Error {
        error.0
    }
}

impl From<Errno> for ApiError {
    fn from(errno: Errno) -> ApiError {
        FsError::user(errno).into()
    }
}

impl From<FsError> for ApiError {
    fn from(error: FsError) -> ApiError {
        let conflict = |code, message| ApiError::custom(StatusCode::CONFLICT, code, message);
        match (&error.kind, error.errno) {
            (ErrorKind::Throttled(_), _) => refusal!(SlowDown, "the tenant is over its limit; send fewer requests"),
            (_, Errno::EDQUOT) => {
                ApiError::custom(StatusCode::FORBIDDEN, "QuotaExceeded", "a quota is full; delete objects, or raise it")
            }
            (_, Errno::ENOSPC) => {
                ApiError::custom(StatusCode::INSUFFICIENT_STORAGE, "InsufficientStorage", "the file system is full")
            }
            (_, Errno::EACCES | Errno::EPERM) => refusal!(AccessDenied, "the key's user lacks the file permission"),
            (_, Errno::EROFS) => refusal!(AccessDenied, "snapshots are read-only"),
            (_, Errno::EISDIR) => {
                conflict("ExistingObjectIsDirectory", "a directory has this name; choose another key")
            }
            (_, Errno::ENOTDIR) => conflict("ObjectParentIsFile", "a part of the key names a file; choose another key"),
            (_, Errno::EXDEV) => refusal!(InvalidRequest, "the keys are under different quotas; copy the object"),
            (_, Errno::EFBIG) => refusal!(EntityTooLarge, "the object is larger than a file can be"),
            (ErrorKind::User, Errno::ENOENT | Errno::ESTALE | Errno::EBUSY | Errno::EAGAIN) => {
                refusal!(SlowDown, "another client has changed the same names; try again")
            }
            (kind, errno) => {
                tracing::warn!(?errno, "an S3 request failed: {}", error.detail);
                match kind {
                    ErrorKind::Unavailable => refusal!(ServiceUnavailable, "{}", error.detail),
                    _ => refusal!(InternalError, "{}", error.detail),
                }
            }
        }
    }
}

/// Turns these errors into `None`.
pub(crate) fn unless<T>(errnos: &[Errno], result: Result<T, FsError>) -> Result<Option<T>, FsError> {
    match result {
        Err(error) if errnos.contains(&error.errno) => Ok(None),
        result => result.map(Some),
    }
}
