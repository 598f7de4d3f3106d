//! Passes a live FUSE connection from one process to the next.
//!
//! Not here: keeping the descriptor between the two (`pando_mount_keeper`), and restoring the file
//! system (`pando-vfs`). Invariant: a successor uses the features that the first process has agreed
//! on with the kernel.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use fuser::{Config, Session, SessionACL};
use nix::errno::Errno;
use pando_client::StoredFiles;
use pando_client::mount_state::MountState;
use pando_client::time_scale::scaled;
use pando_tasks::Dependency;
use pando_types::InodeId;
use pando_vfs::{InheritedInodes, KERNEL_ROOT, MountRestarts};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use crate::adapter::Adapter;
use crate::features::{KernelOffer, Negotiation};
use crate::gate::ClosedGate;
use crate::held_requests::RequestHolder;
use crate::mount_options::loop_threads;
use crate::{notifier, unanswered};

/// A hand-over is given up after this time.
const HAND_OVER_TIME_MAX: Duration = Duration::from_secs(30);
/// Requests are held back for this long at a time. The successor needs the rest of two seconds.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The requests that were held back run for this long before the next pause. It is short, so that
/// writers add fewer bytes than a pause uploads.
const RESUME_TIME: Duration = Duration::from_millis(30);
const QUIET_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// About a quarter of a second.
const DROPS_PER_THREAD_MAX: usize = 1 << 17;

/// What the first process of a mount has settled with the kernel.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KernelConnection {
    pub(crate) root: InodeId,
    pub(crate) offer: KernelOffer,
    pub(crate) negotiation: Negotiation,
    /// As `major:minor`.
    pub device_number: Option<String>,
}

/// A mount whose last process has ended.
pub struct InheritedMount {
    pub(crate) connection: KernelConnection,
    pub(crate) device: File,
    pub(crate) restarts: MountRestarts,
    inodes: InheritedInodes,
    dropping: Vec<JoinHandle<()>>,
    holder: Option<RequestHolder>,
    /// The client must connect with this.
    pub state: MountState,
}

impl InheritedMount {
    /// Also starts to drop the attributes that the kernel has cached, which stops path walks.
    /// That needs no server, and the leases of the last process end within seconds.
    pub fn open(
        connection: KernelConnection,
        device: File,
        state: File,
        restarts: MountRestarts,
    ) -> io::Result<InheritedMount> {
        let state = MountState::open_after_crashes(state, restarts.crashes)?;
        notifier::drop_attributes(&device, KERNEL_ROOT);
        let shared_device = Arc::new(device.try_clone()?);
        let mut dropping = Vec::new();
        let inodes = InheritedInodes::take(&state, |cached| dropping = start_dropping(&shared_device, &cached));
        let inodes = inodes.map_err(io::Error::other)?;
        let kernel_resends = connection.negotiation.wanted.resend && connection.offer.has_resend();
        let holder = kernel_resends.then(|| RequestHolder::start(shared_device));
        Ok(InheritedMount { connection, device, restarts, inodes, dropping, holder, state })
    }

    /// fuser starts a session only with a `FUSE_INIT`, which the kernel sends once. So it gets one
    /// through a socket, and the device then takes the place of that socket.
    pub(crate) fn session(&self, adapter: Adapter, config: Config) -> io::Result<Session<Adapter>> {
        let (mut kernel, socket) = UnixStream::pair()?;
        kernel.write_all(&self.connection.offer.as_request())?;
        let session = Session::from_fd(adapter, socket.into(), SessionACL::All, config)?;
        // SAFETY: the session keeps owning its descriptor, and no thread uses it yet.
        Errno::result(unsafe { libc::dup3(self.device.as_raw_fd(), session.as_fd().as_raw_fd(), libc::O_CLOEXEC) })?;
        Ok(session)
    }

    /// Restores the file system. Afterwards the session must run.
    pub(crate) async fn restore(&mut self, adapter: &Adapter) -> io::Result<()> {
        adapter.fs.inherit_kernel_caches(std::mem::take(&mut self.inodes)).map_err(io::Error::other)?;
        for thread in self.dropping.drain(..) {
            spawn_blocking(move || thread.join().expect("a notification does not panic")).await?;
        }
        adapter.fs.take_over(self.restarts).await.map_err(io::Error::other)?;
        if let Some(local_copies) = adapter.fs.local_copies() {
            adapter.backings.inherit(local_copies).map_err(io::Error::other)?;
        }
        if let Some(holder) = self.holder.take() {
            holder.finish(&adapter.fs).await?;
        }
        if adapter.gate.kernel_resends() {
            unanswered::resend(&self.device)?;
        } else {
            adapter.gate.save_latest(unanswered::fail(&self.device, &self.state)?);
        }
        self.state.finish_take_over();
        Ok(())
    }
}

/// Each inode takes a system call of about 2 µs, and there may be a million. No runtime runs yet.
fn start_dropping(device: &Arc<File>, inodes: &[InodeId]) -> Vec<JoinHandle<()>> {
    let mut threads = Vec::new();
    for part in inodes.chunks(DROPS_PER_THREAD_MAX).map(<[InodeId]>::to_vec) {
        let device = device.clone();
        threads.push(thread::spawn(move || part.iter().for_each(|inode| notifier::drop_attributes(&device, inode.0))));
    }
    threads
}

/// While this lives, the process can be killed, and no program notices. Dropping it serves on.
pub struct PausedMount {
    // Dropped first: no write may come while the files count as stored.
    _files: StoredFiles,
    _gate: ClosedGate,
}

/// Stores all written bytes, and holds back the requests that could add more.
pub(crate) async fn pause(adapter: &Adapter, mountpoint: &Path) -> Result<PausedMount, String> {
    let client = adapter.fs.client();
    if !client.mount_state().is_complete() {
        return Err("the mount's state was too large to be saved".into());
    }
    // The successor drops the pages that are left.
    timeout_at(Instant::now() + scaled(HAND_OVER_TIME_MAX), adapter.fs.drop_mapped_pages()).await.ok();
    let deadline = Instant::now() + scaled(HAND_OVER_TIME_MAX);
    let slow_store = "the written bytes are not stored in time";
    timeout_at(deadline, client.store_buffers()).await.map_err(|_| slow_store)?.map_err(|error| error.detail)?;
    loop {
        let pause_end = Instant::now() + PAUSE_MAX;
        let gate = adapter.gate.close();
        if !adapter.gate.kernel_resends() {
            wake_threads(mountpoint);
        }
        while !gate.is_quiet() && Instant::now() < pause_end {
            sleep(QUIET_POLL_INTERVAL).await;
        }
        let obstacle = if gate.is_quiet() {
            match timeout_at(pause_end, client.hand_over()).await {
                Ok(files) => return Ok(PausedMount { _files: files.map_err(|error| error.detail)?, _gate: gate }),
                Err(_) => slow_store,
            }
        } else if adapter.gate.kernel_resends() {
            "a call waits for the servers, the store or a limit"
        } else {
            "a call waits, perhaps for a file lock, and Linux before 6.9 cannot pass it on"
        };
        drop(gate);
        if Instant::now() >= deadline {
            return Err(obstacle.into());
        }
        sleep(RESUME_TIME).await;
    }
}

/// Completes when the written bytes cannot be stored, and the kernel can repeat the waiting calls.
pub(crate) async fn wait_for_store_outage(adapter: &Adapter) {
    let waits = adapter.fs.client().waits();
    while !adapter.gate.kernel_resends() || waits.outages().iter().all(|outage| outage.dependency != Dependency::Store)
    {
        waits.next_failure().await;
    }
}

/// Runs `end` while the mount's state has all written bytes. `end` must end the process.
pub(crate) async fn end_with_buffers(adapter: &Adapter, end: impl FnOnce()) -> Result<(), String> {
    let _gate = adapter.gate.close();
    // The calls that do not wait for the store end meanwhile.
    sleep(PAUSE_MAX / 2).await;
    adapter.fs.client().hand_over_in_memory(end).map_err(|error| error.detail)
}

/// Gives each of fuser's threads a request, after which it stops at the gate.
fn wake_threads(mountpoint: &Path) {
    for _ in 0..loop_threads() {
        let path = mountpoint.to_owned();
        spawn_blocking(move || nix::sys::statvfs::statvfs(&path).is_ok());
    }
}
