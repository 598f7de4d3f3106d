//! The errors of a server's start and shutdown.

use std::path::PathBuf;

use pando_engine::KvError;
use pando_raft::RaftError;
use pando_rpc::{RpcError, TlsError};
use pando_segments::SegmentError;
use pando_types::{FsError, NodeId};

use super::config::ConfigError;
use super::data_dir::DataDirError;
use crate::replica::ReplicaError;

/// A server could not be started or stopped.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The settings are invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The token for a new cluster is missing or too short.
    #[error("{path} holds no usable token; {why}")]
    WeakToken {
        /// The file.
        path: PathBuf,
        /// What a token needs.
        why: String,
    },
    /// The object store cannot be used.
    #[error(transparent)]
    Store(#[from] SegmentError),
    /// The state database cannot be opened.
    #[error("the state database in {dir} cannot be opened: {source}")]
    State {
        /// Its directory.
        dir: PathBuf,
        /// The cause.
        source: KvError,
    },
    /// The Raft log failed.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// A replica cannot be started.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// Log or state is damaged, and the other nodes are too few to rebuild it, or not known.
    #[error(
        "{cause}, and no majority of other nodes is known that can rebuild it; name them in `join`, or else stop \
         the others, create the file {data}/ACCEPT_LOSS, and start this node together with an undamaged one"
    )]
    NoMajority {
        /// A description of the damage.
        cause: String,
        /// The data directory.
        data: PathBuf,
    },
    /// Log or state of the only node is damaged.
    #[error(
        "{cause}, and there is no other replica; restore {data} from a backup, or give up the changes that cannot \
         be read: create the file {data}/ACCEPT_LOSS and start again"
    )]
    Damaged {
        /// A description of the damage.
        cause: String,
        /// The data directory.
        data: PathBuf,
    },
    /// The damage is too large to start even with ACCEPT_LOSS.
    #[error("{cause}, and too little data is left to start; restore {data} from a backup")]
    Lost {
        /// A description of the damage.
        cause: String,
        /// The data directory.
        data: PathBuf,
    },
    /// The disk is too full for a start, even with the reserve.
    #[error("the disk of {data} is full and no reserve is left; free {mebibytes} MiB there, then start again")]
    DiskFull {
        /// The data directory.
        data: PathBuf,
        /// The space that a start may need.
        mebibytes: u64,
    },
    /// Another copy of the data directory has used the object store since this one last did.
    #[error(
        "{data} is an outdated copy: another data directory of node {node} has used the object store since; start \
         that one, or, if it is lost, create the file {data}/TAKE_OVER and start again"
    )]
    OutdatedCopy {
        /// The data directory.
        data: PathBuf,
        /// Its node.
        node: NodeId,
    },
    /// The cluster was recovered from other nodes.
    #[error("the cluster was recovered without node {node}; empty {data}, and let this machine join as a new node")]
    Retired {
        /// The data directory.
        data: PathBuf,
        /// Its node.
        node: NodeId,
    },
    /// Another copy of the data directory is in use.
    #[error(
        "{data} is a copy: node {node} already runs at {address} with the same object store; stop that server, \
         and copy its directory again"
    )]
    OriginalRuns {
        /// The data directory.
        data: PathBuf,
        /// Its node.
        node: NodeId,
        /// The address of the running server.
        address: String,
    },
    /// The cluster refused this node, or could not be reached.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// This node was removed from its cluster.
    #[error("{0}")]
    Removed(String),
    /// The map could not be read or written.
    #[error("this node cannot register in the cluster: {0}")]
    Member(String),
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate is not a node certificate.
    #[error("{cert} does not make this a node; a server needs a certificate that `pando cert node` made")]
    NotNode {
        /// The certificate file.
        cert: PathBuf,
    },
    /// The server cannot listen.
    #[error(transparent)]
    Rpc(#[from] RpcError),
    /// An internal error.
    #[error("internal error in the server: {0}; please report this")]
    Bug(String),
}

impl From<FsError> for ServerError {
    fn from(error: FsError) -> ServerError {
        ServerError::Member(error.detail)
    }
}

impl From<ServerError> for FsError {
    fn from(error: ServerError) -> FsError {
        FsError::unavailable(error.to_string())
    }
}
