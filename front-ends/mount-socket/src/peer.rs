//! Asks the kernel who is at the other end of a Unix socket.

pub(crate) mod rights;

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use nix::sys::socket::{getsockopt, sockopt};
use pando_types::caller::User;

/// The most supplementary groups that are read. Linux allows 65,536; a caller with more than this
/// uses system calls.
const GROUPS_MAX: usize = 1024;

/// The effective user and the groups that the other process had when it connected or listened.
pub(crate) fn peer_user(socket: &impl AsFd) -> io::Result<User> {
    let credentials = getsockopt(socket, sockopt::PeerCredentials)?;
    let mut groups = vec![0_u32; GROUPS_MAX];
    let mut bytes = size_of_val(&groups[..]) as libc::socklen_t;
    let descriptor = socket.as_fd().as_raw_fd();
    // SAFETY: `groups` has room for `bytes` bytes, and the kernel writes no more than that.
    let result = unsafe {
        libc::getsockopt(descriptor, libc::SOL_SOCKET, libc::SO_PEERGROUPS, groups.as_mut_ptr().cast(), &mut bytes)
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    groups.truncate(bytes as usize / size_of::<u32>());
    Ok(User::new(credentials.uid(), credentials.gid()).with_groups(groups))
}
