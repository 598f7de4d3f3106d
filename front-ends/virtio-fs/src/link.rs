//! The link between the daemon and the device process: a socket that keeps message boundaries.
//!
//! A link begins with the daemon's [`Greeting`] and one byte that accepts it. Then it carries one
//! FUSE session, from `FUSE_INIT` to `FUSE_DESTROY`.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{self, AddressFamily, Backlog, MsgFlags, SockFlag, SockType, UnixAddr, sockopt};

use crate::error::VirtioError;
use crate::limits::{CONTENT_BYTES_MAX, CONTENT_BYTES_MIN, HEADER_BYTES_MAX};
use crate::wire::ErrorNumber;

/// A reply with `unique` 0 and this error says that the daemon wants to stop.
pub(crate) const STOPPING: ErrorNumber = 1001;

/// The first words of a greeting. A device process may be older than the daemon.
const PROTOCOL: &str = "pando-virtio-1";

/// The first message of a daemon.
#[derive(Clone, Default)]
pub(crate) struct Greeting {
    /// Identifies the cluster and the root directory.
    pub(crate) tree: String,
    /// The most content that the daemon can send in one message.
    pub(crate) content_bytes: usize,
    /// How long a guest may wait for a file lock.
    pub(crate) lock_wait: Duration,
}

impl Greeting {
    pub(crate) fn encode(&self) -> String {
        format!("{PROTOCOL} {} {} {}", self.tree, self.content_bytes, self.lock_wait.as_millis())
    }

    pub(crate) fn decode(message: &[u8]) -> Option<Greeting> {
        let words: Vec<&str> = str::from_utf8(message).ok()?.split(' ').collect();
        let [PROTOCOL, tree, content_bytes, lock_wait_ms, ..] = words[..] else { return None };
        let lock_wait = Duration::from_millis(lock_wait_ms.parse().ok()?);
        Some(Greeting { tree: tree.into(), content_bytes: content_bytes.parse().ok()?, lock_wait })
    }
}

/// The path of a file that belongs to the socket.
pub(crate) fn beside(socket: &Path, suffix: &str) -> PathBuf {
    let mut path = socket.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// The path at which the device process of a socket waits for daemons.
pub(crate) fn link_path(socket: &Path) -> PathBuf {
    beside(socket, ".link")
}

/// Refuses a path at which a new socket would replace something that is not a socket.
pub(crate) fn check_replaceable(path: &Path) -> Result<(), VirtioError> {
    match path.symlink_metadata() {
        Ok(found) if !found.file_type().is_socket() => Err(VirtioError::NotASocket(path.to_owned())),
        _ => Ok(()),
    }
}

/// One end of a link, or the socket that accepts links.
pub(crate) struct Link(OwnedFd);

impl Link {
    fn unconnected() -> io::Result<Link> {
        Ok(Link(socket::socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None)?))
    }

    pub(crate) fn listen(path: &Path) -> io::Result<Link> {
        let (listener, _) = (Link::unconnected()?, std::fs::remove_file(path));
        socket::bind(listener.0.as_raw_fd(), &UnixAddr::new(path)?)?;
        socket::listen(&listener.0, Backlog::new(4)?)?;
        Ok(listener)
    }

    pub(crate) fn accept(&self) -> io::Result<Link> {
        Ok(Link(socket::accept4(&self.0, SockFlag::SOCK_CLOEXEC)?))
    }

    pub(crate) fn connect(path: &Path) -> io::Result<Link> {
        let link = Link::unconnected()?;
        socket::connect(link.0.as_raw_fd(), &UnixAddr::new(path)?)?;
        Ok(link)
    }

    /// Enlarges the buffer as far as allowed. Returns the content that one message can then carry.
    pub(crate) fn enlarge(&self) -> usize {
        let wanted = 4 * CONTENT_BYTES_MAX;
        let _ = socket::setsockopt(&self.0, sockopt::SndBufForce, &wanted)
            .or_else(|_| socket::setsockopt(&self.0, sockopt::SndBuf, &wanted));
        match socket::getsockopt(&self.0, sockopt::SndBuf) {
            Ok(bytes) if bytes > CONTENT_BYTES_MAX + 2 * HEADER_BYTES_MAX => CONTENT_BYTES_MAX,
            _ => CONTENT_BYTES_MIN,
        }
    }

    /// Waits for a message, a connection or the end. With `or_room` it also ends when a message can
    /// be sent. Returns whether there is something to read.
    pub(crate) fn wait(&self, timeout: Duration, or_room: bool) -> bool {
        let events = if or_room { PollFlags::POLLIN | PollFlags::POLLOUT } else { PollFlags::POLLIN };
        let mut polled = [PollFd::new(self.0.as_fd(), events)];
        let _ = poll(&mut polled, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX));
        polled[0].revents().is_some_and(|events| !events.difference(PollFlags::POLLOUT).is_empty())
    }

    /// Waits for the next message. `None` at the end of the link.
    pub(crate) fn receive<'a>(&self, buffer: &'a mut [u8]) -> Option<&'a mut [u8]> {
        self.receive_with(buffer, MsgFlags::empty()).map(|length| &mut buffer[..length])
    }

    /// Waits for the next message and leaves it there. False at the end of the link.
    pub(crate) fn has_message(&self) -> bool {
        self.receive_with(&mut [0], MsgFlags::MSG_PEEK).is_some()
    }

    fn receive_with(&self, buffer: &mut [u8], flags: MsgFlags) -> Option<usize> {
        loop {
            match socket::recv(self.0.as_raw_fd(), buffer, flags) {
                // A peer that dies with unread messages causes one ECONNRESET, before its own.
                Err(nix::Error::EINTR | nix::Error::ECONNRESET) => {}
                received => return received.ok().filter(|length| *length > 0),
            }
        }
    }

    /// Sends a whole message, and waits for room.
    pub(crate) fn send(&self, message: &[u8]) -> io::Result<()> {
        Ok(socket::send(self.0.as_raw_fd(), message, MsgFlags::MSG_NOSIGNAL).map(drop)?)
    }

    /// Sends a whole message at once, or nothing.
    pub(crate) fn try_send(&self, message: &[u8]) -> bool {
        socket::send(self.0.as_raw_fd(), message, MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT).is_ok()
    }

    pub(crate) fn shut_down(&self, direction: socket::Shutdown) {
        let _ = socket::shutdown(self.0.as_raw_fd(), direction);
    }

    pub(crate) fn descriptor(&self) -> io::Result<OwnedFd> {
        self.0.try_clone()
    }
}
