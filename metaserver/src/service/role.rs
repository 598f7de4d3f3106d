//! Who may ask what. Pure.
//!
//! Invariant: what only nodes ask of each other is refused from everybody else, where certificates tell who is who.

use pando_rpc::Role;
use pando_types::request::Request;

/// The least role that may ask this.
pub(super) fn needed(request: &Request) -> Role {
    match request {
        Request::ShardMap
        | Request::Mount
        | Request::OpenSession { .. }
        | Request::JoinSession { .. }
        | Request::KeepAlive { .. }
        | Request::CloseSession { .. }
        | Request::Change(_)
        | Request::ChangeAgain(_)
        | Request::Recalls { .. }
        | Request::LockRecalls { .. }
        | Request::Blocker { .. }
        | Request::Lookup { .. }
        | Request::GetAttr { .. }
        | Request::Content { .. }
        | Request::ReadDir { .. }
        | Request::ReadLink { .. }
        | Request::GetXattr { .. }
        | Request::ListXattr { .. }
        | Request::Parent { .. }
        | Request::Totals { .. }
        | Request::Status
        | Request::Staged
        | Request::Snapshots { .. }
        | Request::Past { .. }
        | Request::Schedules
        | Request::Kept { .. }
        | Request::Changed { .. }
        | Request::Replicas => Role::Client,
        Request::Fsck { .. }
        | Request::Collect { .. }
        | Request::CompareReplicas { .. }
        | Request::ChangeNode { .. }
        | Request::TransferShard { .. }
        | Request::SplitShard { .. }
        | Request::Fragment { .. }
        | Request::MoveReplica { .. } => Role::Admin,
        Request::Raft { .. }
        | Request::Join(_)
        | Request::StartReplica { .. }
        | Request::StopReplica { .. }
        | Request::HalfOf { .. }
        | Request::Digest { .. }
        | Request::Divergence { .. }
        | Request::Time
        | Request::SegmentsInUse { .. }
        | Request::TakePart { .. }
        | Request::Outcome { .. } => Role::Node,
    }
}
