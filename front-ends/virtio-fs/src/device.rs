//! The device process: accepts one hypervisor and one daemon at a time, and connects the two.
//!
//! Invariant: the process ends, and removes its sockets, when it has neither of them.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use nix::sys::stat::{Mode, umask};
use parking_lot::Mutex;
use vhost::vhost_user::Listener;
use vhost_user_backend::VhostUserDaemon;
use vm_memory::{GuestMemoryAtomic, GuestMemoryMmap};

use crate::backend::FsBackend;
use crate::error::VirtioError;
use crate::limits::{CONTENT_BYTES_MAX, HEADER_BYTES_MAX, IDLE_TIME_MAX, RETRY_PAUSE, START_TIME_MAX, TICK};
use crate::link::{Greeting, Link, link_path};
use crate::relay::Relay;

/// Runs the device process of a socket. Only [`crate::Daemon`] starts it.
pub fn run_device(socket: &Path) -> Result<(), VirtioError> {
    // Whoever can connect to the socket has all rights of the guest.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let link_path = link_path(socket);
    let hypervisors = Listener::new(socket, true).map_err(io::Error::other).map_err(VirtioError::at(socket))?;
    let daemons = Link::listen(&link_path).map_err(VirtioError::at(&link_path))?;
    let (relay, has_guest) = (Arc::<Mutex<Relay>>::default(), Arc::<AtomicBool>::default());
    let shared = (relay.clone(), has_guest.clone());
    std::thread::spawn(move || serve_hypervisors(hypervisors, &shared.0, &shared.1));
    let mut deadline = Instant::now() + START_TIME_MAX;
    while Instant::now() < deadline {
        if daemons.wait(TICK, false) {
            serve_daemon(Arc::new(daemons.accept().map_err(VirtioError::at(&link_path))?), &relay);
        } else if !has_guest.load(Ordering::Acquire) {
            continue;
        }
        deadline = Instant::now() + IDLE_TIME_MAX;
    }
    // The link goes last: a daemon starts the next device process once it cannot connect.
    let _ = std::fs::remove_file(socket);
    std::fs::remove_file(&link_path).map_err(VirtioError::at(&link_path))
}

fn serve_hypervisors(mut listener: Listener, relay: &Arc<Mutex<Relay>>, has_guest: &AtomicBool) {
    loop {
        if let Err(error) = serve_hypervisor(&mut listener, relay, has_guest) {
            tracing::warn!(%error, "cannot accept a hypervisor");
            std::thread::sleep(RETRY_PAUSE);
        }
        has_guest.store(false, Ordering::Release);
    }
}

fn serve_hypervisor(
    listener: &mut Listener,
    relay: &Arc<Mutex<Relay>>,
    has_guest: &AtomicBool,
) -> vhost_user_backend::Result<()> {
    let memory = GuestMemoryAtomic::new(GuestMemoryMmap::new());
    let backend = Arc::new(FsBackend::new(relay.clone(), memory.clone()));
    let mut connection = VhostUserDaemon::new("vhost-user".into(), backend.clone(), memory)?;
    connection.start(listener)?;
    has_guest.store(true, Ordering::Release);
    if let Err(reason) = connection.wait() {
        tracing::info!(%reason, "the hypervisor has disconnected");
    }
    // This waits for the thread that takes requests from the queues.
    drop(connection);
    backend.disconnect();
    Ok(())
}

/// Returns when the link has ended and all its replies have been passed on.
fn serve_daemon(link: Arc<Link>, relay: &Mutex<Relay>) {
    let mut buffer = vec![0; CONTENT_BYTES_MAX + HEADER_BYTES_MAX];
    let greeting = link.wait(START_TIME_MAX, false).then(|| Greeting::decode(link.receive(&mut buffer)?));
    let Some(mut greeting) = greeting.flatten() else { return };
    greeting.content_bytes = greeting.content_bytes.min(link.enlarge());
    if !relay.lock().attach(link.clone(), greeting) {
        return;
    }
    let (mut checked, mut is_congested) = (Instant::now(), false);
    loop {
        let has_message = link.wait(TICK, is_congested);
        let message = match has_message.then(|| link.receive(&mut buffer)) {
            Some(None) => return relay.lock().detach(),
            message => message.flatten(),
        };
        let mut relay = relay.lock();
        match message {
            Some(message) => relay.receive(message),
            None => relay.send_all(),
        }
        if checked.elapsed() >= TICK {
            relay.check_deadlines();
            checked = Instant::now();
        }
        is_congested = relay.is_congested();
    }
}
