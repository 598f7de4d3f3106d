//! Warnings about features and limits of the kernel or container that restrict a mount.
//!
//! Not here: printing them. Invariant: there is no warning about a feature that the mount would not
//! use.

use nix::sys::resource::{Resource, getrlimit};
use pando_vfs::KernelFeatures;

use crate::limits::DESCRIPTORS_MIN;
use crate::mount_options::{MountOptions, Restriction};

/// `wants_passthrough` is true if the options ask for passthrough, even if it is unavailable.
pub(crate) fn of_features(features: KernelFeatures, options: &MountOptions, wants_passthrough: bool) -> Vec<String> {
    let is_writable = !options.restrictions.contains(&Restriction::ReadOnly);
    let all = [
        (
            wants_passthrough && !features.passthrough,
            "no FUSE passthrough here, so the local cache is read more slowly; use Linux 6.9 or later as the host's \
             root, or pass --no-passthrough",
        ),
        (
            !features.direct_io_mmap && options.caches && is_writable,
            "on this kernel files opened O_RDWR are written more slowly, and cannot be mapped shared if opened with \
             O_APPEND or O_DIRECT; use Linux 6.8.3 or later",
        ),
        (
            !features.direct_io_mmap && !options.caches,
            "on this kernel no file can be mapped shared with --no-cache; leave it out, or use Linux 6.8.3 or later",
        ),
        (
            !features.expire_only && options.caches,
            "this kernel cannot cache the names of directories safely, so deep paths are slower; use Linux 6.5 or later",
        ),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.into()).collect()
}

pub(crate) fn of_limits() -> Vec<String> {
    let mut warnings = Vec::new();
    if let Ok((limit @ ..DESCRIPTORS_MIN, _)) = getrlimit(Resource::RLIMIT_NOFILE) {
        warnings.push(format!(
            "only {limit} file descriptors are allowed, which connections and cached files share; raise the hard \
             limit (`ulimit -Hn`, LimitNOFILE=) to {DESCRIPTORS_MIN} or more"
        ));
    }
    for name in ["max_request_timeout", "default_request_timeout"] {
        let value = std::fs::read_to_string(format!("/proc/sys/fs/fuse/{name}")).unwrap_or_default();
        if let Ok(seconds @ 1..) = value.trim().parse::<u32>() {
            warnings.push(format!(
                "the kernel ends this mount if a program waits {seconds} s, even for a file lock; run `sysctl \
                 fs.fuse.{name}=0` and mount again"
            ));
        }
    }
    warnings
}
