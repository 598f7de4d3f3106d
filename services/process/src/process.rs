//! Processes of this machine, as `/proc` shows them.

pub mod rank;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// The unit of times in `/proc`: USER_HZ, which is 100 on all supported architectures.
const TICKS_PER_SECOND: u64 = 100;

/// The program and arguments of a worker of Data Insight. This is the running program also after
/// an upgrade has replaced its file.
pub fn insight_worker() -> (PathBuf, Vec<String>) {
    ("/proc/self/exe".into(), vec!["insight".into(), "worker".into()])
}

/// A process. Its start time distinguishes it from a later process with the same pid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    pub pid: u32,
    /// The short command name.
    pub name: String,
    parent: u32,
    /// Start time in ticks since boot.
    started: u64,
}

impl Process {
    /// The running process with this pid.
    pub fn find(pid: u32) -> Option<Process> {
        parse(pid, &fs::read(format!("/proc/{pid}/stat")).ok()?)
    }

    /// All visible processes except this one.
    pub fn all() -> impl Iterator<Item = Process> {
        other_pids().filter_map(Process::find)
    }

    /// The processes of user `uid` that have a thread named `thread`.
    pub fn with_thread(uid: u32, thread: &str) -> impl Iterator<Item = Process> {
        Process::all().filter(move |process| process.uid() == Some(uid) && process.has_thread(thread))
    }

    /// Whether a process of user `uid` has ended, except for a thread named `thread`.
    pub fn is_any_exiting(uid: u32, thread: &str) -> bool {
        let mut zombies = other_pids().filter(|pid| status(*pid, "State").as_deref() == Some("Z"));
        zombies.any(|pid| status(pid, "Uid") == Some(uid.to_string()) && has_thread(pid, thread))
    }

    /// Whether one of its threads has this name.
    pub fn has_thread(&self, name: &str) -> bool {
        has_thread(self.pid, name)
    }

    /// The real user id.
    fn uid(&self) -> Option<u32> {
        status(self.pid, "Uid")?.parse().ok()
    }

    /// Whether SIGKILL is pending. Such a process only waits for a call that no signal ends.
    pub fn is_killed(&self) -> bool {
        let pending = ["SigPnd", "ShdPnd"].map(|field| u64::from_str_radix(&status(self.pid, field)?, 16).ok());
        pending.into_iter().flatten().any(|signals| signals & 1 << (nix::libc::SIGKILL - 1) != 0)
    }

    /// Sends SIGTERM if the process is still running.
    pub fn terminate(&self) -> anyhow::Result<()> {
        use nix::sys::signal::{Signal, kill};
        let pid = self.pid;
        // If `/proc` belongs to another PID namespace, `kill` would hit a different process.
        anyhow::ensure!(
            own_pid() == Some(std::process::id()),
            "process {pid} is outside this PID namespace; run `kill {pid}` there"
        );
        match self.is_running().then(|| kill(nix::unistd::Pid::from_raw(pid as i32), Signal::SIGTERM)) {
            Some(Err(error)) if self.is_running() => {
                anyhow::bail!("cannot stop process {pid} ({}); run `kill {pid}` as root", error.desc())
            }
            _ => Ok(()),
        }
    }

    pub fn is_running(&self) -> bool {
        Process::find(self.pid).is_some_and(|now| now.started == self.started)
    }

    fn has_variable(&self, variable: &str) -> bool {
        let all = fs::read(format!("/proc/{}/environ", self.pid)).unwrap_or_default();
        let value = |one: &[u8]| one.strip_prefix(variable.as_bytes()).is_some_and(|rest| rest.starts_with(b"="));
        all.split(|byte| *byte == 0).any(value)
    }

    fn age(&self) -> Option<Duration> {
        let uptime = fs::read_to_string("/proc/uptime").ok()?;
        let uptime: f64 = uptime.split(' ').next()?.parse().ok()?;
        Duration::try_from_secs_f64(uptime - self.started as f64 / TICKS_PER_SECOND as f64).ok()
    }
}

fn other_pids() -> impl Iterator<Item = u32> {
    let own = own_pid();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(move |pid| Some(*pid) != own)
}

fn has_thread(pid: u32, name: &str) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.any(|thread| fs::read_to_string(thread.path().join("comm")).is_ok_and(|found| found.trim_end() == name))
}

/// The first value of a field in `/proc/PID/status`.
fn status(pid: u32, field: &str) -> Option<String> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    Some(status.split_once(&format!("\n{field}:"))?.1.split_whitespace().next()?.to_owned())
}

/// The id under which `/proc` shows this process.
fn own_pid() -> Option<u32> {
    fs::read_link("/proc/self").ok()?.to_str()?.parse().ok()
}

/// Parses `/proc/PID/stat`; `None` for a zombie. The name may contain spaces and parentheses.
fn parse(pid: u32, stat: &[u8]) -> Option<Process> {
    let text = String::from_utf8_lossy(stat);
    let (head, tail) = text.rsplit_once(") ")?;
    let (_, name) = head.split_once(" (")?;
    let fields: Vec<&str> = tail.split(' ').collect();
    if matches!(*fields.first()?, "Z" | "X") {
        return None;
    }
    let number = |at: usize| fields.get(at)?.parse().ok();
    Some(Process { pid, name: name.to_owned(), parent: number(1)? as u32, started: number(19)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_time_distinguishes_processes_with_the_same_pid() {
        let me = Process::find(std::process::id()).expect("this process is running");
        assert_eq!(me.parent, std::os::unix::process::parent_id());
        assert!(me.age().is_some_and(|age| age < Duration::from_secs(3600)));
        assert!(me.has_variable("PATH") && !me.has_variable("PAT"));
        assert!(me.is_running() && !Process { started: me.started + 1, ..me }.is_running());
        let stat = |state: &str| format!("7 (a) b) {state} 5 {} 99 0", "1 ".repeat(17).trim_end());
        let found = parse(7, stat("S").as_bytes()).expect("it is well formed");
        assert_eq!((found.name.as_str(), found.parent, found.started), ("a) b", 5, 99));
        assert_eq!(parse(7, stat("Z").as_bytes()), None);
    }
}
