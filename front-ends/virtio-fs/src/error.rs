//! The errors of a virtio-fs device.

use std::io;
use std::path::{Path, PathBuf};

use pando_client_fuse::MountError;

use crate::limits::SOCKET_PATH_BYTES_MAX;

/// Why a device cannot be served. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum VirtioError {
    /// A socket or a file beside it cannot be made or used.
    #[error("cannot use {path} ({source}); put the socket into a directory that you own")]
    Socket {
        /// The socket or file.
        path: PathBuf,
        /// The error of the system call.
        source: io::Error,
    },
    /// The path does not fit into the address of a socket.
    #[error("{0} is too long for a socket; choose a path of at most {SOCKET_PATH_BYTES_MAX} bytes")]
    PathTooLong(PathBuf),
    /// Something else has the socket's path.
    #[error("{0} exists and is not a socket; remove it, or choose another path")]
    NotASocket(PathBuf),
    /// Another daemon has the device.
    #[error("another `pando virtio` serves {0}; stop it, or choose another path")]
    InUse(PathBuf),
    /// The guest's inode numbers belong to another tree.
    #[error("the guest at {0} has mounted another directory; serve that one, or unmount in the guest first")]
    OtherDirectory(PathBuf),
    /// The cluster cannot be reached, or refuses the client.
    #[error("{0}")]
    Cluster(String),
    /// The directory does not exist.
    #[error(transparent)]
    Directory(#[from] MountError),
    /// The last commits have failed.
    #[error("some data could not be stored ({0}); those files keep their last stored content")]
    Unstored(String),
}

impl VirtioError {
    /// Turns an error of the system into one that names the path.
    pub(crate) fn at<E: Into<io::Error>>(path: &Path) -> impl Fn(E) -> VirtioError {
        move |source| VirtioError::Socket { path: path.to_owned(), source: source.into() }
    }
}
