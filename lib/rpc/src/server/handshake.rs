//! The start of an accepted connection: TLS if the server has certificates, then the hello.
//!
//! Invariants: at most [`HANDSHAKES_MAX`] handshakes run at a time, and other connections wait.
//! Wait and handshake together end within [`HELLO_TIMEOUT`]. A refusal is logged once per address
//! and reason.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pando_types::FormatVersion;
use pando_types::caller::Peer;
use pando_types::limits::{GUEST_CONNECTIONS_MAX, HANDSHAKES_MAX};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{debug, warn};

use crate::hello::{self, Introduction};
use crate::server::Access;
use crate::socket_owner;
use crate::tls::{Role, explain_tls_error};

/// The time in which a new peer must identify itself.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The same refusal is logged at most once in this interval.
const LOG_INTERVAL: Duration = Duration::from_secs(600);
/// The most refusals that are remembered as logged. One more clears the table.
const LOGGED_REFUSALS_MAX: usize = 1024;

/// A connection, with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Runs the handshakes of one server.
pub(super) struct Acceptor {
    access: Access,
    guests: Arc<Semaphore>,
    /// [`HELLO_TIMEOUT`], except in tests.
    timeout: Duration,
    handshakes: Semaphore,
    logged: Mutex<HashMap<(IpAddr, String), Instant>>,
}

/// Who is at the other end of a connection.
pub(super) enum Identity {
    /// A peer with this role, from its certificate or as a trusted user.
    Role(Role),
    /// Another local user, of a server without certificates: it may send public requests only.
    Guest { _slot: OwnedSemaphorePermit },
}

/// A connection after its handshake.
pub(super) struct Admitted {
    pub stream: Box<dyn Stream>,
    pub identity: Identity,
    pub peer: Arc<Peer>,
    pub introduction: Introduction,
    /// The version of all messages on the connection.
    pub version: &'static FormatVersion,
}

/// The reason why a handshake failed.
enum Refusal {
    /// The peer closed the connection, as a port probe does.
    Closed(String),
    /// A misconfiguration that an operator must correct.
    Misconfigured(String),
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Refusal {
        explain_tls_error(&error).map_or_else(|| Refusal::Closed(error.to_string()), Refusal::Misconfigured)
    }
}

impl Acceptor {
    pub fn new(access: Access) -> Acceptor {
        let guests = Arc::new(Semaphore::new(GUEST_CONNECTIONS_MAX));
        Acceptor {
            access,
            guests,
            timeout: HELLO_TIMEOUT,
            handshakes: Semaphore::new(HANDSHAKES_MAX),
            logged: Mutex::default(),
        }
    }

    /// Runs the handshake. Returns `None` if the peer is refused.
    pub async fn admit(&self, stream: TcpStream, from: IpAddr) -> Option<Admitted> {
        match tokio::time::timeout(self.timeout, self.handshake(stream)).await {
            Ok(Ok(admitted)) => return Some(admitted),
            Ok(Err(Refusal::Misconfigured(why))) => self.log_refusal(from, why),
            Ok(Err(Refusal::Closed(why))) => debug!(%from, why, "a connection ended before its first request"),
            Err(_) => debug!(%from, "a connection said nothing in time"),
        }
        None
    }

    /// The peer's identity if it is a guest. A socket whose owner is unknown counts as one.
    fn guest(&self, stream: &TcpStream) -> Result<Option<Identity>, Refusal> {
        if !matches!(self.access, Access::Loopback)
            || socket_owner::peer_uid(stream.local_addr()?, stream.peer_addr()?).is_some_and(socket_owner::is_trusted)
        {
            return Ok(None);
        }
        match self.guests.clone().try_acquire_owned() {
            Ok(slot) => Ok(Some(Identity::Guest { _slot: slot })),
            Err(_) => Err(Refusal::Misconfigured(format!(
                "other users have {GUEST_CONNECTIONS_MAX} connections open already"
            ))),
        }
    }

    async fn handshake(&self, stream: TcpStream) -> Result<Admitted, Refusal> {
        let guest = self.guest(&stream)?;
        let _permit = self.handshakes.acquire().await.expect("the semaphore is never closed");
        stream.set_nodelay(true)?;
        let address = Some(stream.peer_addr()?.ip().to_canonical().to_string());
        let (mut stream, mut role, holder): (Box<dyn Stream>, _, _) = match &self.access {
            Access::Loopback | Access::Anybody => (Box::new(stream), Role::Node, None),
            Access::Tls(tls) => {
                let (stream, holder) = tls.accept(stream).await?;
                (Box::new(stream), holder.as_ref().map_or(Role::Nobody, |holder| holder.role), holder)
            }
        };
        let (introduction, stated) = exchange_hellos(&mut stream).await?;
        let certificate = holder.as_ref().map(|holder| holder.id).filter(|_| role != Role::Node);
        let is_gateway = holder.as_ref().is_some_and(|holder| holder.is_gateway);
        let tenant = holder.and_then(|holder| holder.tenant).or(stated.tenant);
        if tenant.is_some() {
            role = role.min(Role::Client);
        }
        let peer = Arc::new(Peer { host: stated.host, address, tenant, certificate, is_gateway });
        let identity = guest.unwrap_or(Identity::Role(role));
        let version = introduction.common_version().map_err(|why| Refusal::Misconfigured(format!("it {why}")))?;
        Ok(Admitted { stream, identity, peer, introduction, version })
    }

    /// Logs a refusal, unless the same one was logged recently.
    pub fn log_refusal(&self, from: IpAddr, why: String) {
        let mut logged = self.logged.lock();
        if logged.len() >= LOGGED_REFUSALS_MAX {
            logged.clear();
        }
        let now = Instant::now();
        let entry = logged.entry((from, why));
        if matches!(&entry, Entry::Occupied(last) if now.duration_since(*last.get()) < LOG_INTERVAL) {
            return;
        }
        warn!(%from, why = entry.key().1, "refused a connection or a request");
        entry.insert_entry(now);
    }
}

async fn exchange_hellos(stream: &mut Box<dyn Stream>) -> Result<(Introduction, Peer), Refusal> {
    let not_pando = || Refusal::Misconfigured("it is not a Pando client".into());
    let mut theirs = [0; hello::HELLO_BYTES];
    stream.read_exact(&mut theirs).await?;
    // A peer of another version or with TLS gets this server's hello, so that it can explain the
    // problem to its user. Other programs get nothing.
    let refusal = match hello::read_hello(&theirs) {
        Some(hello::VERSION) => None,
        Some(version) => Some(format!("it {}", hello::other_version(version))),
        None if hello::is_tls(&theirs) => {
            Some("it speaks TLS, and this server has no certificates; give it some (`tls` or --tls)".into())
        }
        None => return Err(not_pando()),
    };
    let introduction = if refusal.is_none() { Introduction::OWN.encode() } else { Vec::new() };
    stream.write_all(&[&hello::hello()[..], &introduction].concat()).await?;
    stream.flush().await?;
    if let Some(why) = refusal {
        return Err(Refusal::Misconfigured(why));
    }
    let mut fields = vec![0; stream.read_u8().await?.into()];
    stream.read_exact(&mut fields).await?;
    Introduction::decode(&fields).zip(hello::read_peer(&fields)).ok_or_else(not_pando)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn silent_connections_time_out_and_free_their_slot() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let acceptor = Arc::new(Acceptor { timeout: Duration::from_secs(1), ..Acceptor::new(Access::Loopback) });
        let mut silent = Vec::new();
        let mut asked = tokio::task::JoinSet::new();
        for _ in 0..HANDSHAKES_MAX + 20 {
            silent.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
            let ((stream, from), acceptor) = (listener.accept().await.unwrap(), acceptor.clone());
            asked.spawn(async move { acceptor.admit(stream, from.ip()).await.is_some() });
        }
        let all_taken = async {
            while acceptor.handshakes.available_permits() > 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(5), all_taken).await.unwrap();
        while let Some(admitted) = asked.join_next().await {
            assert!(!admitted.unwrap());
        }
        assert_eq!(acceptor.handshakes.available_permits(), HANDSHAKES_MAX);
    }

    #[test]
    fn refusal_is_logged_once_and_the_table_is_bounded() {
        let acceptor = Acceptor::new(Access::Loopback);
        let from = |n: usize| IpAddr::from([10, 0, (n >> 8) as u8, n as u8]);
        for n in 0..3 * LOGGED_REFUSALS_MAX {
            acceptor.log_refusal(from(n), "why".into());
        }
        assert!(acceptor.logged.lock().len() <= LOGGED_REFUSALS_MAX);
        let logged = |acceptor: &Acceptor| acceptor.logged.lock()[&(from(1), "why".to_owned())];
        acceptor.log_refusal(from(1), "why".into());
        let first = logged(&acceptor);
        acceptor.log_refusal(from(1), "why".into());
        assert_eq!(logged(&acceptor), first);
    }
}
