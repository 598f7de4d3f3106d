//! The caller's end of the socket. It blocks, and needs no runtime and no thread.
//!
//! Invariants: the ticket is sent only to the user that the mount has named. After an error the
//! connection must be dropped.

use std::fs::File;
use std::io::{self, ErrorKind, IoSliceMut, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;

use nix::sys::socket::{ControlMessageOwned, MsgFlags, getsockopt, recvmsg, sockopt};
use nix::unistd::{getegid, geteuid, getpid, gettid};
use pando_client::path::Shortcut;
use pando_types::caller::User;
use pando_types::level::FeatureLevel;
use serde_bytes::ByteBuf;

use crate::limits::{ANSWER_BYTES_MAX, HELLO_BYTES_MAX, RANGE_BYTES_MAX, WAIT_INTERVAL};
use crate::messages::questions::{MountCertificates, StatusAnswer, decode_status};
use crate::messages::{self, FileStatus, ListedPage, ListingStart, PathRange, SocketAnswer, SocketRequest, violation};
use crate::peer::rights::{ProcessRights, refusal, thread_user};
use crate::ticket::SocketTicket;

/// The extended attribute in which a mount gives its ticket.
const TICKET_ATTRIBUTE: &str = "system.pando.socket";

/// Is asked while the mount is silent. If it returns false, the call fails with `Interrupted`. The
/// mount's own deadlines limit the wait otherwise, as for a system call.
pub type KeepWaiting<'a> = &'a dyn Fn() -> bool;

/// A connection to a mount. Paths start at the directory of its ticket.
pub struct SocketConnection {
    stream: UnixStream,
    window: File,
    user: User,
}

impl SocketConnection {
    /// Gets the ticket of a directory from its mount, and connects with it.
    pub fn to_mount(directory: &Path, keep_waiting: KeepWaiting) -> io::Result<SocketConnection> {
        let mut value = [0; HELLO_BYTES_MAX];
        let length = rustix::fs::getxattr(directory, TICKET_ATTRIBUTE, &mut value[..])
            .map_err(|_| io::Error::other("the mount offers no socket"))?;
        let ticket = SocketTicket::parse(&String::from_utf8_lossy(&value[..length]))
            .ok_or_else(|| io::Error::other("the mount has another version than this package"))?;
        SocketConnection::open(&ticket, keep_waiting)
    }

    /// Connects as the effective user of this thread. Fails if the thread's rights are not just
    /// those of its user and groups, as does a request after they have changed.
    fn open(ticket: &SocketTicket, keep_waiting: KeepWaiting) -> io::Result<SocketConnection> {
        let user = ProcessRights::open("thread-self")?.user()?;
        let stream = UnixStream::connect_addr(&SocketAddr::from_abstract_name(&ticket.address)?)?;
        if getsockopt(&stream, sockopt::PeerCredentials)?.uid() != ticket.listener_uid {
            return Err(refusal("the socket does not belong to the mount's user"));
        }
        stream.set_read_timeout(Some(WAIT_INTERVAL))?;
        stream.set_write_timeout(Some(WAIT_INTERVAL))?;
        send(&stream, &SocketRequest::Hello(ticket.to_string()), keep_waiting)?;
        let window = patiently(|| receive_descriptor(&stream), keep_waiting)?;
        Ok(SocketConnection { stream, window, user })
    }

    /// At most [`crate::PATHS_PER_REQUEST_MAX`] paths.
    pub fn stat(&mut self, paths: &[ByteBuf], keep_waiting: KeepWaiting) -> io::Result<Vec<Shortcut<FileStatus>>> {
        match self.ask(&SocketRequest::Stat(paths.to_vec()), keep_waiting)? {
            SocketAnswer::Stat(statuses) if statuses.len() == paths.len() => Ok(statuses),
            _ => Err(wrong_answer()),
        }
    }

    /// At most [`crate::DIRECTORIES_PER_REQUEST_MAX`] directories.
    pub fn list(
        &mut self,
        starts: &[ListingStart],
        keep_waiting: KeepWaiting,
    ) -> io::Result<Vec<Shortcut<ListedPage>>> {
        match self.ask(&SocketRequest::List(starts.to_vec()), keep_waiting)? {
            SocketAnswer::List(pages) if pages.len() == starts.len() => Ok(pages),
            _ => Err(wrong_answer()),
        }
    }

    /// At most [`crate::PATHS_PER_REQUEST_MAX`] ranges.
    pub fn read(&mut self, ranges: &[PathRange], keep_waiting: KeepWaiting) -> io::Result<Vec<Shortcut<Vec<u8>>>> {
        let (mut results, mut request) = (Vec::new(), SocketRequest::Read(ranges.to_vec()));
        while results.len() < ranges.len() {
            let SocketAnswer::Read(lengths) = self.ask(&request, keep_waiting)? else { return Err(wrong_answer()) };
            if lengths.is_empty() || results.len() + lengths.len() > ranges.len() {
                return Err(wrong_answer());
            }
            let mut at = 0;
            for length in lengths {
                let length_max = ranges[results.len()].length.min(RANGE_BYTES_MAX);
                results.push(match length {
                    Some(Ok(length)) if u64::from(length) > length_max => return Err(wrong_answer()),
                    Some(Ok(length)) => {
                        let mut bytes = vec![0; length as usize];
                        self.window.read_exact_at(&mut bytes, at)?;
                        at += u64::from(length);
                        Some(Ok(bytes))
                    }
                    Some(Err(error)) => Some(Err(error)),
                    None => None,
                });
            }
            request = SocketRequest::More;
        }
        Ok(results)
    }

    pub fn certificates(&mut self, keep_waiting: KeepWaiting) -> io::Result<MountCertificates> {
        let listener_uid = getsockopt(&self.stream, sockopt::PeerCredentials)?.uid();
        match self.ask(&SocketRequest::Certificates, keep_waiting)? {
            SocketAnswer::Certificates(certificates) => Ok(certificates.if_trusted(listener_uid, self.user.uid)),
            _ => Err(wrong_answer()),
        }
    }

    pub fn status(&mut self, keep_waiting: KeepWaiting) -> io::Result<StatusAnswer> {
        match self.ask(&SocketRequest::Status(FeatureLevel::NEWEST), keep_waiting)? {
            SocketAnswer::Status(level, bytes) => decode_status(level, &bytes),
            _ => Err(wrong_answer()),
        }
    }

    /// Sends a query of Data Insight, and returns the stream of its answer. Closing that ends it.
    pub fn query(self, request: Vec<u8>, keep_waiting: KeepWaiting) -> io::Result<UnixStream> {
        send(&self.stream, &SocketRequest::Query(request.into()), keep_waiting)?;
        Ok(self.stream)
    }

    fn ask(&self, request: &SocketRequest, keep_waiting: KeepWaiting) -> io::Result<SocketAnswer> {
        // Each thread has rights of its own, and the mount sees only those of the main thread. A
        // mount of 0.2.0 notices no change at all.
        let has_other_ids = geteuid().as_raw() != self.user.uid || getegid().as_raw() != self.user.gid;
        if has_other_ids || (gettid() != getpid() && thread_user()? != self.user) {
            return Err(refusal("the thread has changed its user or groups"));
        }
        send(&self.stream, request, keep_waiting)?;
        let mut header = [0; 4];
        self.receive(&mut header, keep_waiting)?;
        let mut message = messages::buffer_for(header, ANSWER_BYTES_MAX)?;
        self.receive(&mut message, keep_waiting)?;
        messages::decode(&message)
    }

    fn receive(&self, mut buffer: &mut [u8], keep_waiting: KeepWaiting) -> io::Result<()> {
        while !buffer.is_empty() {
            match patiently(|| (&self.stream).read(buffer), keep_waiting)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => buffer = &mut buffer[count..],
            }
        }
        Ok(())
    }
}

fn send(mut stream: &UnixStream, request: &SocketRequest, keep_waiting: KeepWaiting) -> io::Result<()> {
    let (frame, mut sent) = (request.encode()?, 0);
    while sent < frame.len() {
        sent += patiently(|| stream.write(&frame[sent..]), keep_waiting)?;
    }
    Ok(())
}

/// Repeats a call that has timed out or was interrupted by a signal.
fn patiently<T>(mut call: impl FnMut() -> io::Result<T>, keep_waiting: KeepWaiting) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            result => return result,
        }
        if !keep_waiting() {
            return Err(ErrorKind::Interrupted.into());
        }
    }
}

fn receive_descriptor(stream: &UnixStream) -> io::Result<File> {
    let (mut byte, mut control) = ([0], nix::cmsg_space!(RawFd));
    let mut buffers = [IoSliceMut::new(&mut byte)];
    let message = recvmsg::<()>(stream.as_raw_fd(), &mut buffers, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
    let mut files = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(descriptors) = control {
            // SAFETY: the kernel has just created these descriptors, and nothing else owns them.
            files.extend(descriptors.into_iter().map(|descriptor| unsafe { File::from_raw_fd(descriptor) }));
        }
    }
    files.pop().ok_or_else(|| io::Error::new(ErrorKind::ConnectionRefused, "the mount has refused the connection"))
}

fn wrong_answer() -> io::Error {
    violation("the mount's answer does not fit the request")
}
