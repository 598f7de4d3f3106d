//! Negotiates the optional FUSE features with the running kernel.
//!
//! `PANDO_FUSE_WITHOUT` disables features, so that each fallback can be tested on any kernel.
//! Not here: the fallbacks (`pando-vfs`); docs/start/install.md lists them.

use std::path::Path;

use fuser::{InitFlags, KernelConfig, Version};
use nix::sys::statfs::{ECRYPTFS_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC, statfs};
use pando_tasks::MachineLimits;
use pando_vfs::KernelFeatures;
use serde::{Deserialize, Serialize};

use crate::error::MountError;
use crate::limits::DEFAULT_READ_AHEAD_KB;

/// The largest possible request (`fs.fuse.max_pages_limit` is 256).
pub(crate) const WRITE_BYTES_MAX: u32 = 1 << 20;
/// The first protocol version with `FUSE_NOTIFY_PRUNE`.
const PRUNE_PROTOCOL: Version = Version(7, 45);
/// Earlier releases offer shared mappings with direct I/O, but their `msync` fails with EIO.
const DIRECT_IO_MMAP_RELEASE: [u32; 3] = [6, 8, 3];

/// Flags that need no fallback in the mount.
const ALWAYS_WANTED: [InitFlags; 15] = [
    InitFlags::FUSE_ASYNC_READ,
    InitFlags::FUSE_ASYNC_DIO,
    InitFlags::FUSE_BIG_WRITES,
    InitFlags::FUSE_MAX_PAGES,
    InitFlags::FUSE_PARALLEL_DIROPS,
    // O_TRUNC comes with the open, so that an overwritten file is committed as one change.
    InitFlags::FUSE_ATOMIC_O_TRUNC,
    // The file system applies the umask, because a default ACL replaces it.
    InitFlags::FUSE_DONT_MASK,
    // Without this flag the kernel reads `security.capability` at each write.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    // A listing includes attributes at first, and for as long as the program uses them.
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    // The kernel drops pages when it sees a new size or mtime.
    InitFlags::FUSE_AUTO_INVAL_DATA,
    // The target of a symbolic link never changes.
    InitFlags::FUSE_CACHE_SYMLINKS,
    // File locks apply across mounts.
    InitFlags::FUSE_POSIX_LOCKS,
    InitFlags::FUSE_FLOCK_LOCKS,
    // `.` and `..` can be looked up, so file handles stay valid after the kernel drops an inode.
    InitFlags::FUSE_EXPORT_SUPPORT,
];

/// All features except those that `PANDO_FUSE_WITHOUT` names or that are broken in this
/// release.
pub(crate) fn allowed_features(release: &str) -> Result<KernelFeatures, MountError> {
    let mut features = KernelFeatures::ALL;
    let without = std::env::var_os("PANDO_FUSE_WITHOUT").unwrap_or_default();
    for name in without.to_string_lossy().split(',').map(str::trim) {
        match name {
            "passthrough" => features.passthrough = false,
            "direct-io-mmap" => features.direct_io_mmap = false,
            "expire-only" => features.expire_only = false,
            "prune" => features.prune = false,
            "resend" => features.resend = false,
            "" => {}
            _ => return Err(MountError::UnknownFeature { name: name.into() }),
        }
    }
    let numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse::<u32>().ok());
    features.direct_io_mmap &= numbers.ge(DIRECT_IO_MMAP_RELEASE);
    Ok(features)
}

/// Whether this Linux release drops a cached absent name on request. Releases from 6.19 to 7.1 do
/// not: <https://lkml.iu.edu/2605.3/12344.html>.
pub(crate) fn drops_absent_names(release: &str) -> bool {
    let mut numbers = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    let version = (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default());
    !((6, 19)..(7, 2)).contains(&version)
}

/// Whether the kernel uses SELinux, or that is unknown. A container may lack `/sys/fs/selinux`.
pub(crate) fn has_selinux() -> bool {
    std::fs::read_to_string("/proc/filesystems").map_or(true, |known| known.contains("selinuxfs"))
}

/// What the kernel has offered in its `FUSE_INIT`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct KernelOffer {
    major: u32,
    minor: u32,
    flags: u64,
}

impl KernelOffer {
    pub(crate) fn has_resend(self) -> bool {
        self.flags & InitFlags::FUSE_HAS_RESEND.bits() != 0
    }

    pub(crate) fn of(config: &KernelConfig) -> KernelOffer {
        let Version(major, minor) = config.kernel_abi();
        KernelOffer { major, minor, flags: config.capabilities().bits() }
    }

    /// A `FUSE_INIT` with this offer. Layout: fuse_in_header, fuse_init_in.
    pub(crate) fn as_request(self) -> Vec<u8> {
        const INIT: u32 = 26;
        const HEADER_BYTES: usize = 40;
        const REQUEST_BYTES: u32 = 104;
        let flags = self.flags | InitFlags::FUSE_INIT_EXT.bits();
        let mut request = [REQUEST_BYTES, INIT, 2].map(u32::to_ne_bytes).concat();
        request.resize(HEADER_BYTES, 0);
        let fields = [self.major, self.minor, DEFAULT_READ_AHEAD_KB << 10, flags as u32, (flags >> 32) as u32];
        request.extend(fields.map(u32::to_ne_bytes).concat());
        request.resize(REQUEST_BYTES as usize, 0);
        request
    }
}

/// The features that a mount requests from the kernel.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Negotiation {
    pub(crate) wanted: KernelFeatures,
    /// Request ACL support, which also makes the kernel check permissions.
    pub(crate) acls: bool,
    pub(crate) stack_depth: u32,
}

impl Negotiation {
    /// Returns the wanted features that the kernel has.
    pub(crate) fn negotiate(self, config: &mut KernelConfig, buffer_bytes: u64) -> KernelFeatures {
        let Negotiation { wanted, acls, stack_depth } = self;
        for flag in ALWAYS_WANTED.into_iter().chain(acls.then_some(InitFlags::FUSE_POSIX_ACL)) {
            if config.add_capabilities(flag).is_err() {
                tracing::debug!(?flag, "this kernel does not offer the FUSE flag");
            }
        }
        // This default of fuser changes the layout of `FUSE_SETXATTR`. A take-over by or from
        // another release needs the same layout, and so does the check of a guest's requests.
        config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
        let _ = config.set_max_write(WRITE_BYTES_MAX);
        let _ = config.set_max_background(MachineLimits::background_requests(buffer_bytes));
        KernelFeatures {
            passthrough: wanted.passthrough
                && config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok()
                && config.set_max_stack_depth(stack_depth).is_ok(),
            direct_io_mmap: wanted.direct_io_mmap
                && config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok(),
            expire_only: wanted.expire_only && config.capabilities().contains(InitFlags::FUSE_HAS_EXPIRE_ONLY),
            prune: wanted.prune && config.kernel_abi() >= PRUNE_PROTOCOL,
            resend: wanted.resend && config.capabilities().contains(InitFlags::FUSE_HAS_RESEND),
        }
    }
}

/// The stacking depth of a mount with passthrough to this folder. Linux allows two layers, so an
/// overlay can be put over the mount only if the folder is not on a stacked file system.
pub(crate) fn stack_depth(folder: &Path) -> u32 {
    let stacked = [OVERLAYFS_SUPER_MAGIC, ECRYPTFS_SUPER_MAGIC];
    1 + u32::from(statfs(folder).is_ok_and(|found| stacked.contains(&found.filesystem_type())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_that_keep_absent_names_are_known() {
        for (release, drops) in [
            ("6.1.0-18-amd64", true),
            ("6.18.3", true),
            ("6.19.0-rc1", false),
            ("7.1.4", false),
            ("7.2.0", true),
            ("", true),
        ] {
            assert_eq!(drops_absent_names(release), drops, "{release}");
        }
    }

    #[test]
    fn releases_with_broken_msync_get_no_direct_io_mmap() {
        for (release, works) in
            [("6.6.9", false), ("6.8.0-45-generic", false), ("6.8.3\n", true), ("6.12.1+bpo", true), ("", false)]
        {
            assert_eq!(allowed_features(release).unwrap().direct_io_mmap, works, "{release}");
        }
    }
}
