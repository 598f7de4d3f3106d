//! Connections between the members of a cache group, which are clients at both ends.
//!
//! Not here: their messages, and which certificates are members (the crate `client`). Invariant:
//! without TLS, another user of this machine is refused at either end.

use std::io;
use std::net::SocketAddr;

use pando_tasks::BurstReader;
use pando_types::withdrawn::CertificateId;
use tokio::io::{AsyncRead, AsyncWrite, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::Receiver;
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

use crate::server::Access;
use crate::socket_owner::{is_trusted, peer_uid};
use crate::tls::Role;
use crate::tls::holder::CertificateHolder;

/// The bytes that are encrypted for one system call.
pub const TLS_WRITE_BYTES: usize = 256 << 10;

pub trait MemberStream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> MemberStream for S {}

/// The connections in memory by which a simulation replaces a member's sockets.
pub trait MemberNetwork: Send + Sync {
    /// Also returns the address at which the others reach this member.
    fn listen(&self) -> (MemberListener, SocketAddr);
    fn connect(&self, address: SocketAddr) -> io::Result<MemberLink>;
}

pub enum MemberListener {
    Socket(TcpListener),
    Simulated(Receiver<(MemberLink, SocketAddr)>),
}

/// A connection that [`MemberLink::accept`] has yet to check.
pub struct IncomingLink(MemberLink);

impl MemberListener {
    pub async fn next(&mut self) -> io::Result<(IncomingLink, SocketAddr)> {
        let (link, from) = match self {
            MemberListener::Socket(listener) => {
                let (stream, from) = listener.accept().await?;
                (MemberLink { stream: Either::Left(stream), certificate: None }, from)
            }
            MemberListener::Simulated(links) => links.recv().await.ok_or(io::ErrorKind::NotConnected)?,
        };
        Ok((IncomingLink(link), from))
    }
}

pub struct MemberLink {
    pub stream: Either<TcpStream, Box<dyn MemberStream>>,
    /// That of the other end, as in [`pando_types::caller::Peer::certificate`].
    pub certificate: Option<CertificateId>,
}

impl MemberLink {
    /// [`MemberLink::check_user`] must follow the first answer. A socket has no owner before that.
    pub async fn connect(address: SocketAddr, access: &Access) -> io::Result<MemberLink> {
        if matches!(access, Access::Loopback) && !address.ip().is_loopback() {
            return Err(refusal("it is on another machine, which needs --tls or --cache-allow-remote"));
        }
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        match access {
            Access::Tls(tls) => MemberLink::secured(tls.connect_to_member(BurstReader::new(stream)).await?.into()),
            Access::Loopback | Access::Anybody => Ok(MemberLink { stream: Either::Left(stream), certificate: None }),
        }
    }

    pub async fn accept(IncomingLink(link): IncomingLink, access: &Access) -> io::Result<MemberLink> {
        let Either::Left(stream) = link.stream else { return Ok(link) };
        stream.set_nodelay(true)?;
        if let Access::Tls(tls) = access {
            return MemberLink::secured(tls.accept(stream).await?.0.into());
        }
        let link = MemberLink { stream: Either::Left(stream), certificate: None };
        link.check_user(access)?;
        Ok(link)
    }

    /// The two ends of a simulated connection.
    pub fn pair(buffer_bytes: usize) -> [MemberLink; 2] {
        <[_; 2]>::from(duplex(buffer_bytes))
            .map(|end| MemberLink { stream: Either::Right(Box::new(end)), certificate: None })
    }

    fn secured(mut stream: TlsStream<impl MemberStream + 'static>) -> io::Result<MemberLink> {
        match &mut stream {
            TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(Some(TLS_WRITE_BYTES)),
            TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(Some(TLS_WRITE_BYTES)),
        }
        let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let holder = shown.and_then(CertificateHolder::of).ok_or_else(|| refusal("its certificate is malformed"))?;
        let certificate = if holder.role == Role::Node { None } else { Some(holder.id) };
        Ok(MemberLink { stream: Either::Right(Box::new(stream)), certificate })
    }

    /// The socket, if bytes may be written to it as they are.
    pub fn plain(&self) -> Option<&TcpStream> {
        if let Either::Left(stream) = &self.stream { Some(stream) } else { None }
    }

    /// Refuses a local process of a user other than root and this one.
    pub fn check_user(&self, access: &Access) -> io::Result<()> {
        let Some(stream) = self.plain() else { return Ok(()) };
        let local = stream.local_addr()?;
        let peer = stream.peer_addr()?;
        let is_remote = peer.ip() != local.ip() && !peer.ip().to_canonical().is_loopback();
        match peer_uid(local, peer) {
            Some(uid) if is_trusted(uid) => Ok(()),
            None if is_remote && matches!(access, Access::Anybody) => Ok(()),
            None => Err(refusal("its user is unknown: it has hung up, or is on another machine")),
            Some(_) => Err(refusal("it is run by another user; run all members as one user, or with --tls")),
        }
    }
}

pub fn refusal(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}
