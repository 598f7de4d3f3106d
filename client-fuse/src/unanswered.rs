//! The requests that a dead process has read and not answered. Their callers cannot be killed.
//!
//! From Linux 6.9 on the kernel sends them again. Before that they get EIO.
//! Invariant: nothing here runs while another process reads the device.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use pando_client::mount_state::{MountState, Saved, StateKind};
use serde::{Deserialize, Serialize};

use crate::notifier::write_message;

/// `FUSE_NOTIFY_RESEND` (linux/fuse.h).
const RESEND: i32 = 7;
/// A request that was read but not saved yet has a number this near to the latest one.
const NUMBER_DISTANCE_MAX: u64 = 1 << 15;
/// The kernel wants room for the largest write and its headers.
pub(crate) const REQUEST_BYTES_MAX: usize = 2 << 20;
/// The requests that one call refuses, because programs may keep sending more.
const REFUSALS_MAX: usize = 1 << 16;

/// The number of a request in progress. It is saved only if the kernel cannot resend.
#[derive(Serialize, Deserialize)]
pub(crate) struct OpenRequest(pub(crate) u64);

impl Saved for OpenRequest {
    const KIND: StateKind = StateKind::OpenRequest;
}

#[derive(Serialize, Deserialize)]
pub(crate) struct LatestRequest(pub(crate) u64);

impl Saved for LatestRequest {
    const KIND: StateKind = StateKind::LatestRequest;
}

pub(crate) fn resend(device: &File) -> io::Result<()> {
    write_message(device, RESEND, 0, &[])
}

/// Answers the predecessor's requests with EIO. Returns the latest number.
pub(crate) fn fail(device: &File, state: &MountState) -> io::Result<u64> {
    let latest = state.inherit().map_err(io::Error::other)?;
    let latest = latest.into_iter().map(|(LatestRequest(number), _)| number).max().unwrap_or(0);
    let open = state.inherit().map_err(io::Error::other)?;
    // Requests have even numbers from 2 on.
    let near = (latest.saturating_sub(NUMBER_DISTANCE_MAX).max(2)..latest + NUMBER_DISTANCE_MAX).step_by(2);
    for number in open.into_iter().map(|(OpenRequest(number), _)| number).chain(near) {
        // The kernel refuses a number that is not open.
        let _ = write_message(device, -libc::EIO, number, &[]);
    }
    Ok(latest)
}

/// False once the file system of a FUSE device is unmounted everywhere.
pub fn is_connected(device: &File) -> bool {
    let mut polled = [PollFd::new(device.as_fd(), PollFlags::empty())];
    poll(&mut polled, PollTimeout::ZERO) != Ok(1)
}

/// Answers the waiting requests with ENOTCONN, for a mount that no process will serve again.
/// Closing the device is not enough while a thread of a dead process waits for one of them.
pub fn refuse_requests(mut device: &File) {
    let _ = resend(device);
    if fcntl(device, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).is_err() {
        return;
    }
    let mut request = vec![0; REQUEST_BYTES_MAX];
    for _ in 0..REFUSALS_MAX {
        let Ok(16..) = device.read(&mut request) else { return };
        let number = u64::from_ne_bytes(request[8..16].try_into().expect("eight bytes"));
        let _ = write_message(device, -libc::ENOTCONN, number, &[]);
    }
}
