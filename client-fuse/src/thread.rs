//! The thread that waits for an answer: which system call it is in, and whether a signal waits for it.
//!
//! FUSE names neither the call nor the signal, so `/proc` is asked.
//! Invariant: an answer that cannot be had is `None`, "no" or "unknown", never a guess.

use std::sync::LazyLock;
use std::time::Duration;

use pando_types::Errno;

/// Looks at a thread that has not gone to sleep yet: the first ones at once, the others a
/// millisecond apart. Enough for a control group that is throttled for seconds.
const QUICK_LOOKS: u32 = 4;
const LOOKS_MAX: u32 = 30_000;
/// Processor time within which a thread gets from finding a cached page to reading the size.
const PROGRESS_NS: u64 = 50_000;

/// False if `/proc` belongs to another PID namespace, where the same numbers mean other threads.
static IS_OWN_PROC: LazyLock<bool> = LazyLock::new(|| {
    std::fs::read_link("/proc/self").is_ok_and(|own| own.as_os_str() == std::process::id().to_string().as_str())
});

/// A thread's id, as the mount's process sees it; 0 if it is of a container that cannot be seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Thread(pub(crate) u32);

tokio::task_local! {
    /// The thread whose request is worked on.
    pub(crate) static ASKING: Thread;
}

/// System calls that lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockCall {
    /// fcntl with a lock of the process.
    Posix,
    /// fcntl with a lock of the open file.
    Ofd,
}

/// The most serious signal that an interrupted thread has pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    /// It ends the process.
    Fatal,
    /// SIGINT, SIGTERM or SIGQUIT with a handler.
    HandledStop,
    /// Any other, such as a timer's or a debugger's.
    Harmless,
    /// The thread cannot be seen.
    Unknown,
}

impl Thread {
    pub(crate) fn current() -> Thread {
        Thread(nix::unistd::gettid().as_raw() as u32)
    }

    /// The thread whose request is worked on, if it can be told from others.
    pub(crate) fn asking() -> Option<Thread> {
        ASKING.try_with(|thread| *thread).ok().filter(|thread| thread.0 != 0)
    }

    /// Its groups besides the primary one, which is the only one that FUSE tells.
    pub(crate) fn supplementary_groups(self) -> Option<Vec<u32>> {
        let status = self.read("status")?;
        let groups = status.lines().find_map(|line| line.strip_prefix("Groups:"))?;
        groups.split_whitespace().map(|gid| gid.parse().ok()).collect()
    }

    fn read(self, file: &str) -> Option<String> {
        if !*IS_OWN_PROC {
            return None;
        }
        // A thread's name, which is in `status`, need not be UTF-8.
        let bytes = std::fs::read(format!("/proc/{}/{file}", self.0)).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// The locking call that it waits in. ENOLCK if it never comes to wait.
    pub(crate) async fn lock_call(self) -> Result<Option<LockCall>, Errno> {
        call_once_asleep(|| self.read("syscall")).await
    }

    /// Returns when the thread sleeps, has run for a moment, or cannot be seen: it has then left
    /// the place in the kernel at which it may have been preempted.
    pub(crate) async fn moved_on(self) {
        let Some(before) = self.run_time_ns() else { return };
        while self.run_time_ns().is_some_and(|now| now < before + PROGRESS_NS) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Whether it sleeps in `read` or one of its variants.
    pub(crate) fn is_in_read(self) -> bool {
        let number = self.read("syscall").and_then(|line| line.split(' ').next()?.parse().ok());
        matches!(
            number,
            Some(libc::SYS_read | libc::SYS_pread64 | libc::SYS_readv | libc::SYS_preadv | libc::SYS_preadv2)
        )
    }

    /// Whether it sleeps in `rename` or one of its variants; `None` if that cannot be seen.
    pub(crate) fn is_in_rename(self) -> Option<bool> {
        Some(match self.read("syscall")?.split(' ').next()?.parse().ok()? {
            #[cfg(target_arch = "x86_64")]
            libc::SYS_rename | libc::SYS_renameat => true,
            #[cfg(target_arch = "aarch64")]
            38 => true, // renameat, which the crate libc does not name here
            number => number == libc::SYS_renameat2,
        })
    }

    pub(crate) fn is_runnable(self) -> bool {
        self.read("stat").is_some_and(|stat| stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('R')))
    }

    /// The processor time that it has had; `None` unless it is runnable.
    fn run_time_ns(self) -> Option<u64> {
        if !self.is_runnable() {
            return None;
        }
        self.read("schedstat")?.split(' ').next()?.parse().ok()
    }

    /// Whether this is one of its supplementary groups.
    pub(crate) fn is_in_group(self, group: u32) -> bool {
        self.supplementary_groups().is_some_and(|groups| groups.contains(&group))
    }

    pub(crate) fn signal(self) -> Signal {
        self.read("status").map_or(Signal::Unknown, |status| parse_signal(&status))
    }
}

/// A request can arrive before its thread sleeps, and until then `/proc` says only "running".
/// An OFD lock that is taken for a POSIX lock could get a false EDEADLK.
async fn call_once_asleep(mut read: impl FnMut() -> Option<String>) -> Result<Option<LockCall>, Errno> {
    for look in 0..LOOKS_MAX {
        match read() {
            Some(line) if line.starts_with("running") && look < QUICK_LOOKS => std::thread::yield_now(),
            Some(line) if line.starts_with("running") => tokio::time::sleep(Duration::from_millis(1)).await,
            line => return Ok(line.as_deref().and_then(parse_call)),
        }
    }
    Err(Errno::ENOLCK)
}

/// Of `/proc/TID/syscall`: the number, then the arguments in hexadecimal.
fn parse_call(line: &str) -> Option<LockCall> {
    let mut words = line.split(' ');
    let number: libc::c_long = words.next()?.parse().ok()?;
    let command = words.nth(1).and_then(|word| i32::from_str_radix(word.trim_start_matches("0x"), 16).ok());
    match (number, command) {
        (libc::SYS_fcntl, Some(libc::F_OFD_GETLK | libc::F_OFD_SETLK | libc::F_OFD_SETLKW)) => Some(LockCall::Ofd),
        (libc::SYS_fcntl, _) => Some(LockCall::Posix),
        _ => None,
    }
}

/// Of `/proc/TID/status`.
fn parse_signal(status: &str) -> Signal {
    use libc::{SIGCHLD, SIGCONT, SIGINT, SIGQUIT, SIGSTOP, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH};
    let set = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|set| u64::from_str_radix(set.trim(), 16).ok()).unwrap_or(0)
    };
    let mask = |signals: &[i32]| signals.iter().map(|signal| 1u64 << (signal - 1)).sum::<u64>();
    let pending = (set("SigPnd:") | set("ShdPnd:")) & !(set("SigBlk:") | set("SigIgn:"));
    let survived = set("SigCgt:") | mask(&[SIGCHLD, SIGCONT, SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH]);
    if pending & !survived != 0 {
        Signal::Fatal
    } else if pending & mask(&[SIGINT, SIGTERM, SIGQUIT]) != 0 {
        Signal::HandledStop
    } else {
        Signal::Harmless
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_system_call_is_known_by_number_and_command() {
        let call = |number, command| parse_call(&format!("{number} 0x3 {command} 0x0 0x0 0x0 0x0 0x7ffd 0x7f12"));
        assert_eq!(call(libc::SYS_fcntl, "0x7"), Some(LockCall::Posix));
        assert_eq!(call(libc::SYS_fcntl, "0x26"), Some(LockCall::Ofd));
        assert_eq!(call(libc::SYS_read, "0x26"), None);
        assert_eq!(parse_call("running"), None);
    }

    #[test]
    fn blocked_and_ignored_signals_do_not_count() {
        for (status, signal) in [
            ("SigPnd:\t0100\n", Signal::Fatal),
            ("ShdPnd:\t4000\n", Signal::Fatal),
            ("ShdPnd:\t4000\nSigCgt:\t4002\n", Signal::HandledStop),
            ("ShdPnd:\t4002\nSigBlk:\t4000\nSigIgn:\t0002\n", Signal::Harmless),
            ("ShdPnd:\t52000\nSigCgt:\t2000\n", Signal::Harmless),
        ] {
            assert_eq!(parse_signal(status), signal, "{status}");
        }
        assert_eq!(Thread(0).signal(), Signal::Unknown);
    }

    #[tokio::test]
    async fn ofd_lock_is_recognised_when_its_request_arrives_before_the_thread_sleeps() {
        let mut lines = std::iter::repeat_n("running\n".to_owned(), 8).chain([format!("{} 0x3 0x26", libc::SYS_fcntl)]);
        assert_eq!(call_once_asleep(|| lines.next()).await, Ok(Some(LockCall::Ofd)));
        assert_eq!(call_once_asleep(|| None).await, Ok(None));
    }
}
