//! The errors of this crate, and their conversion to [`FsError`].

use std::io;

use pando_types::codec::DecodeError;
use pando_types::{Errno, ErrorKind, FsError};

/// The reason why a call or a listener failed.
#[derive(Debug, thiserror::Error)]
pub enum RpcError {
    /// No server listens at the address, or it refuses the connection.
    #[error("cannot connect to {address}: {source}; is the metadata server running there?")]
    Connect { address: String, source: io::Error },
    /// The two programs have no version of messages in common. Nothing was sent.
    #[error("the server at {address} {why}")]
    Version { address: String, why: String },
    /// The other side is some other program.
    #[error("the program at {address} is not a Pando metadata server; check the address")]
    NotPando { address: String },
    /// One side uses TLS and the other does not, or they do not trust each other. Nothing was sent.
    #[error("no connection to the server at {address}: {why}")]
    Untrusted { address: String, why: String },
    /// No answer in time; the request may or may not have been carried out.
    #[error("no answer from {address} within {waited_ms} ms")]
    TimedOut { address: String, waited_ms: u64 },
    /// The connection ended before the answer; the request may or may not have been carried out.
    #[error("the connection to {address} ended before the answer came")]
    Disconnected { address: String },
    /// A message is larger than a frame may be.
    #[error("a message of {bytes} bytes is larger than a frame may be")]
    TooLarge { bytes: usize },
    /// The answer could not be read.
    #[error("the answer of {address} cannot be read: {source}")]
    Damaged { address: String, source: DecodeError },
    /// The server cannot listen on the address.
    #[error("cannot listen on {address}: {source}; choose another address or stop what uses it")]
    Bind { address: String, source: io::Error },
    /// The server has no certificates, and other machines could reach the address.
    #[error(
        "{address} is not a loopback address, and this server has no certificates; give it some (`tls` or --tls, made by `pando cert`), or set allow_remote on a network you trust"
    )]
    NotLoopback { address: String },
}

impl RpcError {
    /// Whether the other side is alive and refuses the connection, so a retry there is useless.
    pub fn is_refusal(&self) -> bool {
        matches!(self, RpcError::Untrusted { .. } | RpcError::Version { .. })
    }

    /// Whether the request has certainly not reached a handler.
    pub fn is_unsent(&self) -> bool {
        self.is_refusal() || matches!(self, RpcError::Connect { .. })
    }
}

impl From<RpcError> for FsError {
    fn from(error: RpcError) -> FsError {
        let detail = error.to_string();
        let kind = match error {
            RpcError::Connect { .. }
            | RpcError::Untrusted { .. }
            | RpcError::TimedOut { .. }
            | RpcError::Disconnected { .. } => {
                return FsError::unavailable(detail);
            }
            RpcError::TooLarge { .. } | RpcError::Damaged { .. } => ErrorKind::Bug,
            RpcError::Version { .. } => return FsError::incompatible(detail),
            RpcError::NotPando { .. } | RpcError::Bind { .. } | RpcError::NotLoopback { .. } => ErrorKind::User,
        };
        FsError { kind, errno: Errno::EIO, detail }
    }
}
