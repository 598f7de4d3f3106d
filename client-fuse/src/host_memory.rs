//! The mount's reaction to memory pressure: read-ahead, cached inodes, the allocator, OOM settings.
//!
//! Not here: measuring the pressure and sizing the buffers (`memory` in pando-client).

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use pando_client::{Jobs, Level};
use pando_tasks::{MachineLimits, Worker};
use pando_vfs::{ThreadId, Vfs};
use tokio::sync::watch;

use crate::limits::DEFAULT_READ_AHEAD_KB;

/// `PR_SET_IO_FLUSHER` (linux/prctl.h).
const PR_SET_IO_FLUSHER: libc::c_int = 57;
/// The OOM killer prefers other processes, because they lose their files without this one.
const OOM_SCORE_ADJ: &str = "-500";
/// How often idle inodes are pruned and the allocator returns free memory.
const TRIM_INTERVAL: Duration = Duration::from_secs(2);
/// The number of recent threads whose control groups are checked.
const OPENERS: usize = 16;
/// The fixed inode number of the host's user namespace (linux/proc_ns.h).
const HOST_USER_NAMESPACE: u64 = 0xEFFF_FFFD;

/// Keeps the kernel from waiting for the mount when it reclaims memory for this process. If the
/// process has no memory limit, also lowers its OOM score. Call it before starting threads. It does
/// nothing unless the process is root.
pub fn protect_process() {
    // SAFETY: takes no pointers. It changes two flags of the calling thread, which new threads
    // inherit.
    let set = unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0) };
    if set != 0 {
        tracing::debug!("cannot set PR_SET_IO_FLUSHER, which needs CAP_SYS_RESOURCE");
    }
    if !pando_client::is_limited() {
        let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ);
    }
}

/// Lets threads reuse each other's freed memory. Call it before starting threads, in a process that
/// only mounts. Reading a large file with 128 MiB of buffers then takes 131 MiB instead of 277 MiB,
/// at the same speed.
pub fn share_memory() {
    let arenas = MachineLimits::of_process().malloc_arenas() as libc::c_int;
    // SAFETY: takes no pointers.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, arenas) };
}

/// Whether this process is root of the host, and not only of a user namespace.
pub(crate) fn is_host_root() -> bool {
    nix::unistd::geteuid().is_root() && !is_outside_namespace("user", HOST_USER_NAMESPACE)
}

fn is_outside_namespace(kind: &str, namespace: u64) -> bool {
    std::fs::metadata(format!("/proc/self/ns/{kind}")).is_ok_and(|own| own.ino() != namespace)
}

/// The size of a page of the kernel's cache.
pub(crate) fn page_bytes() -> usize {
    // SAFETY: takes no pointers.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

/// The kernel's read-ahead for a mount. INIT can negotiate at most 128 KiB, which takes eight times
/// as many requests.
pub(crate) struct ReadAhead {
    /// The file in sysfs that sets it.
    setting: PathBuf,
    kb: u32,
}

impl ReadAhead {
    /// Raises the read-ahead of a new mount. The error is a warning for the operator.
    pub(crate) fn raise(fs: &Vfs, device_number: Option<&str>) -> Result<ReadAhead, String> {
        let raise = || {
            let device = device_number.ok_or(io::ErrorKind::NotFound)?;
            let setting = PathBuf::from(format!("/sys/class/bdi/{device}/read_ahead_kb"));
            let mut read_ahead = ReadAhead { setting, kb: DEFAULT_READ_AHEAD_KB };
            read_ahead.write(fs, Level::Free.read_ahead_kb())?;
            io::Result::Ok(read_ahead)
        };
        fs.report_read_ahead(u64::from(DEFAULT_READ_AHEAD_KB) << 10);
        raise().map_err(|error| {
            format!(
                "read-ahead stays at {DEFAULT_READ_AHEAD_KB} KiB (/sys/class/bdi: {}), so large files are read more \
                 slowly; only root can raise it, and in a container only if the host's /sys is writable",
                error.kind()
            )
        })
    }

    fn set(&mut self, fs: &Vfs, kb: u32) {
        if self.kb != kb
            && let Err(error) = self.write(fs, kb)
        {
            tracing::debug!(setting = %self.setting.display(), %error, "cannot change the read-ahead of the mount");
        }
    }

    fn write(&mut self, fs: &Vfs, kb: u32) -> io::Result<()> {
        std::fs::write(&self.setting, kb.to_string())?;
        self.kb = kb;
        fs.report_read_ahead(u64::from(kb) << 10);
        Ok(())
    }
}

/// The threads that have opened files most recently.
#[derive(Debug, Default)]
pub(crate) struct RecentOpeners {
    threads: [AtomicU32; OPENERS],
    next: AtomicUsize,
}

impl RecentOpeners {
    pub(crate) fn note(&self, thread: Option<ThreadId>) {
        let Some(thread) = thread else { return };
        self.threads[self.next.fetch_add(1, Ordering::Relaxed) % OPENERS].store(thread.0, Ordering::Relaxed);
    }

    fn distinct(&self) -> Vec<u32> {
        let mut threads: Vec<_> = self.threads.iter().map(|thread| thread.load(Ordering::Relaxed)).collect();
        threads.sort_unstable();
        threads.dedup();
        threads.retain(|thread| *thread != 0);
        threads
    }
}

/// Runs until the mount ends. Lowers the read-ahead while the host or the mount's users are short
/// of memory, prunes idle inodes, and returns the allocator's free memory.
pub(crate) async fn follow_pressure(
    worker: Worker,
    fs: Weak<Vfs>,
    mut pressure: watch::Receiver<Level>,
    openers: Arc<RecentOpeners>,
    mut read_ahead: Option<ReadAhead>,
) {
    let (mut jobs, begun) = (Jobs::default(), Instant::now());
    loop {
        let Some(fs) = fs.upgrade() else { return };
        let level = jobs.level(&openers.distinct(), begun.elapsed()).max(*pressure.borrow_and_update());
        if let Some(read_ahead) = &mut read_ahead {
            read_ahead.set(&fs, level.read_ahead_kb());
        }
        worker.infallible_round(fs.prune_idle_inodes(fs.client().inodes_max())).await;
        drop(fs);
        // SAFETY: the C library locks its own state; memory in use is not touched.
        unsafe { libc::malloc_trim(0) };
        if let Some(Ok(Err(_))) = worker.wait(tokio::time::timeout(TRIM_INTERVAL, pressure.changed())).await {
            return;
        }
    }
}
