//! The reasons why a cluster cannot be recovered.

use std::path::PathBuf;

use pando_engine::{EngineError, KvError, ReadError};
use pando_raft::{MachineError, RaftError};
use pando_segments::SegmentError;
use pando_types::{NodeId, ShardId};

use crate::server::data_dir::DataDirError;
use crate::server::error::ServerError;

/// A recovery was refused, or has failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("{0} is not a server's data directory; name that of a surviving node")]
    NoData(PathBuf),
    #[error(
        "{data} belongs to the user with id {owner}; run this as that user, so that the server can read the result"
    )]
    OtherOwner { data: PathBuf, owner: u32 },
    #[error("{0} is of another cluster, or from another time of this one; leave it out")]
    OtherCluster(PathBuf),
    #[error("{0} is named twice; give --from the directories of other survivors")]
    NamedTwice(PathBuf),
    #[error("the node of {0} was removed from its cluster; recover on another survivor, or restore a backup")]
    Removed(PathBuf),
    #[error("{0} is the whole cluster already, so there is nothing to recover; start it, and run `pando fsck --store`")]
    OnlyNode(PathBuf),
    #[error("node {node} still answers at {address}; if `pando status` shows that a majority is lost, stop it too")]
    NodeAnswers { node: NodeId, address: String },
    #[error("node {0} cannot be reached, but still changes files; the cluster lives, so repair the network instead")]
    NodeWorks(NodeId),
    #[error(
        "no replica of shard {shard} is here; add the data directory of {holders} with --from, or restore a backup"
    )]
    NoReplica { shard: ShardId, holders: String },
    #[error("the replicas do not fit together ({0}); add another survivor with --from, or restore a backup")]
    Inconsistent(String),
    #[error("cannot use {data}: {source}; recover from another survivor, or restore a backup")]
    Survivor { data: PathBuf, source: Box<RecoveryError> },
    #[error(transparent)]
    Server(#[from] ServerError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] SegmentError),
    #[error(transparent)]
    Raft(#[from] RaftError),
    #[error(transparent)]
    Image(#[from] MachineError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    State(#[from] KvError),
}
