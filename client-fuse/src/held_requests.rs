//! Holds the kernel's requests while a successor waits for its servers, and lets killed programs
//! end.
//!
//! The kernel sends all held requests again when the successor serves.
//! Invariant: only a process that is dying gets an answer.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use pando_vfs::{PendingSignal, ThreadId, ThreadInspector, Vfs};
use tokio::task::spawn_blocking;

use crate::calling_process::ProcInspector;
use crate::notifier::write_message;
use crate::unanswered::{self, REQUEST_BYTES_MAX};

/// Without an outage, a take-over has ended by then.
const START_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

// The opcodes and the size of `fuse_in_header` (linux/fuse.h).
const FORGET: u32 = 2;
const FLUSH: u32 = 25;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;
const HEADER_BYTES: usize = 40;

/// The thread that reads the device until the successor can.
pub(crate) struct RequestHolder {
    stop: SyncSender<()>,
    thread: JoinHandle<io::Result<HeldRequests>>,
}

/// The kernel bounds them: each has a waiting thread, or is one of a few in the background.
#[derive(Default)]
struct HeldRequests {
    waiting: HashMap<u64, HeldRequest>,
    /// The lookups that the kernel has forgotten of each inode. It does not say that again.
    forgotten: HashMap<u64, u64>,
    answered_closes: Vec<ClosedFile>,
}

struct HeldRequest {
    thread: ThreadId,
    is_interrupted: bool,
    closes: Option<ClosedFile>,
}

struct ClosedFile {
    inode: u64,
    lock_owner: u64,
}

impl RequestHolder {
    /// Only for a kernel that can send requests again.
    pub(crate) fn start(device: Arc<File>) -> RequestHolder {
        let (stop, stopped) = mpsc::sync_channel(0);
        RequestHolder { stop, thread: thread::spawn(move || hold(&device, &stopped)) }
    }

    /// Ends the thread, and catches up on the requests that will not come again.
    pub(crate) async fn finish(self, fs: &Vfs) -> io::Result<()> {
        let RequestHolder { stop, thread } = self;
        drop(stop);
        let held = spawn_blocking(move || thread.join().expect("the kernel sends whole requests")).await??;
        for ClosedFile { inode, lock_owner } in held.answered_closes {
            fs.release_process_locks(fs.inode(inode), lock_owner).await;
        }
        for (inode, lookups) in held.forgotten {
            fs.forget(fs.inode(inode), lookups);
        }
        Ok(())
    }
}

fn hold(mut device: &File, stopped: &Receiver<()>) -> io::Result<HeldRequests> {
    let mut held = HeldRequests::default();
    let goes_on_after = |pause| stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout);
    if goes_on_after(START_DELAY) {
        unanswered::resend(device)?;
        fcntl(device, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let mut request = vec![0; REQUEST_BYTES_MAX];
        while goes_on_after(POLL_INTERVAL) {
            while let Ok(length @ HEADER_BYTES..) = device.read(&mut request) {
                held.add(&request[..length]);
            }
            held.answer_dying(device);
        }
    }
    // The flag belongs to the device, so an earlier successor may have left it set.
    fcntl(device, FcntlArg::F_SETFL(OFlag::empty()))?;
    Ok(held)
}

impl HeldRequests {
    fn add(&mut self, request: &[u8]) {
        let opcode = u32_at(request, 4);
        let inode = u64_at(request, 16);
        let body = &request[HEADER_BYTES..];
        match opcode {
            FORGET => *self.forgotten.entry(inode).or_default() += u64_at(body, 0),
            BATCH_FORGET => {
                for entry in body[8..].as_chunks::<16>().0 {
                    *self.forgotten.entry(u64_at(entry, 0)).or_default() += u64_at(entry, 8);
                }
            }
            INTERRUPT => {
                self.waiting.entry(u64_at(body, 0)).and_modify(|held| held.is_interrupted = true);
            }
            _ => {
                let thread = ThreadId(u32_at(request, 32));
                let closes = (opcode == FLUSH).then(|| ClosedFile { inode, lock_owner: u64_at(body, 16) });
                self.waiting.insert(u64_at(request, 8), HeldRequest { thread, is_interrupted: false, closes });
            }
        }
    }

    fn answer_dying(&mut self, device: &File) {
        for (number, request) in self.waiting.extract_if(|_, request| request.is_dying()) {
            // This fails only if the mount has ended.
            write_message(device, -libc::EINTR, number, &[]).ok();
            self.answered_closes.extend(request.closes);
        }
    }
}

impl HeldRequest {
    fn is_dying(&self) -> bool {
        // No signal reaches a process that is closing its files at its exit.
        (self.closes.is_some() && ProcInspector::default().exits_with_failure(self.thread) == Some(true))
            || (self.is_interrupted && ProcInspector::default().signal(self.thread) == Some(PendingSignal::Fatal))
    }
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_ne_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_ne_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}
