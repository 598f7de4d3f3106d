//! The requests that a server answers, grouped by who may send them.
//!
//! Each request is a struct, and [`Ask`] names the type of its answer. [`Request`] and [`Response`]
//! carry them on the wire, where new variants go last. Invariant: limits.rs bounds every list in an
//! answer, so that an answer fits in a frame.

use serde::{Deserialize, Serialize};

use crate::attr::Timestamp;
use crate::caller::{Caller, Peer, TenantId, User};
use crate::codec::Since;
use crate::command::Envelope;
use crate::epoch::{Generation, Incarnation, MapEpoch};
use crate::error::FsError;
use crate::ids::{InodeId, SessionId, ShardId};
use crate::level::{FeatureLevel, Release};
use crate::shard_map::ClusterTag;

/// Declares the enum of a group of requests, and the answer of each request.
macro_rules! request_group {
    ($(#[$doc:meta])* $variant:ident($group:ident) { $($request:ident => $answer:ty,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum $group {
            $($request($request),)*
        }

        $(impl From<$request> for $crate::request::Request {
            fn from(request: $request) -> $crate::request::Request {
                $crate::request::Request::$variant($group::$request(request))
            }
        }

        impl $crate::request::Ask for $request {
            type Answer = $answer;
        })*
    };
}

mod access;
mod backup;
mod bandwidth;
mod checks;
mod cluster;
mod copies;
mod damage;
mod file;
mod keys;
mod node_poll;
mod peer;
mod placement;
mod projects;
mod read;
mod response;
mod scan;
mod status;
mod writers;

pub use access::*;
pub use backup::*;
pub use bandwidth::*;
pub use checks::*;
pub use cluster::*;
pub use copies::*;
pub use damage::*;
pub use file::*;
pub use keys::*;
pub use node_poll::*;
pub use peer::*;
pub use placement::*;
pub use projects::*;
pub use read::*;
pub use response::{Answer, Response};
pub use scan::*;
pub use status::*;
pub use writers::*;

pub use crate::status::{MountInfo, NodeStatus, Replica, Status, Totals};

/// A request that knows the type of its answer.
pub trait Ask: Into<Request> {
    type Answer: Answer;
}

/// Any request. The variant decides which role may send it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// From a client: a read of one inode.
    Read(InodeRead),
    /// From a client: changes, sessions and snapshots.
    File(FileRequest),
    /// From a client or, without certificates, from any local user.
    Status(StatusRequest),
    /// From an administrator.
    Cluster(ClusterRequest),
    /// From another node.
    Peer(PeerRequest),
}

impl Request {
    /// The shard that must answer a client's request, if that names one instead of an inode.
    pub fn named_shard(&self) -> Option<ShardId> {
        match self {
            Request::File(
                FileRequest::JoinSession(JoinSession { shard, .. })
                | FileRequest::KeepAlive(KeepAlive { shard, .. })
                | FileRequest::DeclareHoldings(DeclareHoldings { shard, .. })
                | FileRequest::CloseSession(CloseSession { shard, .. })
                | FileRequest::PollRecalls(PollRecalls { shard, .. })
                | FileRequest::ReadTotals(ReadTotals { shard })
                | FileRequest::ListChanges(ListChanges { shard, .. })
                | FileRequest::ReadApplied(ReadApplied { shard })
                | FileRequest::ScanNames(ScanNames { applied: AppliedIndex { shard, .. }, .. })
                | FileRequest::SumInodes(SumInodes { applied: AppliedIndex { shard, .. }, .. }),
            )
            | Request::Status(StatusRequest::ReadSnapshotTotals(ReadSnapshotTotals { shard }))
            | Request::Cluster(
                ClusterRequest::RunFsck(RunFsck { shard })
                | ClusterRequest::CompareReplicas(CompareReplicas { shard })
                | ClusterRequest::CollectGarbage(CollectGarbage { shard })
                | ClusterRequest::ForgetSilentClients(ForgetSilentClients { shard })
                | ClusterRequest::RecountProjects(RecountProjects { shard }),
            ) => Some(*shard),
            _ => None,
        }
    }

    /// The command and op id, if this is an [`ApplyChange`].
    pub fn envelope(&self) -> Option<&Envelope> {
        match self {
            Request::File(FileRequest::ApplyChange(change)) => Some(&change.envelope),
            _ => None,
        }
    }

    /// The change, if this is one.
    pub fn change_mut(&mut self) -> Option<&mut ApplyChange> {
        match self {
            Request::File(FileRequest::ApplyChange(change)) => Some(change),
            _ => None,
        }
    }

    /// Notes that the request has been sent before. See [`ApplyChange::is_retry`].
    pub fn mark_as_retry(&mut self) {
        if let Some(change) = self.change_mut() {
            change.is_retry = true;
        }
    }
}

/// A request with its sender and the sender's view of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestMessage {
    /// The cluster that the request is meant for.
    pub cluster: ClusterTag,
    /// The version of the shard map that routed the request.
    pub epoch: MapEpoch,
    /// The highest generation that the sender has seen.
    pub generation: Generation,
    /// The feature level that the sender knows its cluster to have. It counts only from a node.
    pub level: FeatureLevel,
    /// See [`Caller::session`].
    pub session: SessionId,
    /// See [`Caller::user`].
    pub user: Option<User>,
    pub request: Request,
    /// The incarnation in the sender's map. It counts only from a sender that names its cluster.
    #[serde(with = "Since::<3>")]
    pub incarnation: Incarnation,
    #[serde(with = "Since::<4>")]
    pub forwarding: Option<Box<Forwarding>>,
}

/// The two legs of a request that travels through another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Forwarding {
    To {
        address: String,
        timeout_ms: u32,
    },
    /// Only a node may send this.
    From {
        peer: Option<Peer>,
        is_gateway: bool,
        release: Release,
    },
}

impl Forwarding {
    /// The answer if the second leg has none. The request may have been carried out.
    pub fn failure() -> FsError {
        FsError::unavailable("the request cannot be forwarded")
    }
}

impl RequestMessage {
    /// A message to one node, without a shard map, session or user.
    pub fn unrouted(request: impl Into<Request>) -> RequestMessage {
        RequestMessage {
            cluster: ClusterTag::UNKNOWN,
            epoch: MapEpoch(0),
            generation: Generation::FIRST,
            level: FeatureLevel::FIRST,
            session: SessionId::LEADER,
            user: None,
            request: request.into(),
            incarnation: Incarnation::FIRST,
            forwarding: None,
        }
    }

    /// The sender of this message, which has arrived on a connection of `tenant` and `release`.
    pub fn caller(&self, tenant: TenantId, release: Release) -> Caller {
        Caller { tenant, peer: None, user: self.user.clone(), session: self.session, release }
    }
}

/// An answer with the server's clocks and the leases that it grants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseMessage {
    /// The highest generation that the server has seen.
    pub generation: Generation,
    /// The cluster's feature level, if the request has named the server's cluster.
    pub level: FeatureLevel,
    /// Directories that are leased to the client. It may cache later answers about them until the
    /// leases are recalled.
    pub leases: Vec<InodeId>,
    /// The cluster's time, with answers that open a session or keep it alive.
    pub time: Option<Timestamp>,
    pub result: Result<Response, FsError>,
    /// The files in the answer on which other clients have write leases. No lease covers them.
    #[serde(with = "Since::<4>")]
    pub written_elsewhere: Vec<InodeId>,
}

impl ResponseMessage {
    /// An answer without leases.
    pub fn new(result: Result<Response, FsError>) -> ResponseMessage {
        ResponseMessage {
            generation: Generation::FIRST,
            level: FeatureLevel::FIRST,
            leases: Vec::new(),
            time: None,
            result,
            written_elsewhere: Vec::new(),
        }
    }

    /// The answer to a request of type `R`.
    pub fn answer_to<R: Ask>(self) -> Result<R::Answer, FsError> {
        R::Answer::from_response(self.result?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::format::Format;

    #[test]
    fn message_matches_its_golden_bytes() {
        let message = RequestMessage { level: FeatureLevel(2), ..RequestMessage::unrouted(ReadShardMap) };
        for version in Format::Message.versions() {
            assert_eq!(codec::encode(version, &message), version.golden);
            assert_eq!(codec::decode(Format::Message, version.golden).as_ref(), Ok(&message));
        }
    }
}
