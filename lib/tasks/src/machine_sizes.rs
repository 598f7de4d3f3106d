//! The numbers of threads and requests, and the sizes of caches, as pure functions of the machine.
//!
//! The hidden variable `PANDO_CORES` replaces the number of cores, so that tests can have the sizes
//! of a large machine. Not here: the size of the buffers (`pando-client`).

use std::sync::LazyLock;

const CORES_VARIABLE: &str = "PANDO_CORES";

/// The cores that this process may use. They are read once, so that all sizes agree.
static CORES: LazyLock<usize> = LazyLock::new(|| {
    let real = std::thread::available_parallelism().map_or(1, usize::from);
    let Some(text) = std::env::var_os(CORES_VARIABLE) else { return real };
    text.to_str().and_then(|text| text.parse().ok()).filter(|cores| *cores > 0).unwrap_or_else(|| {
        tracing::warn!("{CORES_VARIABLE} is ignored: it must be a positive number");
        real
    })
});

/// What a process may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MachineLimits {
    pub cores: usize,
    pub descriptors: u64,
}

impl MachineLimits {
    pub fn of_process() -> MachineLimits {
        let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: the pointer is valid during the call. After a failure the limit stays 0.
        unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) };
        MachineLimits { cores: *CORES, descriptors: limit.rlim_cur }
    }

    /// The threads that take a mount's requests from the kernel, and copy their data. Two double
    /// the request rate of one caller, and more are slower on two cores. 32 can copy 20 GiB/s.
    pub fn fuse_threads(self) -> usize {
        (self.cores / 4).clamp(2, 32)
    }

    /// The read-aheads and page writes that the kernel may have in flight. Each can hold 1 MiB, so
    /// together they take at most an eighth of large buffers. 64 are needed for several streams.
    pub fn background_requests(buffer_bytes: u64) -> u16 {
        (buffer_bytes >> 23).clamp(64, 1024) as u16
    }

    /// The concurrent requests to a bucket. Each takes a socket, and carries about 70 MB/s. 512 fit
    /// into the usual limit of 1,024 descriptors.
    pub fn store_requests(self) -> usize {
        let by_descriptors = usize::try_from(self.descriptors / 2).unwrap_or(usize::MAX);
        self.cores.saturating_mul(16).min(by_descriptors).clamp(512, 2048)
    }

    /// Multiplies the concurrent transfers to a directory. Each of them takes a thread.
    pub fn directory_transfer_factor(self) -> u32 {
        (self.cores / 16).clamp(1, 8) as u32
    }

    /// The arenas of a mount's allocator. Each has a lock, and keeps free memory of its own.
    pub fn malloc_arenas(self) -> usize {
        self.fuse_threads()
    }

    /// The shards of a mount's write buffers and saved state. Each keeps up to 4 MiB of its own.
    pub fn write_shards(self) -> usize {
        (self.cores / 4).clamp(1, 32)
    }

    /// The memory for the checksums of segments. 8 MiB cover about 110 GiB of data.
    pub fn checksum_cache_bytes(buffer_bytes: u64) -> usize {
        (buffer_bytes / 64).clamp(8 << 20, 256 << 20) as usize
    }

    /// The threads of a library's own client. Many such processes share a host.
    pub fn library_threads(self) -> usize {
        (self.cores / 16).clamp(2, 12)
    }

    /// The flushes and compactions that a server's database runs at once.
    pub fn database_jobs(self) -> usize {
        (self.cores / 4).clamp(2, 16)
    }

    /// The default cache of a server's database. 256 MiB hold about a million active inodes.
    pub fn database_cache_bytes(memory_bytes: u64) -> usize {
        (memory_bytes / 64).clamp(256 << 20, 16 << 30) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_grow_with_the_machine_within_their_limits() {
        let sizes = |cores, descriptors| {
            let machine = MachineLimits { cores, descriptors };
            (machine.fuse_threads(), machine.store_requests())
        };
        assert_eq!(sizes(1, 0), (2, 512));
        assert_eq!(sizes(64, 65_536), (16, 1024));
        assert_eq!(sizes(200, 65_536), (32, 2048));
        assert_eq!(sizes(200, 1024), (32, 512));
        assert_eq!(
            [64 << 20, 512 << 20, 2 << 30, 16 << 30].map(MachineLimits::background_requests),
            [64, 64, 256, 1024]
        );
    }

    #[test]
    fn small_machine_keeps_small_sizes() {
        let threads = |cores| {
            let machine = MachineLimits { cores, descriptors: 1024 };
            [machine.malloc_arenas(), machine.library_threads(), machine.database_jobs(), machine.write_shards()]
        };
        assert_eq!([2, 200].map(threads), [[2, 2, 2, 1], [32, 12, 16, 32]]);
        assert_eq!([2, 200].map(|cores| MachineLimits { cores, descriptors: 0 }.directory_transfer_factor()), [1, 8]);
        assert_eq!([64 << 20, 16 << 30].map(MachineLimits::checksum_cache_bytes), [8 << 20, 256 << 20]);
        assert_eq!([0, 128 << 30, 2 << 40].map(MachineLimits::database_cache_bytes), [256 << 20, 2 << 30, 16 << 30]);
    }
}
