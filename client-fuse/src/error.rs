//! The errors of mounting and unmounting.

use std::io;
use std::path::PathBuf;

/// Why a directory cannot be mounted or unmounted. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The path is empty, or it is relative and the working directory is gone.
    #[error("{path} is not a valid path")]
    InvalidPath {
        /// The path as the user gave it.
        path: PathBuf,
        /// Why it cannot be made absolute.
        source: io::Error,
    },
    /// The mount point does not exist.
    #[error("{path} does not exist; create it with mkdir first")]
    Missing {
        /// The mount point.
        path: PathBuf,
    },
    /// A directory that the options name does not exist in the file system.
    #[error("there is no directory `{path}` in the file system ({reason}); make it first, or mount all of it")]
    NoDirectory {
        /// The path inside the file system, as the user gave it.
        path: String,
        /// Why its lookup failed.
        reason: String,
    },
    /// The mount point is not a directory.
    #[error("{path} is not a directory; name an empty directory to mount on")]
    NotADirectory {
        /// The mount point.
        path: PathBuf,
    },
    /// The mount would hide the files in the mount point.
    #[error("{path} is not empty; name an empty directory to mount on")]
    NotEmpty {
        /// The mount point.
        path: PathBuf,
    },
    /// The mount point already has a live FUSE mount.
    #[error("something is mounted on {path} already; unmount it or name another directory")]
    InUse {
        /// The mount point.
        path: PathBuf,
    },
    /// The mount's processes were killed, and this user cannot end its connection.
    #[error("{path} hangs, because its processes were killed; ask root to run `umount -f` on it")]
    Hanging {
        /// The mount point.
        path: PathBuf,
    },
    /// The mount point cannot be read.
    #[error("cannot look into {path}: {source}; check its permissions")]
    Unreadable {
        /// The mount point.
        path: PathBuf,
        /// The error of the system call.
        source: io::Error,
    },
    /// The kernel or fusermount3 refused to mount.
    #[error("cannot mount on {path}: {source}; {}", advice(.source))]
    Refused {
        /// The mount point.
        path: PathBuf,
        /// The error that was reported.
        source: io::Error,
    },
    /// `PANDO_FUSE_WITHOUT` names an unknown feature.
    #[error(
        "PANDO_FUSE_WITHOUT names `{name}`; choose from passthrough, direct-io-mmap, expire-only, prune and resend"
    )]
    UnknownFeature {
        /// The unknown name.
        name: String,
    },
    /// A new process cannot continue the mount.
    #[error("cannot take over the mount at {path}: {reason}")]
    TakeOver {
        /// The mount point.
        path: PathBuf,
        /// The step that failed.
        reason: String,
    },
    /// The mount table cannot be read.
    #[error("cannot read the list of mounts")]
    MountTable(#[source] io::Error),
    /// A dead mount is left for the operator to free.
    #[error("{path} {reason}; free it with `umount -l`")]
    DeadMount {
        /// The mount point.
        path: PathBuf,
        /// The rest of a sentence that begins with the path.
        reason: &'static str,
    },
    /// fusermount3 cannot be started.
    #[error("cannot run fusermount3, which unmounts for users; install the package fuse3")]
    NoFusermount(#[source] io::Error),
    /// The mount belongs to another user.
    #[error("{path} was mounted by another user; only that user and root may unmount it")]
    NotOwner {
        /// The mount point.
        path: PathBuf,
    },
    /// The kernel or fusermount3 refused to unmount.
    #[error("cannot unmount {path}: {reason}")]
    Unmount {
        /// The mount point.
        path: PathBuf,
        /// The error that was reported.
        reason: String,
    },
}

fn advice(refusal: &io::Error) -> &'static str {
    if refusal.kind() == io::ErrorKind::QuotaExceeded {
        return "raise their mounts_max, or unmount others";
    }
    match refusal.to_string().contains("mounting over filesystem type") {
        true => "users may not mount on this file system, so name a directory on a local disk or mount as root",
        false => "check that /dev/fuse exists and that you are root or have fusermount3",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forbidden_file_system_type_advises_another_directory() {
        let source = io::Error::other("fusermount3: mounting over filesystem type 0x0bd00bd0 is forbidden");
        let text = MountError::Refused { path: "/lustre/mnt".into(), source }.to_string();
        assert!(text.contains("local disk") && !text.contains("/dev/fuse"), "{text}");
    }
}
