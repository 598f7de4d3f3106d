//! Receives the requests of one connection, and checks who has sent each.
//!
//! Invariant: a request counts only if the process that has connected has sent it, and still has
//! the rights that it had then.

use std::io::{self, ErrorKind, IoSliceMut};
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, UnixCredentials, getsockopt, recv, recvmsg, sockopt};
use pando_types::caller::User;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::limits::{HELLO_BYTES_MAX, HELLO_TIME_MAX, IDLE_TIME_MAX, REQUEST_BYTES_MAX};
use crate::messages::{self, SocketRequest, violation};
use crate::peer::rights::{ProcessRights, refusal};

/// The mount's end of a connection.
pub(crate) struct SocketPeer {
    pub(crate) stream: UnixStream,
    /// Before squashing.
    pub(crate) user: User,
    pid: libc::pid_t,
    rights: ProcessRights,
    /// The process id and the real ids that came with the first message.
    sender: Option<UnixCredentials>,
}

impl SocketPeer {
    /// Fails unless the process has exactly the rights of `user`. Also returns its first message.
    pub(crate) async fn greet(stream: UnixStream, user: User) -> io::Result<(SocketPeer, SocketRequest)> {
        let pid = getsockopt(&stream, sockopt::PeerCredentials)?.pid();
        let rights = ProcessRights::open(&pid.to_string())?;
        rights.check_namespace()?;
        let mut peer = SocketPeer { stream, user, pid, rights, sender: None };
        let hello = peer.receive_within(HELLO_BYTES_MAX, HELLO_TIME_MAX).await?;
        // A request from before `rights` was opened could be that of a process that has ended, and
        // whose id now belongs to another.
        let pending = recv(peer.stream.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT);
        if pending != Err(Errno::EAGAIN) {
            return Err(violation("the caller has not waited for the mount's greeting"));
        }
        Ok((peer, hello))
    }

    pub(crate) async fn receive(&mut self) -> io::Result<SocketRequest> {
        self.receive_within(REQUEST_BYTES_MAX, IDLE_TIME_MAX).await
    }

    async fn receive_within(&mut self, bytes_max: usize, wait: Duration) -> io::Result<SocketRequest> {
        let receiving = async {
            let mut header = [0; 4];
            self.read_exact(&mut header).await?;
            let mut message = messages::buffer_for(header, bytes_max)?;
            self.read_exact(&mut message).await?;
            SocketRequest::decode(&message)
        };
        let request = timeout(wait, receiving).await??;
        if self.rights.user()? != self.user {
            return Err(refusal("the process has changed its user or groups"));
        }
        // Only root loses rights when it enters a user namespace.
        if self.user.is_root() {
            self.rights.check_namespace()?;
        }
        Ok(request)
    }

    async fn read_exact(&mut self, mut buffer: &mut [u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            let read = || read_with_sender(&self.stream, buffer);
            let (count, sender) = self.stream.async_io(Interest::READABLE, read).await?;
            if sender.pid() != self.pid || *self.sender.get_or_insert(sender) != sender {
                return Err(refusal("another process or user has taken over the connection"));
            }
            buffer = &mut buffer[count..];
        }
        Ok(())
    }
}

/// The kernel never joins the bytes of two senders in one read. The socket needs `SO_PASSCRED`.
fn read_with_sender(stream: &UnixStream, buffer: &mut [u8]) -> io::Result<(usize, UnixCredentials)> {
    let mut control = nix::cmsg_space!(UnixCredentials);
    let mut buffers = [IoSliceMut::new(buffer)];
    let message = recvmsg::<()>(stream.as_raw_fd(), &mut buffers, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
    if message.bytes == 0 {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    match message.cmsgs()?.next() {
        Some(ControlMessageOwned::ScmCredentials(sender)) => Ok((message.bytes, sender)),
        _ => Err(violation("a message has no sender")),
    }
}
