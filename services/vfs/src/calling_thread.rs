//! The thread that waits for a reply: its system call, its pending signals and its groups.
//!
//! A FUSE request has none of these facts. A front end whose callers run on this host supplies
//! them through a [`ThreadInspector`]. The threads of a guest or another container cannot be
//! inspected. Invariant: a missing fact is reported as unknown and is never guessed.

use std::sync::Arc;

use pando_types::{Errno, InodeId};

use crate::limits::POLL_INTERVAL;

/// A thread that is not asleep yet is checked this often without a pause.
const QUICK_CHECKS: u32 = 4;
/// The most checks of such a thread. Enough for a control group that is throttled for seconds.
const CHECKS_MAX: u32 = 30_000;
/// The processor time that a `read` needs from finding a cached page to checking the file's size.
const PROGRESS_NS: u64 = 50_000;

/// A thread id of the kernel that sends the requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ThreadId(pub u32);

/// The system call in which a thread sleeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SystemCall {
    /// The thread is not asleep, so its call cannot be seen yet.
    NotAsleep,
    /// `read` or one of its variants.
    Read,
    /// `rename` or one of its variants.
    Rename,
    /// `fcntl` for a lock of the open file description.
    OfdLock,
    /// Any other call, or a page fault.
    Other,
}

/// The most serious signal that an interrupted thread has pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PendingSignal {
    /// A signal that ends the process.
    Fatal,
    /// SIGINT, SIGTERM or SIGQUIT with a handler.
    HandledStop,
    /// Any other signal, such as that of a timer or a debugger.
    Harmless,
    /// The thread cannot be inspected.
    Unknown,
}

/// Inspects the threads of this host. `None` means that a thread is not visible.
pub trait ThreadInspector: Send + Sync {
    /// The thread that calls this method.
    fn current(&self) -> ThreadId;
    fn supplementary_groups(&self, thread: ThreadId) -> Option<Vec<u32>>;
    fn system_call(&self, thread: ThreadId) -> Option<SystemCall>;
    fn signal(&self, thread: ThreadId) -> Option<PendingSignal>;
    /// Whether the thread runs or waits for a processor.
    fn is_runnable(&self, thread: ThreadId) -> Option<bool>;
    /// The processor time that the thread has used.
    fn run_time_ns(&self, thread: ThreadId) -> Option<u64>;
    /// Whether the thread is exiting because of a signal, or with another code than 0.
    fn exits_with_failure(&self, thread: ThreadId) -> Option<bool>;
    /// Its number in this process's `/proc`.
    fn id_in_proc(&self, thread: ThreadId) -> Option<u32>;
    /// The thread's process, and then the ancestors of that process. `None` once it has exited.
    fn ancestry(&self, thread: ThreadId) -> Option<Vec<ThreadId>>;
    /// The numbers of the thread's descriptors that refer to a file of the mount.
    fn descriptors(&self, thread: ThreadId, file: InodeId) -> Option<Vec<i32>>;
    /// Whether this descriptor of the thread refers to a file of the mount.
    fn is_descriptor_of(&self, thread: ThreadId, descriptor: i32, file: InodeId) -> bool;
}

/// Answers questions about calling threads, with or without an inspector.
#[derive(Clone)]
pub(crate) struct CallingThreads(Option<Arc<dyn ThreadInspector>>);

impl CallingThreads {
    pub(crate) fn new(inspector: Option<Arc<dyn ThreadInspector>>) -> CallingThreads {
        CallingThreads(inspector)
    }

    pub(crate) fn current(&self) -> Option<ThreadId> {
        Some(self.0.as_ref()?.current())
    }

    /// Empty if the groups are unknown.
    pub(crate) fn supplementary_groups(&self, thread: Option<ThreadId>) -> Vec<u32> {
        thread.and_then(|thread| self.0.as_ref()?.supplementary_groups(thread)).unwrap_or_default()
    }

    pub(crate) fn signal(&self, thread: Option<ThreadId>) -> PendingSignal {
        thread.and_then(|thread| self.0.as_ref()?.signal(thread)).unwrap_or(PendingSignal::Unknown)
    }

    pub(crate) fn id_in_proc(&self, thread: Option<ThreadId>) -> Option<u32> {
        self.0.as_ref()?.id_in_proc(thread?)
    }

    pub(crate) fn is_runnable(&self, thread: Option<ThreadId>) -> bool {
        thread.and_then(|thread| self.0.as_ref()?.is_runnable(thread)) == Some(true)
    }

    pub(crate) fn exits_with_failure(&self, thread: Option<ThreadId>) -> bool {
        thread.and_then(|thread| self.0.as_ref()?.exits_with_failure(thread)) == Some(true)
    }

    pub(crate) fn ancestry(&self, thread: Option<ThreadId>) -> Option<Vec<ThreadId>> {
        self.0.as_ref()?.ancestry(thread?)
    }

    pub(crate) fn descriptors(&self, thread: Option<ThreadId>, file: InodeId) -> Option<Vec<i32>> {
        self.0.as_ref()?.descriptors(thread?, file)
    }

    pub(crate) fn is_standard_error(&self, thread: Option<ThreadId>, file: InodeId) -> bool {
        let inspected = self.0.as_ref().zip(thread);
        inspected.is_some_and(|(inspector, thread)| inspector.is_descriptor_of(thread, libc::STDERR_FILENO, file))
    }

    pub(crate) fn is_in_read(&self, thread: ThreadId) -> bool {
        self.system_call(Some(thread)) == Some(SystemCall::Read)
    }

    /// `None` if the thread's system call cannot be seen.
    pub(crate) fn is_in_rename(&self, thread: Option<ThreadId>) -> Option<bool> {
        self.system_call(thread).filter(|call| *call != SystemCall::NotAsleep).map(|call| call == SystemCall::Rename)
    }

    /// Fails with ENOLCK if the thread never goes to sleep.
    pub(crate) async fn is_in_ofd_lock(&self, thread: Option<ThreadId>) -> Result<bool, Errno> {
        Ok(call_once_asleep(|| self.system_call(thread)).await? == Some(SystemCall::OfdLock))
    }

    /// Returns when the thread sleeps, has run for a moment, or is not visible. It has then left
    /// the point in the kernel at which it may have been preempted.
    pub(crate) async fn wait_for_progress(&self, thread: ThreadId) {
        let run_time_ns = || self.0.as_ref().filter(|_| self.is_runnable(Some(thread)))?.run_time_ns(thread);
        let Some(before) = run_time_ns() else { return };
        while run_time_ns().is_some_and(|now| now < before + PROGRESS_NS) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn system_call(&self, thread: Option<ThreadId>) -> Option<SystemCall> {
        self.0.as_ref()?.system_call(thread?)
    }
}

/// Waits until a thread's system call is visible, because a request can arrive before its thread
/// sleeps. An OFD lock that is mistaken for a POSIX lock could get a false EDEADLK.
async fn call_once_asleep(mut inspect: impl FnMut() -> Option<SystemCall>) -> Result<Option<SystemCall>, Errno> {
    for check in 0..CHECKS_MAX {
        match inspect() {
            Some(SystemCall::NotAsleep) if check < QUICK_CHECKS => std::thread::yield_now(),
            Some(SystemCall::NotAsleep) => tokio::time::sleep(POLL_INTERVAL).await,
            call => return Ok(call),
        }
    }
    Err(Errno::ENOLCK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ofd_lock_is_recognised_when_its_request_arrives_before_the_thread_sleeps() {
        let mut calls = std::iter::repeat_n(SystemCall::NotAsleep, 8).chain([SystemCall::OfdLock]);
        assert_eq!(call_once_asleep(|| calls.next()).await, Ok(Some(SystemCall::OfdLock)));
        assert_eq!(call_once_asleep(|| None).await, Ok(None));
    }

    #[test]
    fn guest_thread_is_unknown_even_if_this_host_has_the_same_id() {
        let (threads, thread) = (CallingThreads::new(None), Some(ThreadId(std::process::id())));
        assert_eq!((threads.signal(thread), threads.is_in_rename(thread)), (PendingSignal::Unknown, None));
    }
}
