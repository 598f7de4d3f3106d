//! The numbers of threads and of concurrent requests, as pure functions of the machine.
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
}
