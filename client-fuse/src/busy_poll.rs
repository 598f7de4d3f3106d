//! Keeps a thread awake after a small write, because the next request often follows at once.
//!
//! To wake a thread on an idle core takes longer than to serve such a write.
//! Invariant: at most [`POLLERS_MAX`] threads poll, each for at most [`POLL_TIME_MAX`].

use std::fs::File;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Enough for the writer to wake up and call again, also in a virtual machine.
const POLL_TIME_MAX: Duration = Duration::from_micros(100);
/// The copy of a larger write takes longer than a wake-up.
const WRITE_BYTES_MAX: usize = 32 << 10;
/// The kernel hands the writes of one program to the threads in turn, so one poller gains little.
const POLLERS_MAX: usize = 2;
/// Also in a quick series of writes, some polls find nothing.
const FREE_MISSES: u32 = 3;
/// After these, 127 writes are skipped. Writes that are far apart then cost less than 1 µs each.
const MISSES_MAX: u32 = FREE_MISSES + 7;

pub(crate) struct BusyPoll {
    pub(crate) device: OnceLock<Arc<File>>,
    pollers: Semaphore,
    /// Tells a polling thread that another thread has taken the request.
    writes: AtomicU64,
    backoff: Mutex<Backoff>,
}

impl BusyPoll {
    pub(crate) fn new() -> BusyPoll {
        BusyPoll {
            device: OnceLock::new(),
            pollers: Semaphore::new(POLLERS_MAX),
            writes: AtomicU64::new(0),
            backoff: Mutex::default(),
        }
    }

    pub(crate) fn count_write(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    /// Call it on fuser's thread after the reply to a write.
    pub(crate) fn after_write(&self, offset: u64, bytes: usize) {
        if is_in_series(offset, bytes)
            && let Some(device) = self.device.get()
            && let Ok(_polling) = self.pollers.try_acquire()
            && !self.backoff.lock().skips_write()
        {
            let has_found = self.poll_for_request(device);
            self.backoff.lock().record_poll(has_found);
        }
    }

    /// Returns whether a request came in time.
    fn poll_for_request(&self, device: &File) -> bool {
        let deadline = Instant::now() + POLL_TIME_MAX;
        let writes = self.writes.load(Ordering::Relaxed);
        let mut polled = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
        while poll(&mut polled, PollTimeout::ZERO) == Ok(0) && self.writes.load(Ordering::Relaxed) == writes {
            if Instant::now() >= deadline {
                return false;
            }
            // The writer may be waiting for this core.
            std::thread::yield_now();
        }
        true
    }
}

/// Whether more small writes may follow. A write at the start is often the only one of its file,
/// and a poll would take a core from the threads that commit such files.
fn is_in_series(offset: u64, bytes: usize) -> bool {
    offset > 0 && bytes <= WRITE_BYTES_MAX
}

/// Skips more and more polls while they find nothing.
#[derive(Default)]
struct Backoff {
    /// The polls in a row that have found nothing.
    misses: u32,
    skips_left: u32,
}

impl Backoff {
    fn skips_write(&mut self) -> bool {
        let skips = self.skips_left > 0;
        self.skips_left -= u32::from(skips);
        skips
    }

    fn record_poll(&mut self, has_found: bool) {
        self.misses = if has_found { 0 } else { (self.misses + 1).min(MISSES_MAX) };
        self.skips_left = (1 << self.misses.saturating_sub(FREE_MISSES)) - 1;
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::OwnedFd;

    use super::*;

    fn polls_in(writes: u32, backoff: &mut Backoff, finds: bool) -> u32 {
        let mut polls = 0;
        for _ in 0..writes {
            if !backoff.skips_write() {
                polls += 1;
                backoff.record_poll(finds);
            }
        }
        polls
    }

    #[test]
    fn only_a_small_write_past_the_start_is_in_a_series() {
        assert!(is_in_series(4096, 4096));
        assert!(!is_in_series(0, 4096));
        assert!(!is_in_series(4096, 1 << 20));
    }

    #[test]
    fn writes_far_apart_are_rarely_followed_by_a_poll() {
        let mut backoff = Backoff::default();
        assert_eq!(polls_in(257, &mut backoff, false), 10);
        assert_eq!(polls_in(1280, &mut backoff, false), 10);
    }

    #[test]
    fn polling_resumes_when_writes_follow_each_other() {
        let mut backoff = Backoff::default();
        polls_in(1000, &mut backoff, false);
        polls_in(127, &mut backoff, true);
        assert_eq!(polls_in(1000, &mut backoff, true), 1000);
    }

    #[test]
    fn poll_ends_with_a_request_or_at_its_deadline() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        let device = File::from(OwnedFd::from(reader));
        let busy_poll = BusyPoll::new();
        assert!(!busy_poll.poll_for_request(&device));
        writer.write_all(b"request").unwrap();
        assert!(busy_poll.poll_for_request(&device));
    }
}
