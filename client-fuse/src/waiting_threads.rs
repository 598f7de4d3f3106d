//! The threads for notifications that wait in the kernel. They have their own descriptor table.
//!
//! Such a thread may wait for a lock that an unanswered request holds, and SIGKILL does not end it.
//! With the process's table it would keep every port and folder lock from the successor that must
//! answer this request.
//! Invariant: work on these threads uses no descriptor but the FUSE device and [`KEPT_FILES`].

use std::fs;
use std::io;
use std::os::fd::RawFd;
use std::sync::mpsc::{self, Receiver, SyncSender};

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal};

/// The work that waits to get its thread, which takes microseconds.
const QUEUE_MAX: usize = 1024;
/// Work may hold the last record of the mount's state, and then closes its descriptor.
const KEPT_FILES: [&str; 2] = ["anon_inode:[eventfd]", "/memfd:pando-state (deleted)"];

type Work = Box<dyn FnOnce() + Send>;

/// The threads end when this is dropped.
pub(crate) struct WaitingThreads(SyncSender<Work>);

impl WaitingThreads {
    /// `devices` are the descriptors to which notifications are written. Each thread gets `name`.
    pub(crate) fn start(name: String, devices: [RawFd; 2]) -> io::Result<WaitingThreads> {
        // A waker that is dropped there must not be the last owner of the runtime's descriptors.
        std::mem::forget(tokio::runtime::Handle::try_current());
        let (sender, queue) = mpsc::sync_channel::<Work>(QUEUE_MAX);
        let pool = tokio::runtime::Builder::new_current_thread().thread_name(&name).build()?;
        std::thread::Builder::new().name(name).spawn(move || {
            if let Err(error) = kept_descriptors(devices).and_then(leave_descriptor_table) {
                tracing::error!(%error, "close_range(2) is refused, so this mount may hang after a crash");
            }
            // A thread shares the table and the signal mask of the one that starts it.
            for work in queue {
                pool.spawn_blocking(work);
            }
        })?;
        Ok(WaitingThreads(sender))
    }

    pub(crate) fn spawn(&self, work: Work) {
        // If the threads have ended, the work is dropped, which its caller notices.
        let _ = self.0.send(work);
    }
}

/// Runs `work` on a new thread that has not even the device, and sends its result. SIGKILL ends
/// the wait for that.
pub(crate) fn start_without_descriptors<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<Receiver<io::Result<T>>> {
    let (sender, result) = mpsc::sync_channel(1);
    let run = move || sender.send(leave_descriptor_table(Vec::new()).and_then(|()| work())).ok();
    std::thread::Builder::new().name("pando-stat".into()).spawn(run)?;
    Ok(result)
}

fn kept_descriptors(devices: [RawFd; 2]) -> io::Result<Vec<u32>> {
    let mut kept = Vec::from(devices.map(RawFd::cast_unsigned));
    for entry in fs::read_dir("/proc/self/fd")?.flatten() {
        if fs::read_link(entry.path()).is_ok_and(|target| KEPT_FILES.iter().any(|kept| target.as_os_str() == *kept)) {
            kept.extend(entry.file_name().to_string_lossy().parse::<u32>());
        }
    }
    Ok(kept)
}

fn leave_descriptor_table(mut kept: Vec<u32>) -> io::Result<()> {
    // A handler writes to a descriptor, so a signal that ran it on this thread would be lost.
    let mut blocked = SigSet::all();
    [Signal::SIGSEGV, Signal::SIGBUS].into_iter().for_each(|fault| blocked.remove(fault));
    blocked.thread_block()?;
    kept.sort_unstable();
    let mut first = 0;
    for descriptor in kept.into_iter().chain([u32::MAX]) {
        if first < descriptor {
            // SAFETY: the flag gives this thread a copy of the table first. The owners of the
            // descriptors run on other threads, and keep them.
            let closed =
                unsafe { libc::syscall(libc::SYS_close_range, first, descriptor - 1, libc::CLOSE_RANGE_UNSHARE) };
            Errno::result(closed)?;
        }
        first = descriptor.saturating_add(1);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_leave_signals_to_those_that_can_handle_them() {
        let (sender, masks) = mpsc::sync_channel(1);
        let threads = WaitingThreads::start("test".into(), [1, 2]).unwrap();
        threads.spawn(Box::new(move || sender.send(SigSet::thread_get_mask().unwrap()).unwrap()));
        let mask = masks.recv().unwrap();
        assert!([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP].into_iter().all(|signal| mask.contains(signal)));
    }

    #[test]
    fn work_can_be_the_last_owner_of_the_state() {
        let state = pando_client::mount_state::MountState::create().unwrap();
        let (sender, answers) = mpsc::sync_channel(1);
        let threads = WaitingThreads::start("test".into(), [1, 2]).unwrap();
        threads.spawn(Box::new(move || sender.send(state.file().unwrap().metadata().is_ok()).unwrap()));
        assert!(answers.recv().unwrap());
    }

    #[test]
    fn work_that_outlives_its_runtime_closes_none_of_its_descriptors() {
        // The runtime frees its callbacks together with its descriptors.
        let (alive, freed) = mpsc::sync_channel::<()>(1);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_io().on_thread_park(move || drop(alive.clone())).build().unwrap();
        drop(builder);
        let threads = runtime.block_on(async { WaitingThreads::start("test".into(), [1, 2]).unwrap() });
        let task = runtime.spawn(std::future::poll_fn(|context| std::task::Poll::Ready(context.waker().clone())));
        let waker = runtime.block_on(task).unwrap();
        drop(runtime);
        let (sender, ended) = mpsc::sync_channel(1);
        threads.spawn(Box::new(move || {
            waker.wake();
            sender.send(()).unwrap();
        }));
        ended.recv().unwrap();
        assert_eq!(freed.try_recv(), Err(mpsc::TryRecvError::Empty));
    }
}
