//! The calling side: one connection per address, shared by all callers, opened when needed and again when it broke.
//!
//! Not here: retries (client/retry.rs). A call either answers, or says that it did not within its timeout.
//! Invariants: a connection has at most [`REQUESTS_PER_CONNECTION_MAX`] calls' worth in progress, further ones wait within
//! their own timeout; a call that is dropped leaves nothing behind.

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use dashmap::DashMap;
use pando_types::codec;
use pando_types::limits::{CONNECTIONS_MAX, REQUESTS_PER_CONNECTION_MAX};
use pando_types::request::{RequestMessage, ResponseMessage};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Notify, Semaphore, oneshot};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::fault::{Fault, Faults};
use crate::frame::READ_BYTES;
use crate::tls::{Tls, disagreement};
use crate::{Deadline, Local, RpcError, frame};
use server_users::ServerUsers;

mod server_users;

/// With up to this many calls in progress a caller writes itself (no task switch); with more, one task writes for many.
const DIRECT_WRITE_CALLS: usize = 2;
/// A connection that brought nothing at all while calls waited for this long, together, is given up: its peer may be gone without a
/// word, or a link may have been cut, after which TCP itself tries again as late as the cut was long.
const SILENCE: Duration = Duration::from_secs(5);
/// A buffer that grew beyond this for one large message is given back.
const BUFFER_KEEP_BYTES: usize = 64 << 10;

type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// Connections to servers. Cheap to share; dropping it ends them.
#[derive(Default)]
pub struct Pool {
    connections: DashMap<String, Arc<Mutex<Option<Arc<Connection>>>>>,
    faults: Option<Arc<Faults>>,
    local: Option<Local>,
    tls: Option<Tls>,
    server_users: ServerUsers,
}

impl Pool {
    /// An empty pool.
    pub fn new() -> Pool {
        Pool::default()
    }

    /// A pool whose calls suffer these faults.
    pub fn with_faults(faults: Arc<Faults>) -> Pool {
        Pool { faults: Some(faults), ..Pool::default() }
    }

    /// A pool that reaches one server without a connection, since it is in this process.
    pub fn with_local(local: Local) -> Pool {
        Pool { local: Some(local), ..Pool::default() }
    }

    /// The same pool, with TLS on every connection if there are certificates.
    pub fn with_tls(self, tls: Option<Tls>) -> Pool {
        Pool { tls, ..self }
    }

    /// The certificates that it connects with.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// The same pool; without TLS it talks on loopback only to servers of root and its own user.
    pub fn with_trusted_users_only(self) -> Pool {
        Pool { server_users: ServerUsers::TrustedOnly, ..self }
    }

    /// Sends a request to `host:port` and waits for its answer. After [`RpcError::TimedOut`] and [`RpcError::Disconnected`]
    /// the request may have been carried out.
    pub async fn call(
        &self,
        address: &str,
        request: &RequestMessage,
        timeout: Duration,
    ) -> Result<ResponseMessage, RpcError> {
        let deadline = Deadline::after(timeout);
        let timed_out = || RpcError::TimedOut { address: address.to_string(), waited_ms: deadline.waited_ms() };
        if let Some(local) = self.local.as_ref().filter(|local| local.is_at(address)) {
            return deadline.run(local.call(request.clone())).await.unwrap_or_else(|| Err(timed_out()));
        }
        let body = codec::encode(request);
        let fault = self.faults.as_ref().map_or(Fault::None, |f| f.draw());
        let work = async {
            match fault {
                Fault::Delay(delay) => tokio::time::sleep(delay).await,
                Fault::LoseRequest => std::future::pending().await,
                Fault::None | Fault::LoseAnswer | Fault::Cut => {}
            }
            let connection = self.connection(address).await?;
            connection.call(&body, fault).await
        };
        let frame = deadline.run(work).await.unwrap_or_else(|| Err(timed_out()))?;
        codec::decode(&frame).map_err(|source| RpcError::Damaged { address: address.to_string(), source })
    }

    /// The address's connection, opened if there is none that works.
    async fn connection(&self, address: &str) -> Result<Arc<Connection>, RpcError> {
        let place = match self.connections.get(address) {
            Some(place) => place.clone(),
            None => {
                if self.connections.len() >= CONNECTIONS_MAX {
                    // Addresses come from shard maps, so this many means that most are of the past.
                    self.connections.clear();
                }
                self.connections.entry(address.to_string()).or_default().clone()
            }
        };
        let mut place = place.lock().await;
        if let Some(connection) = place.as_ref().filter(|c| !c.shared.is_closed()) {
            return Ok(connection.clone());
        }
        let connection = Arc::new(Connection::open(address, self.tls.as_ref(), &self.server_users).await?);
        *place = Some(connection.clone());
        Ok(connection)
    }
}

/// An open connection; its two tasks end with it.
struct Connection {
    shared: Arc<Shared>,
    tasks: [AbortHandle; 2],
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

/// What callers and the connection's tasks share.
struct Shared {
    address: String,
    /// Free while `writing` is not set.
    write: Mutex<WriteHalf>,
    state: std::sync::Mutex<State>,
    /// There is something to write, or the connection is closed.
    wake: Notify,
    slots: Semaphore,
}

#[derive(Default)]
struct State {
    next_id: u64,
    waiting: HashMap<u64, oneshot::Sender<Bytes>>,
    /// Frames not yet given to the writing task.
    output: BytesMut,
    /// TLS has taken bytes that the socket has not.
    unflushed: bool,
    /// The writing task has bytes of its own that must leave first.
    writing: bool,
    closed: bool,
    /// For how long calls have waited for answers that did not come, since anything came, and until when that is counted.
    in_vain: Duration,
    counted: Option<Instant>,
}

impl Connection {
    async fn open(address: &str, tls: Option<&Tls>, users: &ServerUsers) -> Result<Connection, RpcError> {
        let failed = |error| cannot_connect(address, error);
        let stream = TcpStream::connect(address).await.map_err(failed)?;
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
        greet(address, &mut read, &mut write).await?;
        if tls.is_none() {
            users.check(address, local, server)?;
        }
        let shared = Arc::new(Shared {
            address: address.to_string(),
            write: Mutex::new(write),
            state: std::sync::Mutex::default(),
            wake: Notify::new(),
            slots: Semaphore::new(REQUESTS_PER_CONNECTION_MAX),
        });
        let reading = tokio::spawn(shared.clone().read_all(read)).abort_handle();
        let writing = tokio::spawn(shared.clone().write_all()).abort_handle();
        Ok(Connection { shared, tasks: [reading, writing] })
    }

    /// Sends a body and waits for the answer's.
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

/// Both sides say that they are Pando, and of which version.
async fn greet(address: &str, read: &mut ReadHalf, write: &mut WriteHalf) -> Result<(), RpcError> {
    let failed = |error| cannot_connect(address, error);
    write.write_all(&frame::hello()).await.map_err(failed)?;
    write.flush().await.map_err(failed)?;
    let mut theirs = [0; frame::HELLO_BYTES];
    if let Err(error) = read.read_exact(&mut theirs).await
        // It is being stopped or has no room, unless something else came.
        && (error.kind() != io::ErrorKind::UnexpectedEof || theirs == [0; frame::HELLO_BYTES])
    {
        return Err(failed(error));
    }
    let address = address.to_string();
    match frame::read_hello(&theirs) {
        Some(frame::VERSION) => Ok(()),
        Some(theirs) => Err(RpcError::Version { address, theirs, ours: frame::VERSION }),
        // What TLS says to those who do not speak it.
        None if frame::is_tls(&theirs) => {
            let why = "it speaks TLS only; connect with certificates (--tls DIR; `pando cert` makes them)".into();
            Err(RpcError::Untrusted { address, why })
        }
        None => Err(RpcError::NotPando { address }),
    }
}

fn cannot_connect(address: &str, source: io::Error) -> RpcError {
    let address = address.to_string();
    match disagreement(&source) {
        Some(why) => RpcError::Untrusted { address, why },
        None => RpcError::Connect { address, source },
    }
}

/// A call in progress; dropped, it is forgotten.
struct Call<'a> {
    answer: Option<oneshot::Receiver<Bytes>>,
    id: u64,
    begun: Instant,
    shared: &'a Shared,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if self.answer.is_some() && self.shared.lock().waiting.remove(&self.id).is_some() {
            self.shared.waited_in_vain(self.begun);
        }
    }
}

impl Shared {
    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().expect("no code panics while it holds this lock")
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

    /// A call that began then has ended without an answer. Heartbeats and the tries of a client wait for less than [`SILENCE`] each.
    fn waited_in_vain(&self, begun: Instant) {
        let (mut state, now) = (self.lock(), Instant::now());
        let from = state.counted.map_or(begun, |counted| counted.max(begun));
        state.in_vain += now.saturating_duration_since(from);
        state.counted = Some(now);
        let is_silent = state.in_vain >= SILENCE;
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

    /// Writes what needs no wait; what does not fit in the socket's buffer, and any error, is for the writing task.
    fn write_now(&self, state: &mut State) {
        let mut write = self.write.try_lock().expect("the writing task has it only while it is writing");
        let mut nobody = Context::from_waker(Waker::noop());
        if let Poll::Ready(Ok(written)) = Pin::new(&mut *write).poll_write(&mut nobody, &state.output) {
            state.output.advance(written);
            state.unflushed = !matches!(Pin::new(&mut *write).poll_flush(&mut nobody), Poll::Ready(Ok(())));
        }
    }

    /// The writing task: takes what has gathered and writes it, until the connection is closed.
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
            (state.in_vain, state.counted) = (Duration::ZERO, Some(Instant::now()));
            loop {
                match frame::take(&mut input) {
                    Ok(Some((id, body))) => {
                        // Nobody waits any more for the answer of a call that timed out.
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
