//! Serves gRPC on a Unix socket: hyper has the connections, and tonic the messages.
//!
//! Invariant: no request is logged, because some carry secrets.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::server::{Grpc, UnaryService};
use tonic_prost::ProstCodec;

use crate::limits::{CONNECTIONS_MAX, REQUEST_BYTES_MAX};

/// Pause after a failed accept. The usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub type GrpcRequest = http::Request<Incoming>;
pub type GrpcResponse = http::Response<tonic::body::Body>;

/// The calls of one socket.
pub trait GrpcService: Send + Sync + 'static {
    /// `method` is like `/csi.v1.Node/NodeGetInfo`.
    fn call(self: Arc<Self>, method: String, request: GrpcRequest) -> BoxFuture<'static, GrpcResponse>;
}

/// Serves until it is dropped.
pub fn serve(
    listener: std::os::unix::net::UnixListener,
    service: Arc<dyn GrpcService>,
) -> BoxFuture<'static, io::Result<Infallible>> {
    Box::pin(accept(listener, move |stream| serve_connection(stream, service.clone())))
}

pub async fn accept<Served: Future<Output = ()> + Send + 'static>(
    listener: std::os::unix::net::UnixListener,
    serve: impl Fn(UnixStream) -> Served,
) -> io::Result<Infallible> {
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, _)) => drop(connections.spawn(serve(stream))),
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

pub async fn serve_connection(stream: impl AsyncRead + AsyncWrite + Unpin, service: Arc<dyn GrpcService>) {
    let answer = service_fn(move |request: GrpcRequest| {
        let response = service.clone().call(request.uri().path().to_owned(), request);
        async { Ok::<_, Infallible>(response.await) }
    });
    // A failed connection affects only its caller, which tries again.
    http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), answer).await.ok();
}

/// Decodes a request, passes it to `handler`, and encodes the answer.
pub async fn unary<In, Out, Answer>(request: GrpcRequest, handler: impl FnOnce(In) -> Answer + Send) -> GrpcResponse
where
    In: Message + Default + 'static,
    Out: Message + 'static,
    Answer: Future<Output = Result<Out, Status>> + Send + 'static,
{
    let mut grpc = Grpc::new(ProstCodec::<Out, In>::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
    grpc.unary(OneCall(Some(handler)), request).await
}

/// For a call whose answer does not depend on its request.
pub async fn constant<Out: Message + 'static>(request: GrpcRequest, answer: Out) -> GrpcResponse {
    unary(request, |_: crate::messages::Empty| std::future::ready(Ok(answer))).await
}

pub fn unknown_method() -> GrpcResponse {
    Status::unimplemented("this driver does not have this call").into_http()
}

struct OneCall<Handler>(Option<Handler>);

impl<In, Out, Handler, Answer> UnaryService<In> for OneCall<Handler>
where
    Handler: FnOnce(In) -> Answer,
    Answer: Future<Output = Result<Out, Status>> + Send + 'static,
{
    type Response = Out;
    type Future = BoxFuture<'static, Result<tonic::Response<Out>, Status>>;

    fn call(&mut self, request: tonic::Request<In>) -> Self::Future {
        let answer = self.0.take().expect("a unary request has one message")(request.into_inner());
        Box::pin(async { answer.await.map(tonic::Response::new) })
    }
}

/// Fails if a field that the specification requires is empty.
pub fn required<'a>(field: &str, value: &'a str) -> Result<&'a str, Status> {
    if value.is_empty() { Err(Status::invalid_argument(format!("{field} is missing"))) } else { Ok(value) }
}
