//! What a mount's process does for the host's memory beyond its own buffers.
//!
//! Not here: how much memory is short, and the buffers (pando-client's `memory`).

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{OnceLock, Weak};
use std::time::{Duration, Instant};

use pando_client::{Client, Jobs, Level};
use pando_metrics::Page;
use tokio::sync::watch;

use crate::fs::Fs;
use crate::limits::{DEFAULT_READ_AHEAD_KB, LIMITED_READ_AHEAD_KB};
use crate::mount_table;
use crate::thread::Thread;

/// `PR_SET_IO_FLUSHER` (linux/prctl.h).
const PR_SET_IO_FLUSHER: libc::c_int = 57;
/// Others are killed first when the host is out of memory: without this process their files are gone.
const OOM_SCORE_ADJ: &str = "-500";
/// Arenas of the C library's allocator: small pieces are cached for each thread, and large ones are few.
const ARENAS_MAX: libc::c_int = 2;
/// How often the allocator is asked for what it keeps.
const TRIM_INTERVAL: Duration = Duration::from_secs(2);
/// Threads whose control groups are looked at.
const OPENERS: usize = 16;
/// The fixed inode numbers of the host's namespaces (linux/proc_ns.h).
const HOST_PID_NAMESPACE: u64 = 0xEFFF_FFFC;
const HOST_USER_NAMESPACE: u64 = 0xEFFF_FFFD;

/// To be called by a process that will mount, before it starts threads: the kernel does not wait for the mount when it looks for memory
/// on behalf of this process, and spares it where nobody has set a limit. Needs root, and does nothing without.
pub fn protect_process() {
    // SAFETY: takes no pointers; it changes two flags of the calling thread, which new threads inherit.
    let set = unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0) };
    if set != 0 {
        tracing::debug!("not marked as a process that the kernel needs to free memory (CAP_SYS_RESOURCE)");
    }
    if !pando_client::is_limited() {
        let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ);
    }
}

/// To be called by a process that does nothing but mount, before it starts threads: memory that one thread gives back is there for the others.
/// With an arena for each thread a mount with 128 MiB for buffers took 277 MiB while it read a large file, with these 131, as fast.
pub fn share_memory() {
    // SAFETY: takes no pointers.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, ARENAS_MAX) };
}

/// Whether this process is root of the host, and not only of a user namespace.
pub(crate) fn is_host_root() -> bool {
    nix::unistd::geteuid().is_root() && !has_left("user", HOST_USER_NAMESPACE)
}

fn has_left(kind: &str, namespace: u64) -> bool {
    std::fs::metadata(format!("/proc/self/ns/{kind}")).is_ok_and(|own| own.ino() != namespace)
}

/// The size of a page of the kernel's cache.
pub(crate) fn page_bytes() -> usize {
    // SAFETY: takes no pointers.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

/// The kernel's read-ahead in a mount. INIT cannot agree on more than 128 KiB; 16 MiB make buffered and mapped sequential reads 17 times
/// faster over a store with latency.
#[derive(Default)]
pub(crate) struct ReadAhead {
    /// Its file in sysfs, if that can be written.
    setting: OnceLock<PathBuf>,
    kb: AtomicU32,
}

impl ReadAhead {
    /// Raises the read-ahead of what is mounted there. The error is a warning for the operator.
    pub(crate) fn start(&self, mountpoint: &Path) -> Result<(), String> {
        let raise = || {
            let device = mount_table::fuse_device(mountpoint).ok_or(io::ErrorKind::NotFound)?;
            let setting = PathBuf::from(format!("/sys/class/bdi/{device}/read_ahead_kb"));
            self.write(&setting, wanted_kb(Level::Free, is_contained()))?;
            self.setting.get_or_init(|| setting);
            io::Result::Ok(())
        };
        self.kb.store(DEFAULT_READ_AHEAD_KB, Ordering::Relaxed);
        raise().map_err(|error| {
            format!(
                "read-ahead stays at {DEFAULT_READ_AHEAD_KB} KiB (/sys/class/bdi: {}), so large files are read more \
                 slowly; mount as root, in a container with the host's /sys writable",
                error.kind()
            )
        })
    }

    fn set(&self, kb: u32) {
        if let Some(setting) = self.setting.get()
            && self.kb.load(Ordering::Relaxed) != kb
            && let Err(error) = self.write(setting, kb)
        {
            tracing::debug!(setting = %setting.display(), %error, "the read-ahead of the mount stays as it is");
        }
    }

    fn write(&self, setting: &Path, kb: u32) -> io::Result<()> {
        std::fs::write(setting, kb.to_string()).map(|()| self.kb.store(kb, Ordering::Relaxed))
    }

    pub(crate) fn add_metric(&self, page: &mut Page) {
        let bytes = u64::from(self.kb.load(Ordering::Relaxed)) << 10;
        page.number("read_ahead_bytes", "The kernel's read-ahead for newly opened files", bytes);
    }
}

/// Whether the mount has a memory limit, or cannot see those of all its callers.
fn is_contained() -> bool {
    pando_client::is_limited() || has_left("pid", HOST_PID_NAMESPACE)
}

fn wanted_kb(level: Level, is_limited: bool) -> u32 {
    if is_limited { level.read_ahead_kb().min(LIMITED_READ_AHEAD_KB) } else { level.read_ahead_kb() }
}

/// Threads that have opened files lately.
#[derive(Debug, Default)]
pub(crate) struct Openers {
    threads: [AtomicU32; OPENERS],
    next: AtomicUsize,
}

impl Openers {
    pub(crate) fn note(&self, thread: Thread) {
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

/// Has the kernel read less ahead while memory is short, on the host or for those who use the mount, and gives back inodes that nobody
/// uses and what the allocator keeps, until the mount ends.
pub(crate) async fn give_way(fs: Weak<Fs<Client>>, mut pressure: watch::Receiver<Level>) {
    let (mut jobs, begun) = (Jobs::default(), Instant::now());
    // It stays set: the next job opens its files before its group is seen.
    let mut is_limited = is_contained();
    loop {
        let Some(fs) = fs.upgrade() else { return };
        let now = jobs.level(&fs.openers.distinct(), begun.elapsed()).max(*pressure.borrow_and_update());
        is_limited |= jobs.any_limited();
        fs.read_ahead.set(wanted_kb(now, is_limited));
        // On a thread of its own: it waits for requests that are in progress.
        let _ = tokio::task::spawn_blocking(move || fs.give_back_idle()).await;
        // SAFETY: the C library locks its own state; memory in use is not touched.
        unsafe { libc::malloc_trim(0) };
        if let Ok(Err(_)) = tokio::time::timeout(TRIM_INTERVAL, pressure.changed()).await {
            return;
        }
    }
}
