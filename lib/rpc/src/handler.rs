//! The interface between a server and the code that answers its requests.

use pando_types::FsError;
use pando_types::caller::Caller;
use pando_types::request::{RequestMessage, ResponseMessage};

/// Answers the requests that a server receives.
pub trait Handler: Send + Sync + 'static {
    /// Answers a request. The first poll runs on the connection's task, so that a cheap read needs
    /// no task switch; it must not block for long. The future is dropped if the connection ends
    /// first.
    fn handle(&self, caller: Caller, message: RequestMessage) -> impl Future<Output = ResponseMessage> + Send;
}

/// The answer to a request that a bug has kept from being handled.
pub(crate) fn failed(detail: impl Into<String>) -> ResponseMessage {
    ResponseMessage::new(Err(FsError::bug(detail)))
}
