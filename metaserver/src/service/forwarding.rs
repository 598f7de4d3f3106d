//! Forwards the requests of clients and nodes whose own link to another node is broken.
//!
//! Not here: choosing that route (`lib/rpc/src/detours.rs`).
//! Invariants: a request is forwarded once, and only to a node of this cluster. Its receiver treats
//! it as the first sender's, whose role this node has checked.

use std::sync::Arc;
use std::time::Duration;

use pando_types::FeatureLevel;
use pando_types::caller::{Caller, Peer};
use pando_types::request::{Forwarding, Request, RequestMessage, ResponseMessage};

use crate::node::LocalNode;

/// Returns `None` if the other node gives no answer.
pub(super) async fn forward(
    node: &LocalNode,
    caller: &Caller,
    mut message: RequestMessage,
    address: &str,
    timeout: Duration,
) -> Option<ResponseMessage> {
    // An older node would drop the sender, and take the request for this node's own.
    if node.cluster.level.present() < FeatureLevel::FORWARDING {
        return None;
    }
    super::check_withdrawn(node, caller, caller.session).ok()?;
    let to = node.cluster.map().ok()?.nodes.iter().find(|other| other.address == address)?.id;
    let is_of_node = matches!(message.request, Request::Peer(_));
    let _permit = if is_of_node { None } else { Some(node.peers.forwarded.try_admit()?) };
    let peer = caller.peer.as_deref();
    let is_gateway = peer.is_some_and(|peer| peer.is_gateway);
    message.forwarding = Some(Box::new(Forwarding::From { peer: peer.cloned(), is_gateway, release: caller.release }));
    let answer = node.peers.call_directly(address, &message, timeout).await.ok()?;
    node.peers.forwarded.note(caller, to);
    Some(answer)
}

/// The first sender of a request that another node has forwarded.
pub(super) fn first_sender(caller: Caller, forwarding: Forwarding) -> Caller {
    let Forwarding::From { peer, is_gateway, release } = forwarding else { return caller };
    Caller { peer: peer.map(|peer| Arc::new(Peer { is_gateway, ..peer })), release, ..caller }
}
