//! What stands between a connection and its first request: TLS where the server has certificates, then the hello.
//!
//! Invariants: at most [`HANDSHAKES_MAX`] connections are at it at a time, the others wait for their turn; turn and handshake
//! together end within [`HELLO_TIMEOUT`]; why a connection is refused is logged once per address and reason.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pando_types::limits::{GUEST_CONNECTIONS_MAX, HANDSHAKES_MAX};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{debug, warn};

use crate::tls::{Role, disagreement};
use crate::{Access, frame, socket_owner};

/// A peer that connects has shown who it is within this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// What has been logged is not logged again for so long, however often it happens.
const TELL_INTERVAL: Duration = Duration::from_secs(600);
/// Most addresses and reasons that are remembered; with more, all are forgotten.
const TOLD_MAX: usize = 1024;

/// A connection, with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// See the module.
pub(super) struct Door {
    access: Access,
    guests: Arc<Semaphore>,
    /// [`HELLO_TIMEOUT`], but in tests.
    patience: Duration,
    turns: Semaphore,
    told: Mutex<HashMap<(IpAddr, String), Instant>>,
}

/// Who is at the other end of a connection.
pub(super) enum Identity {
    /// It has this role, by its certificate or as a trusted user.
    Role(Role),
    /// Another local user, of a server without certificates: it may send public requests only.
    Guest { _slot: OwnedSemaphorePermit },
}

/// Why a connection is not let in.
enum Refusal {
    /// It ended, as those of a program that only looks whether somebody listens do.
    Gone(String),
    /// Somebody has to mend something.
    Wrong(String),
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Refusal {
        disagreement(&error).map_or_else(|| Refusal::Gone(error.to_string()), Refusal::Wrong)
    }
}

impl Door {
    pub fn new(access: Access) -> Door {
        let guests = Arc::new(Semaphore::new(GUEST_CONNECTIONS_MAX));
        Door { access, guests, patience: HELLO_TIMEOUT, turns: Semaphore::new(HANDSHAKES_MAX), told: Mutex::default() }
    }

    /// The connection once it may send requests, and what its peer may ask for.
    pub async fn admit(&self, stream: TcpStream, from: IpAddr) -> Option<(Box<dyn Stream>, Identity)> {
        match tokio::time::timeout(self.patience, self.shake_hands(stream)).await {
            Ok(Ok(admitted)) => return Some(admitted),
            Ok(Err(Refusal::Wrong(why))) => self.tell(from, why),
            Ok(Err(Refusal::Gone(why))) => debug!(%from, why, "a connection ended before its first request"),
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
            Err(_) => Err(Refusal::Wrong(format!("other users have {GUEST_CONNECTIONS_MAX} connections open already"))),
        }
    }

    async fn shake_hands(&self, stream: TcpStream) -> Result<(Box<dyn Stream>, Identity), Refusal> {
        let guest = self.guest(&stream)?;
        let _turn = self.turns.acquire().await.expect("the semaphore is never closed");
        stream.set_nodelay(true)?;
        let (mut stream, identity): (Box<dyn Stream>, Identity) = match &self.access {
            Access::Loopback | Access::Anybody => (Box::new(stream), guest.unwrap_or(Identity::Role(Role::Node))),
            Access::Tls(tls) => {
                let (stream, role) = tls.accept(stream).await?;
                (Box::new(stream), Identity::Role(role))
            }
        };
        let mut theirs = [0; frame::HELLO_BYTES];
        stream.read_exact(&mut theirs).await?;
        let version = frame::read_hello(&theirs);
        let speaks_tls = frame::is_tls(&theirs);
        // A peer that is not Pando is told nothing; one of another version, or with TLS, is told ours, and says so to its user.
        if version.is_some() || speaks_tls {
            stream.write_all(&frame::hello()).await?;
            stream.flush().await?;
        }
        Err(Refusal::Wrong(match version {
            Some(frame::VERSION) => return Ok((stream, identity)),
            Some(version) => format!(
                "it speaks rpc version {version}, this server {}; run the same version of Pando on both sides",
                frame::VERSION
            ),
            None if speaks_tls => "it speaks TLS, and this server has no certificates; give it some ([tls])".into(),
            None => "it is not a Pando client".into(),
        }))
    }

    /// Logs why somebody got less than was asked for.
    pub fn tell(&self, from: IpAddr, why: String) {
        let mut told = self.told.lock().expect("no code panics while it holds this lock");
        if told.len() >= TOLD_MAX {
            told.clear();
        }
        let now = Instant::now();
        let entry = told.entry((from, why));
        if matches!(&entry, Entry::Occupied(last) if now.duration_since(*last.get()) < TELL_INTERVAL) {
            return;
        }
        warn!(%from, why = entry.key().1, "refused a connection or a request");
        entry.insert_entry(now);
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn those_who_say_nothing_take_a_turn_each_and_not_for_long() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let door = Arc::new(Door { patience: Duration::from_secs(1), ..Door::new(Access::Loopback) });
        let mut silent = Vec::new();
        let mut asked = tokio::task::JoinSet::new();
        for _ in 0..HANDSHAKES_MAX + 20 {
            silent.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
            let ((stream, from), door) = (listener.accept().await.unwrap(), door.clone());
            asked.spawn(async move { door.admit(stream, from.ip()).await.is_some() });
        }
        let all_taken = async {
            while door.turns.available_permits() > 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(5), all_taken).await.unwrap();
        while let Some(admitted) = asked.join_next().await {
            assert!(!admitted.unwrap());
        }
        assert_eq!(door.turns.available_permits(), HANDSHAKES_MAX);
    }

    #[test]
    fn what_has_been_told_is_not_told_again_and_not_kept_for_ever() {
        let door = Door::new(Access::Loopback);
        let from = |n: usize| IpAddr::from([10, 0, (n >> 8) as u8, n as u8]);
        for n in 0..3 * TOLD_MAX {
            door.tell(from(n), "why".into());
        }
        assert!(door.told.lock().unwrap().len() <= TOLD_MAX);
        let told = |door: &Door| door.told.lock().unwrap()[&(from(1), "why".to_owned())];
        door.tell(from(1), "why".into());
        let first = told(&door);
        door.tell(from(1), "why".into());
        assert_eq!(told(&door), first);
    }
}
