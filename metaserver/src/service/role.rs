//! Who may ask what. Pure.
//!
//! Invariant: what only nodes ask of each other is refused from everybody else.

use pando_rpc::Role;
use pando_types::request::Request;
use pando_types::{Command, Envelope};

/// The least role that may ask this.
pub(super) fn needed(request: &Request) -> Role {
    match request {
        Request::Change(envelope) | Request::ChangeAgain(envelope) => needed_for_change(envelope),
        Request::ShardMap
        | Request::Mount
        | Request::OpenSession { .. }
        | Request::JoinSession { .. }
        | Request::KeepAlive { .. }
        | Request::CloseSession { .. }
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
        | Request::ClusterReport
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
        | Request::NodeReport { .. }
        | Request::Time
        | Request::SegmentsInUse { .. }
        | Request::TakePart { .. }
        | Request::Outcome { .. } => Role::Node,
    }
}

/// Giving up the staged bytes of another session takes an administrator.
fn needed_for_change(envelope: &Envelope) -> Role {
    match envelope.command {
        Command::Stage { session, .. } if session != envelope.op.session => Role::Admin,
        _ => Role::Client,
    }
}

/// Whether any local user may ask this of a server without certificates: the requests of
/// `pando status`, which change nothing and show no file.
pub(super) fn is_public(request: &Request) -> bool {
    matches!(
        request,
        Request::ShardMap
            | Request::Mount
            | Request::Status
            | Request::ClusterReport
            | Request::Staged
            | Request::Kept { .. }
    )
}
