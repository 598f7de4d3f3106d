//! The calling side. All callers share one connection per address, which is opened on demand.
//!
//! Not here: retries (metaclient). A call returns an answer or an error within its timeout.
//! Invariants: the calls in progress on a connection cost at most [`REQUESTS_PER_CONNECTION_MAX`],
//! and further calls wait. A dropped call frees all its resources.

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use bytes::{Buf, Bytes, BytesMut};
use dashmap::DashMap;
use futures::future::BoxFuture;
use pando_tasks::{AddressCache, spawn_critical};
use pando_types::caller::Peer;
use pando_types::limits::{CONNECTIONS_MAX, REQUESTS_PER_CONNECTION_MAX};
use pando_types::project::TenantName;
use pando_types::request::{RequestMessage, ResponseMessage};
use pando_types::withdrawn::CertificateId;
use pando_types::{Errno, Format, FormatVersion, codec};
use server_users::ServerUsers;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Notify, Semaphore, oneshot};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::deadline::Deadline;
use crate::error::RpcError;
use crate::fault::{Fault, Faults};
use crate::frame;
use crate::frame::READ_BYTES;
use crate::hello::{self, Introduction};
use crate::local::Local;
use crate::member_link::MemberNetwork;
use crate::tls::{Tls, explain_tls_error};
use crate::transport::Transport;

mod server_users;

/// With up to this many calls in progress, a caller writes to the socket itself and saves a task
/// switch. With more, the writing task batches their writes.
const DIRECT_WRITE_CALLS: usize = 2;
/// With more calls in progress, the writing task lets the other callers add their requests first.
const BATCHED_WRITE_CALLS: usize = 8;
/// A connection is closed if calls have waited this long in total without receiving a byte. The
/// peer may be gone, and after an outage TCP's own backoff can last as long as the outage did.
const SILENCE: Duration = Duration::from_secs(5);
/// A buffer that has grown beyond this size for a large message is freed.
const BUFFER_KEEP_BYTES: usize = 64 << 10;

type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// Connections to servers. Dropping the pool closes them.
#[derive(Default)]
pub struct Pool {
    connections: DashMap<String, Arc<ConnectionSlot>>,
    names: AddressCache,
    faults: Option<Arc<Faults>>,
    local: Option<Local>,
    transport: Option<Arc<dyn Transport>>,
    member_network: Option<Arc<dyn MemberNetwork>>,
    tls: Option<Tls>,
    server_users: Arc<ServerUsers>,
    /// The host and the tenant that each connection states.
    peer: OnceLock<Arc<Peer>>,
}

impl Transport for Pool {
    fn certificate_end(&self) -> Option<SystemTime> {
        self.tls()?.valid_until()
    }

    fn call<'a>(
        &'a self,
        address: &'a str,
        request: &'a RequestMessage,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ResponseMessage, RpcError>> {
        Box::pin(Pool::call(self, address, request, timeout))
    }
}

impl Pool {
    /// An empty pool.
    pub fn new() -> Pool {
        Pool::default()
    }

    /// A pool that injects these faults into its calls.
    pub fn with_faults(faults: Arc<Faults>) -> Pool {
        Pool { faults: Some(faults), ..Pool::default() }
    }

    /// A pool that reaches one server without a connection, since it is in this process.
    pub fn with_local(local: Local) -> Pool {
        Pool { local: Some(local), ..Pool::default() }
    }

    /// A pool that opens no connections, and sends every call through `transport`.
    pub fn with_transport(transport: Arc<dyn Transport>) -> Pool {
        Pool { transport: Some(transport), ..Pool::default() }
    }

    #[doc(hidden)]
    pub fn with_member_network(self, network: Arc<dyn MemberNetwork>) -> Pool {
        Pool { member_network: Some(network), ..self }
    }

    #[doc(hidden)]
    pub fn member_network(&self) -> Option<Arc<dyn MemberNetwork>> {
        self.member_network.clone()
    }

    /// The same pool, with TLS on every connection if there are certificates.
    pub fn with_tls(self, tls: Option<Tls>) -> Pool {
        Pool { tls, ..self }
    }

    /// The same pool, whose connections ask to be confined to a tenant. The tenant in a certificate
    /// wins over this one.
    pub fn with_tenant(self, tenant: Option<TenantName>) -> Pool {
        Pool { peer: OnceLock::from(Arc::new(hello::own_peer(tenant))), ..self }
    }

    /// The tenant that servers confine this pool to.
    pub fn tenant(&self) -> Option<TenantName> {
        self.tls().and_then(|tls| tls.holder()?.tenant).or_else(|| self.peer().tenant.clone())
    }

    fn peer(&self) -> &Arc<Peer> {
        self.peer.get_or_init(|| Arc::new(hello::own_peer(None)))
    }

    /// The id of the certificate that a new connection would show.
    fn certificate(&self) -> Option<CertificateId> {
        Some(self.tls()?.holder()?.id)
    }

    /// The certificates that the pool connects with.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// The same pool; without TLS it talks on loopback only to servers of root and its own user.
    pub fn with_trusted_users_only(self) -> Pool {
        Pool { server_users: Arc::new(ServerUsers::TrustedOnly), ..self }
    }

    /// Sends a request to `host:port` and waits for its answer. After [`RpcError::TimedOut`] and
    /// [`RpcError::Disconnected`] the request may have been carried out.
    pub async fn call(
        &self,
        address: &str,
        request: &RequestMessage,
        timeout: Duration,
    ) -> Result<ResponseMessage, RpcError> {
        if let Some(transport) = &self.transport {
            return transport.call(address, request, timeout).await;
        }
        let deadline = Deadline::after(timeout);
        let timed_out = || RpcError::TimedOut { address: address.to_string(), waited_ms: deadline.waited_ms() };
        if let Some(local) = self.local.as_ref().filter(|local| local.is_at(address)) {
            return deadline
                .run(local.call(self.peer().clone(), request.clone()))
                .await
                .unwrap_or_else(|| Err(timed_out()));
        }
        let fault = self.faults.as_ref().map_or(Fault::None, |f| f.draw());
        let work = async {
            match fault {
                Fault::Delay(delay) => tokio::time::sleep(delay).await,
                Fault::LoseRequest => std::future::pending().await,
                Fault::None | Fault::LoseAnswer | Fault::Cut => {}
            }
            let connection = self.connection(address, deadline).await?;
            let frame = connection.call(&codec::encode(connection.version, request), fault).await?;
            self.decode(&connection, &frame)
        };
        deadline.run(work).await.unwrap_or_else(|| Err(timed_out()))
    }

    /// Decodes an answer. Closes a connection whose certificate is revoked and was renewed.
    fn decode(&self, connection: &Connection, frame: &[u8]) -> Result<ResponseMessage, RpcError> {
        let answer: ResponseMessage = codec::decode(Format::Message, frame)
            .map_err(|source| RpcError::Damaged { address: connection.shared.address.clone(), source })?;
        let is_revoked = answer.result.as_ref().is_err_and(|error| error.errno == Errno::EKEYREVOKED);
        if is_revoked && connection.certificate != self.certificate() {
            connection.shared.close();
            return Err(connection.shared.disconnected());
        }
        Ok(answer)
    }

    /// The connection to `address`. Opens a new one if there is none or it has closed.
    async fn connection(&self, address: &str, deadline: Deadline) -> Result<Arc<Connection>, RpcError> {
        let slot = match self.connections.get(address) {
            Some(slot) => match slot.open_connection() {
                Some(connection) => return Ok(connection),
                None => slot.clone(),
            },
            None => {
                if self.connections.len() >= CONNECTIONS_MAX {
                    // Addresses come from shard maps, so most of this many are outdated.
                    self.connections.clear();
                }
                self.connections.entry(address.to_string()).or_default().clone()
            }
        };
        let dial = Dial {
            address: address.to_owned(),
            names: self.names.clone(),
            tls: self.tls.clone(),
            certificate: self.certificate(),
            peer: self.peer().clone(),
            server_users: self.server_users.clone(),
        };
        // On a task of its own, so that a caller that is not polled for a while holds up no other.
        let connecting = AbortOnDropHandle::new(tokio::spawn(async move { deadline.run(slot.connect(dial)).await }));
        match connecting.await {
            Ok(Some(connection)) => connection,
            Ok(None) => Err(RpcError::TimedOut { address: address.to_owned(), waited_ms: deadline.waited_ms() }),
            Err(error) => Err(cannot_connect(address, io::Error::other(error))),
        }
    }
}

/// The arguments for opening a connection.
struct Dial {
    address: String,
    names: AddressCache,
    tls: Option<Tls>,
    certificate: Option<CertificateId>,
    peer: Arc<Peer>,
    server_users: Arc<ServerUsers>,
}

/// Holds the connection to one address.
#[derive(Default)]
struct ConnectionSlot {
    connection: parking_lot::Mutex<Option<Arc<Connection>>>,
    connecting: Mutex<()>,
}

impl ConnectionSlot {
    fn open_connection(&self) -> Option<Arc<Connection>> {
        self.connection.lock().clone().filter(|connection| !connection.shared.is_closed())
    }

    async fn connect(&self, dial: Dial) -> Result<Arc<Connection>, RpcError> {
        let _connecting = self.connecting.lock().await;
        if let Some(connection) = self.open_connection() {
            return Ok(connection);
        }
        let connection = Arc::new(Connection::open(&dial).await?);
        *self.connection.lock() = Some(connection.clone());
        Ok(connection)
    }
}

/// An open connection; its two tasks end with it.
struct Connection {
    shared: Arc<SharedConnection>,
    /// The version of all messages on the connection.
    version: &'static FormatVersion,
    /// The certificate that this side has shown.
    certificate: Option<CertificateId>,
    tasks: [AbortHandle; 2],
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

/// The part of a connection that callers and the connection's tasks share.
struct SharedConnection {
    address: String,
    /// Unlocked while `writing` is false.
    write: Mutex<WriteHalf>,
    state: parking_lot::Mutex<ConnectionState>,
    /// Signals that there is output, or that the connection is closed.
    wake: Notify,
    slots: Semaphore,
}

#[derive(Default)]
struct ConnectionState {
    next_id: u64,
    waiting: HashMap<u64, oneshot::Sender<Bytes>>,
    /// Frames not yet given to the writing task.
    output: BytesMut,
    /// The TLS layer has buffered bytes that the socket has not accepted yet.
    unflushed: bool,
    /// The writing task holds bytes that must be sent before `output`.
    writing: bool,
    closed: bool,
    /// How long unanswered calls have waited since the last byte arrived, up to the time `counted`.
    silence: Duration,
    counted: Option<Instant>,
}

impl Connection {
    async fn open(dial: &Dial) -> Result<Connection, RpcError> {
        let address = dial.address.as_str();
        let tls = dial.tls.as_ref();
        let failed = |error| cannot_connect(address, error);
        let resolved = dial.names.resolve(address).await.map_err(failed)?;
        let stream = TcpStream::connect(&resolved[..]).await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        let (local, server) = (stream.local_addr().map_err(failed)?, stream.peer_addr().map_err(failed)?);
        let (mut read, mut write): (ReadHalf, WriteHalf) = match tls {
            None => {
                let (read, write) = stream.into_split();
                (Box::new(read), Box::new(write))
            }
            Some(tls) => {
                let (read, write) = tokio::io::split(tls.connect(stream).await.map_err(failed)?);
                (Box::new(read), Box::new(write))
            }
        };
        let version = exchange_hellos(address, &dial.peer, &mut read, &mut write).await?;
        if tls.is_none() {
            dial.server_users.check(address, local, server)?;
        }
        let shared = Arc::new(SharedConnection {
            address: address.to_string(),
            write: Mutex::new(write),
            state: parking_lot::Mutex::default(),
            wake: Notify::new(),
            slots: Semaphore::new(REQUESTS_PER_CONNECTION_MAX),
        });
        let reading = spawn_critical("connection-reader", shared.clone().read_all(read)).abort_handle();
        let writing = spawn_critical("connection-writer", shared.clone().write_all()).abort_handle();
        Ok(Connection { shared, version, certificate: dial.certificate, tasks: [reading, writing] })
    }

    /// Sends a request's body and returns the answer's body.
    async fn call(&self, body: &[u8], fault: Fault) -> Result<Bytes, RpcError> {
        let shared = &*self.shared;
        let cost = frame::cost(body.len()) as u32;
        let _slots = shared.slots.acquire_many(cost).await.expect("the semaphore is never closed");
        let call = Call { answer: None, id: 0, begun: Instant::now(), shared };
        let mut call = shared.send(body, call)?;
        match fault {
            Fault::Cut => shared.close(),
            Fault::LoseAnswer => std::future::pending().await,
            _ => {}
        }
        let answer = call.answer.as_mut().expect("a sent call has a receiver");
        answer.await.map_err(|_| shared.disconnected())
    }
}

/// Exchanges hellos and introductions. Returns the version of messages that both sides know.
async fn exchange_hellos(
    address: &str,
    peer: &Peer,
    read: &mut ReadHalf,
    write: &mut WriteHalf,
) -> Result<&'static FormatVersion, RpcError> {
    let failed = |error| cannot_connect(address, error);
    write.write_all(&hello::hello()).await.map_err(failed)?;
    write.flush().await.map_err(failed)?;
    let mut theirs = [0; hello::HELLO_BYTES];
    if let Err(error) = read.read_exact(&mut theirs).await
        // A server that closes without sending a byte is stopping or has too many connections.
        && (error.kind() != io::ErrorKind::UnexpectedEof || theirs == [0; hello::HELLO_BYTES])
    {
        return Err(failed(error));
    }
    check_hello(address, &theirs)?;
    let mut fields = vec![0; read.read_u8().await.map_err(failed)?.into()];
    read.read_exact(&mut fields).await.map_err(failed)?;
    // Sent before the check, so that the server can log a mismatch too.
    write.write_all(&hello::client_introduction(peer)).await.map_err(failed)?;
    write.flush().await.map_err(failed)?;
    let theirs = Introduction::decode(&fields).ok_or_else(|| RpcError::NotPando { address: address.into() })?;
    theirs.common_version().map_err(|why| RpcError::Version { address: address.into(), why })
}

fn check_hello(address: &str, theirs: &[u8; hello::HELLO_BYTES]) -> Result<(), RpcError> {
    let address = address.to_string();
    match hello::read_hello(theirs) {
        Some(hello::VERSION) => Ok(()),
        Some(version) => Err(RpcError::Version { address, why: hello::other_version(version) }),
        // A TLS server answers a plain hello with an alert.
        None if hello::is_tls(theirs) => {
            let why = "it speaks TLS only; connect with certificates (--tls DIR; `pando cert` makes them)".into();
            Err(RpcError::Untrusted { address, why })
        }
        None => Err(RpcError::NotPando { address }),
    }
}

fn cannot_connect(address: &str, source: io::Error) -> RpcError {
    let address = address.to_string();
    match explain_tls_error(&source) {
        Some(why) => RpcError::Untrusted { address, why },
        None => RpcError::Connect { address, source },
    }
}

/// A call in progress. Dropping it removes it from the connection.
struct Call<'a> {
    answer: Option<oneshot::Receiver<Bytes>>,
    id: u64,
    begun: Instant,
    shared: &'a SharedConnection,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if self.answer.is_some() && self.shared.lock().waiting.remove(&self.id).is_some() {
            self.shared.count_silence(self.begun);
        }
    }
}

impl SharedConnection {
    fn lock(&self) -> parking_lot::MutexGuard<'_, ConnectionState> {
        self.state.lock()
    }

    fn is_closed(&self) -> bool {
        self.lock().closed
    }

    fn disconnected(&self) -> RpcError {
        RpcError::Disconnected { address: self.address.clone() }
    }

    /// Fails every call in progress, and every further one.
    fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        state.waiting.clear();
        state.output = BytesMut::new();
        self.wake.notify_one();
    }

    /// Adds the wait of a call that ended without an answer. Waits are summed, because a single
    /// heartbeat or try is shorter than [`SILENCE`].
    fn count_silence(&self, begun: Instant) {
        let (mut state, now) = (self.lock(), Instant::now());
        let from = state.counted.map_or(begun, |counted| counted.max(begun));
        state.silence += now.saturating_duration_since(from);
        state.counted = Some(now);
        let is_silent = state.silence >= SILENCE;
        drop(state);
        if is_silent {
            self.close();
        }
    }

    fn send<'a>(&'a self, body: &[u8], mut call: Call<'a>) -> Result<Call<'a>, RpcError> {
        let mut state = self.lock();
        if state.closed {
            return Err(self.disconnected());
        }
        let state = &mut *state;
        let idle = !state.writing && !state.unflushed && state.output.is_empty();
        let id = state.next_id;
        frame::put(&mut state.output, id, body)?;
        state.next_id += 1;
        let (answer_to, answer) = oneshot::channel();
        state.waiting.insert(id, answer_to);
        call.id = id;
        call.answer = Some(answer);
        if idle && state.waiting.len() <= DIRECT_WRITE_CALLS {
            self.write_now(state);
        }
        if (!state.output.is_empty() || state.unflushed) && !state.writing {
            self.wake.notify_one();
        }
        Ok(call)
    }

    /// Writes as much output as the socket accepts at once. The writing task handles the rest and
    /// any error.
    fn write_now(&self, state: &mut ConnectionState) {
        let mut write = self.write.try_lock().expect("the writing task has it only while it is writing");
        let mut context = Context::from_waker(Waker::noop());
        if let Poll::Ready(Ok(written)) = Pin::new(&mut *write).poll_write(&mut context, &state.output) {
            state.output.advance(written);
            state.unflushed = !matches!(Pin::new(&mut *write).poll_flush(&mut context), Poll::Ready(Ok(())));
        }
    }

    /// The writing task: writes the queued output until the connection is closed.
    async fn write_all(self: Arc<Self>) {
        let mut bytes = BytesMut::new();
        loop {
            let writing = {
                let mut state = self.lock();
                if state.closed {
                    return;
                }
                bytes.clear();
                if bytes.capacity() > BUFFER_KEEP_BYTES {
                    bytes = BytesMut::new();
                }
                std::mem::swap(&mut bytes, &mut state.output);
                state.writing = !bytes.is_empty() || std::mem::take(&mut state.unflushed);
                state.writing
            };
            if !writing {
                self.wake.notified().await;
                let has_many_callers = self.lock().waiting.len() > BATCHED_WRITE_CALLS;
                if has_many_callers {
                    // Tokio runs a woken task next, so each request would get a write of its own.
                    tokio::task::yield_now().await;
                }
                continue;
            }
            let mut write = self.write.lock().await;
            if write.write_all(&bytes).await.is_err() || write.flush().await.is_err() {
                return self.close();
            }
        }
    }

    /// The reading task: hands answers to their callers, until the connection ends.
    async fn read_all(self: Arc<Self>, mut read: ReadHalf) {
        let mut input = BytesMut::new();
        loop {
            input.reserve(READ_BYTES);
            if !matches!(read.read_buf(&mut input).await, Ok(1..)) {
                return self.close();
            }
            let mut state = self.lock();
            (state.silence, state.counted) = (Duration::ZERO, Some(Instant::now()));
            loop {
                match frame::take(&mut input) {
                    Ok(Some((id, body))) => {
                        // A call that has timed out is not in the table.
                        if let Some(waiting) = state.waiting.remove(&id) {
                            let _ = waiting.send(body);
                        }
                    }
                    Ok(None) => break,
                    Err(_) => {
                        drop(state);
                        return self.close();
                    }
                }
            }
        }
    }
}

#[cfg(test)]
#[path = "pool/pool_test.rs"]
mod tests;

#[cfg(test)]
mod tls_test;
