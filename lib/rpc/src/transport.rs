//! The interface behind which a simulation replaces the network, for nodes and for clients.

use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use pando_types::request::{RequestMessage, ResponseMessage};

use crate::error::RpcError;

/// Delivers a request and returns its answer: over real connections, or over a simulated network.
/// After any error other than [`RpcError::Connect`], the request may have been executed.
pub trait Transport: Send + Sync + 'static {
    /// Sends `request`, and waits at most `timeout` for the answer.
    fn call<'a>(
        &'a self,
        address: &'a str,
        request: &'a RequestMessage,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ResponseMessage, RpcError>>;

    /// When this node's certificate expires, if the transport uses TLS.
    fn certificate_end(&self) -> Option<SystemTime> {
        None
    }
}
