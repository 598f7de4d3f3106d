//! Requests that run to their end even if their connection ends first.
//!
//! These have several steps that no background task would finish. All others may be dropped at any
//! await: they are one log entry, or `cross_shard/outcome.rs` and `leader/leases/in_doubt.rs` take
//! over.

use std::sync::Arc;

use pando_types::caller::Caller;
use pando_types::limits::DETACHED_REQUESTS_MAX;
use pando_types::request::{ApplyChange, FileRequest, PeerRequest, Request, RequestMessage, Response};
use pando_types::{Command, FsError};
use tokio::sync::Semaphore;

use super::Service;

/// Bounds the detached requests, which no connection's limit covers.
#[derive(Clone)]
pub(super) struct Permits(Arc<Semaphore>);

impl Default for Permits {
    fn default() -> Permits {
        Permits(Arc::new(Semaphore::new(DETACHED_REQUESTS_MAX)))
    }
}

pub(super) fn is_needed(request: &Request) -> bool {
    match request {
        Request::Peer(PeerRequest::StartReplica(_) | PeerRequest::StopReplica(_))
        | Request::File(FileRequest::CloseSession(_)) => true,
        Request::File(FileRequest::ApplyChange(ApplyChange { envelope, .. })) => {
            matches!(
                envelope.command,
                Command::CreateSnapshot { .. }
                    | Command::CreateUserSnapshot { .. }
                    | Command::CreateSnapshotAtHome { .. }
            )
        }
        _ => false,
    }
}

impl Service {
    /// Answers on a task of its own.
    pub(super) async fn dispatch_detached(&self, caller: Caller, message: RequestMessage) -> Result<Response, FsError> {
        let (service, permit) = (self.clone(), self.detached.0.clone().acquire_owned().await);
        let task = tokio::spawn(async move {
            let _permit = permit;
            service.dispatch(&caller, message).await
        });
        task.await.map_err(|error| match error.is_cancelled() {
            true => FsError::unavailable("the server is stopping"),
            false => FsError::bug("the server failed while it executed the request"),
        })?
    }
}
