//! Makes the system's clocks show virtual time, so that the real client runs unchanged.

use std::cell::Cell;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use libc::{c_int, clockid_t, timespec};
use tokio::time::Instant;

/// What every clock shows when a run begins.
pub const START: Duration = Duration::from_secs(1_800_000_000);

#[derive(Clone, Copy)]
enum Source {
    System,
    Stopped(Duration),
    /// The time of the runtime since this instant.
    Runtime(Instant),
}

thread_local! {
    static SOURCE: Cell<Source> = const { Cell::new(Source::System) };
}

/// Stops this thread's clocks. Call it before the runtime is built, which takes their time.
pub fn stop() {
    SOURCE.set(Source::Stopped(START));
}

pub fn stop_at(time: SystemTime) {
    SOURCE.set(Source::Stopped(time.duration_since(UNIX_EPOCH).unwrap()));
}

/// Lets this thread's clocks follow its runtime.
pub fn follow_runtime() {
    SOURCE.set(Source::Runtime(Instant::now()));
}

/// Replaces the C library's function.
///
/// # Safety
/// `time` must be writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let now = match SOURCE.get() {
        // SAFETY: the arguments are the caller's.
        Source::System => return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int,
        Source::Stopped(time) => time,
        Source::Runtime(began) => {
            // Outside the runtime, tokio asks this function.
            stop();
            let elapsed = began.elapsed();
            SOURCE.set(Source::Runtime(began));
            START + elapsed
        }
    };
    // SAFETY: the caller provides the memory.
    unsafe { time.write(timespec { tv_sec: now.as_secs() as i64, tv_nsec: now.subsec_nanos().into() }) };
    0
}
