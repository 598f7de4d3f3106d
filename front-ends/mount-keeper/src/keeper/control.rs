//! Both ends of a keeper's socket. It tells everybody the counts of restarts, and takes `--replace`
//! from root and from the mount's owner.
//!
//! The socket is abstract, and its name ends in a random number, so nobody can take the name first.
//! Invariant: each side checks the other's user before it reads a message.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::Arc;

use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, UnixAddr, sockopt};
use pando_client_fuse::mount_table::{self, Mount};
use pando_process::process::Process;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::Sender;

use super::KeeperEvent;
use super::launch::WorkerCommand;
use crate::keeper_link::MountDescription;
use crate::keeper_link::channel::MessageChannel;
use crate::limits::{KEEPER_ANSWER_TIME_MAX, REPLACE_TIME_MAX, WORKER_OUTAGE_MAX, WORKER_RETRY_PAUSE};

/// The first message on each connection.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct KeeperSummary {
    pub pid: u32,
    pub point: OsString,
    pub cluster: String,
    pub crashes: u64,
    pub replacements: u64,
    /// The end of a sentence about the worker.
    pub last_crash: Option<String>,
}

#[derive(Serialize, Deserialize)]
enum ControlRequest {
    /// Comes with the new program. Without a command, the present one stays.
    Replace(Option<WorkerCommand>),
    /// The answer comes when the mount has ended, and says whether its worker has succeeded.
    WatchEnd,
}

/// The error says why the mount is not replaced.
pub type ReplaceAnswer = Result<(), String>;

pub(super) struct ReplaceRequest {
    pub(super) requester: MessageChannel,
    pub(super) program: File,
    pub(super) command: Option<WorkerCommand>,
}

/// The name of the listening thread, which also begins the name of the socket.
fn name(device_number: &str) -> String {
    format!("pando+{device_number}")
}

fn peer_uid(socket: &UnixStream) -> io::Result<u32> {
    Ok(socket::getsockopt(socket, sockopt::PeerCredentials)?.uid())
}

/// Dropping this ends the socket and its thread. The next mount may get the same device number
/// while this keeper's worker still stores its data.
pub(super) struct ControlSocket(UnixListener);

impl Drop for ControlSocket {
    fn drop(&mut self) {
        socket::shutdown(self.0.as_raw_fd(), socket::Shutdown::Both).ok();
    }
}

pub(super) fn listen(
    mount: &MountDescription,
    summary: Arc<Mutex<KeeperSummary>>,
    events: Sender<KeeperEvent>,
) -> io::Result<ControlSocket> {
    *summary.lock() = KeeperSummary {
        pid: std::process::id(),
        point: mount.point.clone(),
        cluster: mount.cluster.clone(),
        ..KeeperSummary::default()
    };
    let name = name(&mount.device_number);
    let address = SocketAddr::from_abstract_name(format!("{name}/{:x}", RandomState::new().hash_one(0)))?;
    let listener = UnixListener::bind_addr(&address)?;
    let control = ControlSocket(listener.try_clone()?);
    std::thread::Builder::new().name(name).spawn(move || {
        for socket in listener.incoming() {
            let summary = summary.lock().clone();
            match socket.map(|socket| read_request(socket, &summary)) {
                Ok(Ok(request)) => drop(events.blocking_send(request)),
                // Most peers only read the summary.
                Ok(Err(_)) => {}
                // The socket is shut down.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
                Err(_) => std::thread::sleep(WORKER_RETRY_PAUSE),
            }
        }
    })?;
    Ok(control)
}

fn read_request(socket: UnixStream, summary: &KeeperSummary) -> io::Result<KeeperEvent> {
    let may_replace = [0, nix::unistd::geteuid().as_raw()].contains(&peer_uid(&socket)?);
    socket.set_read_timeout(Some(KEEPER_ANSWER_TIME_MAX))?;
    let requester = MessageChannel::new(socket);
    requester.send(summary, &[])?;
    if !may_replace {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    match requester.receive()? {
        (ControlRequest::Replace(command), mut files) => {
            let program = files.pop().ok_or(io::ErrorKind::InvalidInput)?;
            Ok(KeeperEvent::Replace(ReplaceRequest { requester, program, command }))
        }
        (ControlRequest::WatchEnd, _) => Ok(KeeperEvent::WatchEnd(requester)),
    }
}

/// The keeper of a mount, if it is visible in this PID namespace.
pub fn process(mount: &Mount) -> Option<Process> {
    Process::with_thread(mount.owner?, &name(&mount.device)).next()
}

/// The summaries of the mounts that root and this user have made.
pub fn summaries() -> Vec<KeeperSummary> {
    let trusted = [Some(0), Some(nix::unistd::geteuid().as_raw())];
    let mut devices = BTreeSet::new();
    let mut mounts = mount_table::table_of("self").unwrap_or_default();
    mounts.retain(|mount| mount.is_pando() && trusted.contains(&mount.owner) && devices.insert(mount.device.clone()));
    mounts.iter().filter_map(KeeperConnection::open).map(|keeper| keeper.summary).collect()
}

/// A connection to the keeper of a mount.
pub struct KeeperConnection {
    channel: MessageChannel,
    pub summary: KeeperSummary,
}

impl KeeperConnection {
    /// `None` if the mount has no keeper in this network namespace that answers.
    pub fn open(mount: &Mount) -> Option<KeeperConnection> {
        let prefix = format!("{}/", name(&mount.device));
        let sockets = std::fs::read("/proc/net/unix").ok()?;
        let sockets = String::from_utf8_lossy(&sockets);
        let names = sockets.lines().filter_map(|line| Some(line.split_once(" @")?.1));
        let names: BTreeSet<&str> = names.filter(|name| name.starts_with(&prefix)).collect();
        let keepers = names.into_iter().filter_map(|name| KeeperConnection::connect(name, mount.owner?).ok());
        // The keeper of a mount that has just ended may still listen under the same device number.
        keepers.min_by_key(|keeper| keeper.summary.point != mount.point.as_os_str())
    }

    fn connect(name: &str, owner: u32) -> io::Result<KeeperConnection> {
        // A blocking connect would wait for a listener that never accepts.
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let socket = UnixStream::from(socket::socket(AddressFamily::Unix, SockType::Stream, flags, None)?);
        socket::connect(socket.as_raw_fd(), &UnixAddr::new_abstract(name.as_bytes())?)?;
        if peer_uid(&socket)? != owner {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(KEEPER_ANSWER_TIME_MAX))?;
        let channel = MessageChannel::new(socket.try_clone()?);
        let (summary, _) = channel.receive()?;
        socket.set_read_timeout(Some(REPLACE_TIME_MAX + WORKER_OUTAGE_MAX))?;
        Ok(KeeperConnection { channel, summary })
    }

    pub fn watch_end(self) -> Option<MountEnd> {
        self.channel.send(&ControlRequest::WatchEnd, &[]).ok()?;
        Some(MountEnd(self.channel))
    }

    /// Returns when the new worker serves, or has failed.
    pub fn replace(&self, program: &File, command: Option<WorkerCommand>) -> io::Result<ReplaceAnswer> {
        self.channel.send(&ControlRequest::Replace(command), &[program])?;
        Ok(self.channel.receive()?.0)
    }
}

/// The coming result of a mount.
pub struct MountEnd(MessageChannel);

impl MountEnd {
    /// Whether the worker has saved all data. A keeper of 0.3.0 does not say.
    pub fn has_succeeded(&self) -> Option<bool> {
        self.0.receive().ok().map(|(has_succeeded, _)| has_succeeded)
    }
}
