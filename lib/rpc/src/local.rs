//! Calls a server in the same process, without a socket, encoding or thread switch.
//!
//! These would take most of a call's time in `pando up`. The handler and the timeouts are the same
//! as for remote calls. Invariant: a call to a stopped server fails like a call to a closed port.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::{fmt, io};

use futures::FutureExt;
use futures::future::BoxFuture;
use pando_types::Release;
use pando_types::caller::{Caller, Peer, TenantId};
use pando_types::request::{RequestMessage, ResponseMessage};
use tokio_util::sync::CancellationToken;

use crate::error::RpcError;
use crate::handler::{Handler, failed};

/// A handle through which clients call a server in their own process.
#[derive(Clone)]
pub struct Local {
    address: Arc<str>,
    handler: Weak<dyn AnyHandler>,
    stop: CancellationToken,
}

/// A [`Handler`] as a trait object.
pub(crate) trait AnyHandler: Send + Sync {
    fn handle_boxed(self: Arc<Self>, peer: Arc<Peer>, request: RequestMessage) -> BoxFuture<'static, ResponseMessage>;
}

impl<H: Handler> AnyHandler for H {
    fn handle_boxed(self: Arc<Self>, peer: Arc<Peer>, request: RequestMessage) -> BoxFuture<'static, ResponseMessage> {
        let caller = Caller { peer: Some(peer), ..request.caller(TenantId::DEFAULT, Release::CURRENT) };
        Box::pin(async move { self.handle(caller, request).await })
    }
}

impl Local {
    pub(crate) fn new(address: String, handler: Weak<dyn AnyHandler>, stop: CancellationToken) -> Local {
        Local { address: address.into(), handler, stop }
    }

    /// Whether this server listens at `address`.
    pub(crate) fn is_at(&self, address: &str) -> bool {
        *self.address == *address
    }

    /// Carries the request out on the caller's own task.
    pub(crate) async fn call(&self, peer: Arc<Peer>, request: RequestMessage) -> Result<ResponseMessage, RpcError> {
        let Some(handler) = self.handler.upgrade().filter(|_| !self.stop.is_cancelled()) else {
            let source = io::Error::from(io::ErrorKind::ConnectionRefused);
            return Err(RpcError::Connect { address: self.address.to_string(), source });
        };
        let answer = AssertUnwindSafe(handler.handle_boxed(peer, request)).catch_unwind().await;
        Ok(answer.unwrap_or_else(|_| failed("the server failed while it carried out the request")))
    }
}

impl fmt::Debug for Local {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the server at {} in this process", self.address)
    }
}
