//! Inspects the threads that call the mount, through `/proc`.
//!
//! Not here: the use of these facts (`services/vfs/src/calling_thread.rs`).
//! Invariant: a thread that is not visible gives `None`, never the facts of another thread.

use std::iter::successors;
use std::sync::OnceLock;

use pando_client::job_names::IS_OWN_PROC;
use pando_types::InodeId;
use pando_vfs::{PendingSignal, SystemCall, ThreadId, ThreadInspector};
use rustix::fs::{AtFlags, CWD, Statx, StatxFlags, statx};

/// The position of `exit_code` among the fields of `/proc/TID/stat` that follow the name.
const EXIT_CODE_FIELD: usize = 49;
/// The most descriptors of a thread that are searched for a file. Each takes about 10 µs.
const DESCRIPTORS_MAX: usize = 1 << 16;
/// The most ancestors of a process. Reused process ids can make them form a cycle.
const ANCESTORS_MAX: usize = 256;

/// Reads `/proc/TID`.
#[derive(Default)]
pub(crate) struct ProcInspector {
    /// That of the mount, as `major:minor`.
    device_number: OnceLock<String>,
}

impl ProcInspector {
    pub(crate) fn set_device_number(&self, device_number: Option<&str>) {
        if let Some(device_number) = device_number {
            self.device_number.get_or_init(|| device_number.to_owned());
        }
    }
}

impl ThreadInspector for ProcInspector {
    fn current(&self) -> ThreadId {
        ThreadId(nix::unistd::gettid().as_raw() as u32)
    }

    fn id_in_proc(&self, thread: ThreadId) -> Option<u32> {
        IS_OWN_PROC.then_some(thread.0)
    }

    fn supplementary_groups(&self, thread: ThreadId) -> Option<Vec<u32>> {
        let status = read(thread, "status")?;
        let groups = status.lines().find_map(|line| line.strip_prefix("Groups:"))?;
        groups.split_whitespace().map(|gid| gid.parse().ok()).collect()
    }

    fn system_call(&self, thread: ThreadId) -> Option<SystemCall> {
        parse_call(&read(thread, "syscall")?)
    }

    fn signal(&self, thread: ThreadId) -> Option<PendingSignal> {
        Some(parse_signal(&read(thread, "status")?))
    }

    fn is_runnable(&self, thread: ThreadId) -> Option<bool> {
        read(thread, "stat")?.rsplit_once(") ").map(|(_, fields)| fields.starts_with('R'))
    }

    fn exits_with_failure(&self, thread: ThreadId) -> Option<bool> {
        let stat = read(thread, "stat")?;
        let code = stat.rsplit_once(") ")?.1.split_whitespace().nth(EXIT_CODE_FIELD)?;
        Some(code != "0")
    }

    fn run_time_ns(&self, thread: ThreadId) -> Option<u64> {
        read(thread, "schedstat")?.split(' ').next()?.parse().ok()
    }

    fn ancestry(&self, thread: ThreadId) -> Option<Vec<ThreadId>> {
        let process = status_id(thread, "Tgid:").filter(|process| !is_zombie(*process))?;
        Some(successors(Some(process), |child| status_id(*child, "PPid:")).take(ANCESTORS_MAX).collect())
    }

    fn descriptors(&self, thread: ThreadId, file: InodeId) -> Option<Vec<i32>> {
        self.device_number.get()?;
        Some(open_descriptors(thread)?.filter(|number| self.is_descriptor_of(thread, *number, file)).collect())
    }

    fn is_descriptor_of(&self, thread: ThreadId, descriptor: i32, file: InodeId) -> bool {
        let Some(device_number) = self.device_number.get() else { return false };
        may_refer(thread, descriptor, file)
            && statx(CWD, descriptor_path(thread, descriptor), AtFlags::STATX_DONT_SYNC, StatxFlags::INO)
                .is_ok_and(|found| is_status_of(&found, device_number, file))
    }
}

/// A process whose first thread alone has exited shows the same state, but has more threads.
fn is_zombie(process: ThreadId) -> bool {
    read(process, "status").is_some_and(|status| status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n"))
}

/// `None` also for 0, which stands for a process that is not visible.
fn status_id(thread: ThreadId, field: &str) -> Option<ThreadId> {
    let id = read(thread, "status")?.lines().find_map(|line| line.strip_prefix(field))?.trim().parse().ok()?;
    (id != 0).then_some(ThreadId(id))
}

/// The paths of a thread's descriptors that may refer to `inode`, beginning with the first argument
/// of its system call. It asks no file system, because another one may hang.
pub(crate) fn descriptors_for(thread: ThreadId, inode: InodeId) -> impl Iterator<Item = String> {
    let argument = read(thread, "syscall").and_then(|line| parse_argument(&line, 0));
    let numbers = argument.into_iter().chain(open_descriptors(thread).into_iter().flatten());
    numbers.filter(move |number| may_refer(thread, *number, inode)).map(move |number| descriptor_path(thread, number))
}

pub(crate) fn is_status_of(status: &Statx, device_number: &str, inode: InodeId) -> bool {
    status.stx_ino == inode.0 && format!("{}:{}", status.stx_dev_major, status.stx_dev_minor) == device_number
}

fn open_descriptors(thread: ThreadId) -> Option<impl Iterator<Item = i32>> {
    let entries = std::fs::read_dir(format!("/proc/{}/fd", thread.0)).ok().filter(|_| *IS_OWN_PROC)?;
    Some(entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).take(DESCRIPTORS_MAX))
}

/// Linux before 5.14 does not show the inode.
fn may_refer(thread: ThreadId, descriptor: i32, inode: InodeId) -> bool {
    let is_other = |line: &str| line.strip_prefix("ino:").is_some_and(|found| found.trim().parse() != Ok(inode.0));
    read(thread, &format!("fdinfo/{descriptor}")).is_some_and(|facts| !facts.lines().any(is_other))
}

fn descriptor_path(thread: ThreadId, descriptor: i32) -> String {
    format!("/proc/{}/fd/{descriptor}", thread.0)
}

fn read(thread: ThreadId, file: &str) -> Option<String> {
    if !*IS_OWN_PROC {
        return None;
    }
    // A thread's name, which is in `status`, need not be UTF-8.
    let bytes = std::fs::read(format!("/proc/{}/{file}", thread.0)).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Parses `/proc/TID/syscall`: the number of the call, then its arguments in hexadecimal.
fn parse_call(line: &str) -> Option<SystemCall> {
    if line.starts_with("running") {
        return Some(SystemCall::NotAsleep);
    }
    let number: libc::c_long = line.split(' ').next()?.parse().ok()?;
    let is_ofd = matches!(parse_argument(line, 1), Some(libc::F_OFD_GETLK | libc::F_OFD_SETLK | libc::F_OFD_SETLKW));
    Some(match number {
        libc::SYS_fcntl if is_ofd => SystemCall::OfdLock,
        libc::SYS_read | libc::SYS_pread64 | libc::SYS_readv | libc::SYS_preadv | libc::SYS_preadv2 => SystemCall::Read,
        libc::SYS_renameat2 => SystemCall::Rename,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_rename | libc::SYS_renameat => SystemCall::Rename,
        // This is renameat, for which the libc crate has no constant on this architecture.
        #[cfg(target_arch = "aarch64")]
        38 => SystemCall::Rename,
        _ => SystemCall::Other,
    })
}

fn parse_argument(line: &str, position: usize) -> Option<i32> {
    i32::from_str_radix(line.split(' ').nth(1 + position)?.trim_start_matches("0x"), 16).ok()
}

/// Parses `/proc/TID/status`.
fn parse_signal(status: &str) -> PendingSignal {
    use libc::{SIGCHLD, SIGCONT, SIGINT, SIGQUIT, SIGSTOP, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH};
    let set = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|set| u64::from_str_radix(set.trim(), 16).ok()).unwrap_or(0)
    };
    let mask = |signals: &[i32]| signals.iter().map(|signal| 1u64 << (signal - 1)).sum::<u64>();
    let pending = (set("SigPnd:") | set("ShdPnd:")) & !(set("SigBlk:") | set("SigIgn:"));
    let survived = set("SigCgt:") | mask(&[SIGCHLD, SIGCONT, SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH]);
    if pending & !survived != 0 {
        PendingSignal::Fatal
    } else if pending & mask(&[SIGINT, SIGTERM, SIGQUIT]) != 0 {
        PendingSignal::HandledStop
    } else {
        PendingSignal::Harmless
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_call_is_recognised_by_number_and_command() {
        let call = |number, command| parse_call(&format!("{number} 0x3 {command} 0x0 0x0 0x0 0x0 0x7ffd 0x7f12"));
        assert_eq!(call(libc::SYS_fcntl, "0x7"), Some(SystemCall::Other));
        assert_eq!(call(libc::SYS_fcntl, "0x26"), Some(SystemCall::OfdLock));
        assert_eq!(call(libc::SYS_read, "0x26"), Some(SystemCall::Read));
        assert_eq!(parse_call("running"), Some(SystemCall::NotAsleep));
    }

    #[test]
    fn blocked_and_ignored_signals_do_not_count() {
        for (status, signal) in [
            ("SigPnd:\t0100\n", PendingSignal::Fatal),
            ("ShdPnd:\t4000\n", PendingSignal::Fatal),
            ("ShdPnd:\t4000\nSigCgt:\t4002\n", PendingSignal::HandledStop),
            ("ShdPnd:\t4002\nSigBlk:\t4000\nSigIgn:\t0002\n", PendingSignal::Harmless),
            ("ShdPnd:\t52000\nSigCgt:\t2000\n", PendingSignal::Harmless),
        ] {
            assert_eq!(parse_signal(status), signal, "{status}");
        }
        assert_eq!(ProcInspector::default().signal(ThreadId(0)), None);
    }

    #[test]
    fn process_that_waits_for_input_is_seen_asleep_in_read() {
        let mut cat = std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        let thread = ThreadId(cat.id());
        let is_in_read = (0..30_000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(1));
            ProcInspector::default().system_call(thread) == Some(SystemCall::Read)
                && ProcInspector::default().is_runnable(thread) == Some(false)
        });
        cat.wait().unwrap();
        assert!(is_in_read);
    }
}
