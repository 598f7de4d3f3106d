//! The listening side: accepts connections, passes requests to the handler, and writes answers.
//!
//! One inline task per connection reads, runs its requests, and writes. Answers that are ready
//! together are sent in one write.
//! Invariants: a connection holds at most one partial frame, requests that cost
//! [`REQUESTS_PER_CONNECTION_MAX`], and their answers. A peer that sends invalid bytes or does not
//! read affects only its own connection.

use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use pando_types::caller::{Caller, Peer, TenantId};
use pando_types::limits::{CONNECTIONS_MAX, FRAME_BYTES_MAX, REQUESTS_PER_CONNECTION_MAX, SESSIONS_MAX};
use pando_types::request::{ClusterRequest, Forwarding, Request, RequestMessage, ResponseMessage};
use pando_types::{
    Command, Envelope, Errno, ErrorKind, Format, FormatVersion, FsError, Generation, Release, SessionId, codec,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::error::RpcError;
use crate::frame;
use crate::frame::READ_BYTES;
use crate::handler::{Handler, failed};
use crate::hello::Introduction;
use crate::local::{AnyHandler, Local};
use crate::server::client_place::ClientPlace;
use crate::server::handshake::{Acceptor, Admitted, Identity, Stream};
use crate::tls::holder::CertificateHolder;
use crate::tls::{Role, Tls};

mod client_place;
mod handshake;

/// A peer that does not read its answers for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Requests in progress get this long to end when the server shuts down.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// Pause after a failed accept (out of file descriptors), so that the loop does not spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// A buffer that has grown beyond this size for a large message is freed.
const BUFFER_KEEP_BYTES: usize = 64 << 10;

/// Who may connect to a server.
#[derive(Clone)]
pub enum Access {
    /// Root and the server's own user on this machine; other local users for public requests.
    Loopback,
    /// Any peer with a certificate of the same CA.
    Tls(Tls),
    /// Any peer that can reach the address, without TLS.
    Anybody,
}

/// A listening server; dropping it ends every connection at once.
pub struct RpcServer {
    address: SocketAddr,
    handler: Weak<dyn AnyHandler>,
    stop: CancellationToken,
    accept: JoinHandle<()>,
}

impl RpcServer {
    /// Listens on `host:port`; port 0 means any free port. With [`Access::Loopback`], an address
    /// that other machines can reach is refused.
    pub async fn bind<H: Handler>(address: &str, access: Access, handler: Arc<H>) -> Result<RpcServer, RpcError> {
        RpcServer::bind_for(SESSIONS_MAX, address, access, handler).await
    }

    /// Like [`RpcServer::bind`], for at most `clients_max` connections that have a session. Nodes
    /// and administrators have [`CONNECTIONS_MAX`] more.
    pub async fn bind_for<H: Handler>(
        clients_max: usize,
        address: &str,
        access: Access,
        handler: Arc<H>,
    ) -> Result<RpcServer, RpcError> {
        let failed = |source| RpcError::Bind { address: address.to_string(), source };
        let addresses: Vec<SocketAddr> = lookup_host(address).await.map_err(failed)?.collect();
        if matches!(access, Access::Loopback) && addresses.iter().any(|a| !a.ip().is_loopback()) {
            return Err(RpcError::NotLoopback { address: address.to_string() });
        }
        let listener = TcpListener::bind(&addresses[..]).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let stop = CancellationToken::new();
        let weak: Weak<H> = Arc::downgrade(&handler);
        let accept = pando_tasks::spawn_critical(
            "listener",
            accept_all(listener, clients_max, Arc::new(Acceptor::new(access)), handler, stop.clone()),
        );
        Ok(RpcServer { address, handler: weak, stop, accept })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// A handle for clients in this process.
    pub fn local(&self) -> Local {
        Local::new(self.address.to_string(), self.handler.clone(), self.stop.clone())
    }

    /// Takes no more requests, lets those in progress end (5 s at most), and closes every
    /// connection.
    pub async fn shutdown(mut self) {
        self.stop.cancel();
        if tokio::time::timeout(SHUTDOWN_GRACE, &mut self.accept).await.is_err() {
            warn!("requests were still in progress {} s after shutdown began; dropping them", SHUTDOWN_GRACE.as_secs());
            self.accept.abort();
            let _ = (&mut self.accept).await;
        }
    }
}

impl Drop for RpcServer {
    fn drop(&mut self) {
        self.stop.cancel();
        self.accept.abort();
    }
}

async fn accept_all<H: Handler>(
    listener: TcpListener,
    clients_max: usize,
    acceptor: Arc<Acceptor>,
    handler: Arc<H>,
    stop: CancellationToken,
) {
    let mut connections = JoinSet::new();
    let places = Arc::new(Semaphore::new(clients_max));
    let connections_max = clients_max + CONNECTIONS_MAX;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            () = stop.cancelled() => break,
        };
        match accepted {
            Ok((_, peer)) if connections.len() >= connections_max => {
                warn!(%peer, "refused a connection: {connections_max} are open already");
            }
            Ok((stream, peer)) => {
                let (acceptor, handler, stop) = (acceptor.clone(), handler.clone(), stop.clone());
                let place = ClientPlace::new(places.clone());
                connections.spawn(pando_tasks::inline(async move {
                    if let Err(why) = serve(stream, peer.ip(), place, acceptor, handler, stop).await {
                        debug!(%peer, why, "connection ended");
                    }
                }));
            }
            Err(error) => {
                warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Serves one connection to its end; the error says why it ended early.
async fn serve<H: Handler>(
    stream: TcpStream,
    from: IpAddr,
    place: ClientPlace,
    acceptor: Arc<Acceptor>,
    handler: Arc<H>,
    stop: CancellationToken,
) -> Result<(), String> {
    let Some(admitted) = stop.run_until_cancelled(acceptor.admit(stream, from)).await.flatten() else {
        return Ok(());
    };
    let Admitted { stream, identity, peer, introduction, version } = admitted;
    let (input, output) = (BytesMut::new(), BytesMut::new());
    Connection {
        stream,
        from,
        place,
        identity,
        peer,
        introduction,
        version,
        acceptor,
        handler,
        load: 0,
        requests: RunningRequests::default(),
        input,
        output,
    }
    .run(stop)
    .await
}

struct Connection<H> {
    stream: Box<dyn Stream>,
    from: IpAddr,
    place: ClientPlace,
    identity: Identity,
    peer: Arc<Peer>,
    introduction: Introduction,
    version: &'static FormatVersion,
    acceptor: Arc<Acceptor>,
    handler: Arc<H>,
    /// The total cost of the running requests.
    load: usize,
    requests: RunningRequests,
    input: BytesMut,
    output: BytesMut,
}

/// An answer with the cost of its request.
struct FinishedRequest {
    id: u64,
    cost: usize,
    answer: ResponseMessage,
}

/// The requests of a connection that have no answer yet.
#[derive(Default)]
struct RunningRequests(FuturesUnordered<BoxFuture<'static, FinishedRequest>>);

impl RunningRequests {
    /// Runs the requests until one has finished.
    async fn next(&mut self) -> FinishedRequest {
        // Without tokio's budget, which would end in the middle of the replies to one log entry.
        match tokio::task::unconstrained(self.0.next()).await {
            Some(finished) => finished,
            None => std::future::pending().await,
        }
    }

    /// Like [`RunningRequests::next`], but returns `None` when all requests wait.
    async fn next_ready(&mut self) -> Option<FinishedRequest> {
        let mut next = pin!(tokio::task::unconstrained(self.0.next()));
        poll_fn(|context| match next.as_mut().poll(context) {
            Poll::Ready(finished) => Poll::Ready(finished),
            Poll::Pending => Poll::Ready(None),
        })
        .await
    }
}

impl<H: Handler> Connection<H> {
    async fn run(mut self, stop: CancellationToken) -> Result<(), String> {
        let mut stopping = false;
        loop {
            let may_read = !stopping && self.load < REQUESTS_PER_CONNECTION_MAX;
            self.input.reserve(READ_BYTES);
            tokio::select! {
                // Reading has priority, because finished requests are answered after each read.
                biased;
                () = stop.cancelled(), if !stopping => stopping = true,
                read = self.stream.read_buf(&mut self.input), if may_read => {
                    if read.map_err(|e| e.to_string())? == 0 {
                        return Ok(());
                    }
                }
                done = self.requests.next() => self.finish(done),
            }
            self.finish_ready().await;
            loop {
                if !stopping {
                    self.take_requests().await?;
                }
                let load = self.load;
                self.write().await?;
                // Requests that have finished during the write make room for those that were read.
                if self.load == load {
                    break;
                }
            }
            if (stopping || self.place.was_refused()) && self.requests.0.is_empty() {
                return Ok(());
            }
        }
    }

    /// Starts every whole request that has arrived, as far as the limits allow.
    async fn take_requests(&mut self) -> Result<(), String> {
        while self.load < REQUESTS_PER_CONNECTION_MAX {
            let Some((id, body)) = frame::take(&mut self.input).map_err(|e| e.to_string())? else { break };
            self.start(id, body);
            self.finish_ready().await;
            pando_tasks::yield_if_late().await;
            if self.output.len() >= FRAME_BYTES_MAX {
                self.write().await?;
            }
        }
        if self.input.is_empty() && self.input.capacity() > BUFFER_KEEP_BYTES {
            self.input = BytesMut::new();
        }
        Ok(())
    }

    fn start(&mut self, id: u64, body: Bytes) {
        let cost = frame::cost(body.len());
        let mut request = match codec::decode::<RequestMessage>(Format::Message, &body) {
            Ok(request) => request,
            Err(_) if self.introduction.release > Release::CURRENT => return self.answer(id, &unknown_request()),
            Err(error) => return self.answer(id, &failed(format!("the request cannot be read: {error}"))),
        };
        drop(body);
        if let Err(why) = self.authorize(&mut request) {
            return self.refuse(id, why);
        }
        if let Err(error) = self.place.admit(role_needed(&request), &request) {
            self.acceptor.log_refusal(self.from, error.detail.clone());
            return self.answer(id, &ResponseMessage::new(Err(error)));
        }
        let (handler, caller) = (self.handler.clone(), request.caller(TenantId::DEFAULT, self.introduction.release));
        let caller = Caller { peer: Some(self.peer.clone()), ..caller };
        self.load += cost;
        // One async block, so that the handler's large future is built in its box.
        self.requests.0.push(Box::pin(async move {
            let answer = AssertUnwindSafe(pin!(handler.handle(caller, request))).catch_unwind().await;
            let answer = answer.unwrap_or_else(|_| failed("the server failed while it carried out the request"));
            FinishedRequest { id, cost, answer }
        }));
    }

    /// Checks that the peer may send this request; the error is a sentence for its user.
    fn authorize(&self, request: &mut RequestMessage) -> Result<(), String> {
        let needed = role_needed(request);
        match self.identity {
            Identity::Role(own) if own >= needed => Ok(()),
            Identity::Role(_)
                if self.peer.is_gateway
                    && needed < Role::Node
                    && matches!(request.request, Request::Cluster(ClusterRequest::FindAccessKey(_))) =>
            {
                Ok(())
            }
            Identity::Role(own) => {
                let tenant = self.peer.tenant.as_ref().map(CertificateHolder::name_of_tenant);
                let (needed, own) = (needed.name(), tenant.as_deref().unwrap_or(own.name()));
                Err(format!("this needs a certificate for {needed} (`pando cert`), and the one shown is for {own}"))
            }
            Identity::Guest { .. } if request.forwarding.is_none() && matches!(request.request, Request::Status(_)) => {
                // A guest must not advance the snapshot clock or speak for a session or user.
                (request.generation, request.session, request.user) = (Generation::FIRST, SessionId::LEADER, None);
                Ok(())
            }
            Identity::Guest { .. } => Err("without certificates only root and the server's own user may do this; \
                 run it as one of them, or give the cluster certificates (`pando cert`)"
                .into()),
        }
    }

    fn refuse(&mut self, id: u64, why: String) {
        let error = FsError { kind: ErrorKind::User, errno: Errno::EPERM, detail: why.clone() };
        self.acceptor.log_refusal(self.from, why);
        self.answer(id, &ResponseMessage::new(Err(error)));
    }

    /// Runs all requests that can continue, and answers those that finish.
    async fn finish_ready(&mut self) {
        while let Some(done) = self.requests.next_ready().await {
            self.finish(done);
            pando_tasks::yield_if_late().await;
        }
    }

    fn finish(&mut self, done: FinishedRequest) {
        self.load -= done.cost;
        self.answer(done.id, &done.answer);
    }

    fn answer(&mut self, id: u64, answer: &ResponseMessage) {
        if let Err(error) = frame::put(&mut self.output, id, &codec::encode(self.version, answer)) {
            warn!(%error, "an answer does not fit in a frame");
            let instead = codec::encode(self.version, &failed(format!("the answer is too large: {error}")));
            frame::put(&mut self.output, id, &instead).expect("a sentence fits in a frame");
        }
    }

    /// Sends the answers. Requests continue meanwhile, because other clients may wait for them.
    async fn write(&mut self) -> Result<(), String> {
        while !self.output.is_empty() {
            let mut finished = Vec::new();
            let written = async {
                self.stream.write_all(&self.output).await?;
                self.stream.flush().await
            };
            let others = async {
                loop {
                    finished.push(self.requests.next().await);
                }
            };
            let written = tokio::select! {
                biased;
                written = tokio::time::timeout(WRITE_TIMEOUT, written) => written,
                never = others => never,
            };
            written.map_err(|_| "the peer does not read its answers".to_string())?.map_err(|e| e.to_string())?;
            self.output.clear();
            finished.into_iter().for_each(|done| self.finish(done));
        }
        if self.output.capacity() > BUFFER_KEEP_BYTES {
            self.output = BytesMut::new();
        }
        Ok(())
    }
}

/// The answer to a request of a later release that this program cannot decode.
fn unknown_request() -> ResponseMessage {
    let detail = format!("the server runs Pando {}, which does not know this request; upgrade it", Release::CURRENT);
    ResponseMessage::new(Err(FsError { kind: ErrorKind::User, errno: Errno::EOPNOTSUPP, detail }))
}

/// The lowest role that may send a request. Calls within this process are not checked.
fn role_needed(message: &RequestMessage) -> Role {
    if let Some(Forwarding::From { .. }) = message.forwarding.as_deref() {
        return Role::Node;
    }
    let request = &message.request;
    let gives_up_others_bytes =
        |change: &Envelope| matches!(change.command, Command::Stage { session, .. } if session != change.op.session);
    match request {
        Request::File(_) if request.envelope().is_some_and(gives_up_others_bytes) => Role::Admin,
        Request::Read(_) | Request::File(_) | Request::Status(_) => Role::Client,
        Request::Cluster(_) => Role::Admin,
        Request::Peer(_) => Role::Node,
    }
}
