//! The reasons why a backup cannot be read or restored.

use std::path::PathBuf;

use pando_engine::{EngineError, KvError, ReadError};
use pando_raft::{MachineError, RaftError};
use pando_segments::SegmentError;
use pando_types::NodeId;
use pando_types::backup::RestorePoint;

use crate::backup_store::key::ObjectFault;
use crate::server::data_dir::DataDirError;
use crate::server::error::ServerError;
use crate::server::recovery::RecoveryError;

/// A restore was refused, or has failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{0} has no restore point; give the URL that the servers had as `backup_store`, or else as `object_store`")]
    NoBackup(String),
    #[error(
        "the token opens no backup in {url}, which has that of cluster {clusters}; give this cluster's token, or another URL"
    )]
    WrongToken { url: String, clusters: String },
    #[error("the token opens several backups in {url}, those of cluster {clusters}; choose one with --cluster")]
    SeveralClusters { url: String, clusters: String },
    #[error("no restore point is that old; the oldest is of {}", .0.date())]
    TooEarly(RestorePoint),
    #[error("the object {path} {fault}; {}", offer(.earlier))]
    Object { path: String, fault: ObjectFault, earlier: Option<RestorePoint> },
    #[error("the restore point is inconsistent ({0}); choose an earlier one with --at")]
    Inconsistent(String),
    #[error("{0} is not empty; restore into a new or an empty directory")]
    NotEmpty(PathBuf),
    #[error(
        "node {node} still answers at {address}; stop all servers first, or use `pando backup extract` or `verify` beside them"
    )]
    NodeAnswers { node: NodeId, address: String },
    #[error("{0} does not have this cluster's segments; name their store with --object-store")]
    NoSegments(String),
    #[error("the mark of node {0} has changed, so the cluster lives behind a broken network, or another restore ran")]
    NodeWorks(NodeId),
    #[error(transparent)]
    Recovery(RecoveryError),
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
    #[error("cannot write the metadata ({0}); check that its disk has free space")]
    State(#[from] KvError),
}

fn offer(earlier: &Option<RestorePoint>) -> String {
    match earlier {
        Some(point) => format!("an earlier restore point does not need it: use --at {}", point.date()),
        None => {
            "no earlier restore point does without it, so if the cluster runs, use `pando backup create --full`".into()
        }
    }
}

/// Replaces the advice of a recovery.
impl From<RecoveryError> for RestoreError {
    fn from(error: RecoveryError) -> RestoreError {
        match error {
            RecoveryError::Inconsistent(why) => RestoreError::Inconsistent(why),
            RecoveryError::NodeAnswers { node, address } => RestoreError::NodeAnswers { node, address },
            RecoveryError::NodeWorks(node) => RestoreError::NodeWorks(node),
            other => RestoreError::Recovery(other),
        }
    }
}
