//! Mounts for one user through `fusermount3`, and returns the FUSE device.
//!
//! If fuser makes such a mount itself, it refuses a FLUSH from any other user, so `sudo cat > FILE`
//! fails at its close. A session over this device needs no such filter: without `allow_other` the
//! kernel keeps other users out.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use fuser::MountOption;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

pub(crate) fn mount(path: &Path, options: &[MountOption]) -> io::Result<OwnedFd> {
    let options = options.iter().map(option_text).collect::<io::Result<Vec<_>>>()?.join(",");
    let (ours, theirs) = UnixStream::pair()?;
    let output = Command::new("fusermount3")
        .args(["-o", &options, "--"])
        .arg(path)
        .env("_FUSE_COMMFD", "0")
        .stdin(OwnedFd::from(theirs))
        .output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    let (mut byte, mut control) = ([0], nix::cmsg_space!(RawFd));
    let mut buffers = [IoSliceMut::new(&mut byte)];
    let message = recvmsg::<()>(ours.as_raw_fd(), &mut buffers, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
    match message.cmsgs()?.next() {
        // SAFETY: the kernel has just made this descriptor, and nothing else owns it.
        Some(ControlMessageOwned::ScmRights(fds)) if fds.len() == 1 => Ok(unsafe { OwnedFd::from_raw_fd(fds[0]) }),
        _ => Err(io::Error::other("fusermount3 sent no descriptor")),
    }
}

fn option_text(option: &MountOption) -> io::Result<String> {
    Ok(match option {
        MountOption::FSName(name) => format!("fsname={}", name.replace('\\', "\\\\").replace(',', "\\,")),
        MountOption::CUSTOM(text) => text.clone(),
        MountOption::DefaultPermissions => "default_permissions".into(),
        MountOption::Dev => "dev".into(),
        MountOption::Suid => "suid".into(),
        MountOption::NoExec => "noexec".into(),
        MountOption::RO => "ro".into(),
        other => return Err(io::Error::other(format!("{other:?} cannot be passed to fusermount3"))),
    })
}
