//! Which local user may answer at a loopback address, where no certificate identifies a server.
//!
//! Any user can listen on the port of a stopped server. Invariant: such a listener gets the hello
//! and nothing else: no token, no Raft message, no request of a mount that knew the real server.

use std::io;
use std::net::SocketAddr;

use dashmap::DashMap;

use crate::error::RpcError;
use crate::socket_owner::{is_trusted, peer_uid};

/// The users whose servers a pool talks to, besides root and its own user.
pub(super) enum ServerUsers {
    /// None: the rule between nodes.
    TrustedOnly,
    /// The user who answered first at an address: root may mount a service user's cluster.
    FirstSeen(DashMap<SocketAddr, Option<u32>>),
}

impl Default for ServerUsers {
    fn default() -> ServerUsers {
        ServerUsers::FirstSeen(DashMap::new())
    }
}

impl ServerUsers {
    /// Checks a connection that the server has accepted: before that, its socket has no owner.
    pub(super) fn check(&self, address: &str, local: SocketAddr, server: SocketAddr) -> Result<(), RpcError> {
        if !server.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        let uid = peer_uid(local, server);
        let is_expected = match self {
            ServerUsers::TrustedOnly => false,
            // A port forwarded into a container has no local owner.
            ServerUsers::FirstSeen(seen) => seen.entry(server).or_insert(uid).is_none_or(|first| uid == Some(first)),
        };
        if is_expected || uid.is_some_and(is_trusted) {
            return Ok(());
        }
        let address = address.to_owned();
        Err(match uid {
            Some(uid) => {
                let why = format!(
                    "it is run by another user (uid {uid}); run all servers of a cluster as one user, \
                     or give them certificates (`pando cert`)"
                );
                RpcError::Untrusted { address, why }
            }
            None => RpcError::Connect { address, source: io::Error::other("no local process holds the other end") },
        })
    }
}
