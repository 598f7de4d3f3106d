//! The optional FUSE features of the running kernel, and their negotiation.
//!
//! `PANDO_FUSE_WITHOUT` takes features away, so that each fallback can be tested on any kernel.
//! Not here: the fallbacks; docs/kernels.md lists them.

use std::path::Path;

use fuser::{InitFlags, KernelConfig, Version};
use nix::sys::statfs::{ECRYPTFS_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC, statfs};

use crate::error::MountError;

/// As much as one request can be (fs.fuse.max_pages_limit is 256).
const WRITE_BYTES_MAX: u32 = 1 << 20;
/// Read-ahead and page writes in flight; fuser's 16 is too few for several streams.
const BACKGROUND_REQUESTS_MAX: u16 = 64;
/// The protocol that brought `FUSE_NOTIFY_PRUNE`.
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
    // The kernel leaves the umask to us: a default ACL replaces it.
    InitFlags::FUSE_DONT_MASK,
    // Instead of asking for security.capability at each write.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    // Attributes with the first listing, and as long as the program looks at them.
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    // Pages go when the size or mtime turns out changed.
    InitFlags::FUSE_AUTO_INVAL_DATA,
    // A target never changes.
    InitFlags::FUSE_CACHE_SYMLINKS,
    // Locks hold between mounts.
    InitFlags::FUSE_POSIX_LOCKS,
    InitFlags::FUSE_FLOCK_LOCKS,
    // `.` and `..` can be looked up: file handles stay good when the kernel has dropped the inode.
    InitFlags::FUSE_EXPORT_SUPPORT,
];

/// Features that have a fallback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Features {
    /// The kernel reads local copies by itself.
    pub(crate) passthrough: bool,
    /// Files that are open with direct I/O can be mapped shared.
    pub(crate) direct_io_mmap: bool,
    /// A name can be expired without detaching what is at work below it.
    pub(crate) expire_only: bool,
    /// The kernel forgets idle inodes on request.
    pub(crate) prune: bool,
}

impl Features {
    pub(crate) const ALL: Features =
        Features { passthrough: true, direct_io_mmap: true, expire_only: true, prune: true };

    /// All but those that `PANDO_FUSE_WITHOUT` names or that are broken in this kernel release.
    pub(crate) fn allowed(release: &str) -> Result<Features, MountError> {
        let mut features = Features::ALL;
        let without = std::env::var_os("PANDO_FUSE_WITHOUT").unwrap_or_default();
        for name in without.to_string_lossy().split(',').map(str::trim) {
            match name {
                "passthrough" => features.passthrough = false,
                "direct-io-mmap" => features.direct_io_mmap = false,
                "expire-only" => features.expire_only = false,
                "prune" => features.prune = false,
                "" => {}
                _ => return Err(MountError::UnknownFeature { name: name.into() }),
            }
        }
        let numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse::<u32>().ok());
        features.direct_io_mmap &= numbers.ge(DIRECT_IO_MMAP_RELEASE);
        Ok(features)
    }
}

/// What a mount asks of the kernel.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Negotiation {
    pub(crate) wanted: Features,
    /// ACLs make the kernel check permissions.
    pub(crate) acls: bool,
    pub(crate) stack_depth: u32,
}

impl Negotiation {
    /// Returns the wanted features that the kernel has.
    pub(crate) fn agree(self, config: &mut KernelConfig) -> Features {
        let Negotiation { wanted, acls, stack_depth } = self;
        for flag in ALWAYS_WANTED.into_iter().chain(acls.then_some(InitFlags::FUSE_POSIX_ACL)) {
            if config.add_capabilities(flag).is_err() {
                tracing::debug!(?flag, "this kernel does not offer it");
            }
        }
        let _ = config.set_max_write(WRITE_BYTES_MAX);
        let _ = config.set_max_background(BACKGROUND_REQUESTS_MAX);
        Features {
            passthrough: wanted.passthrough
                && config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok()
                && config.set_max_stack_depth(stack_depth).is_ok(),
            direct_io_mmap: wanted.direct_io_mmap
                && config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok(),
            expire_only: wanted.expire_only && config.capabilities().contains(InitFlags::FUSE_HAS_EXPIRE_ONLY),
            prune: wanted.prune && config.kernel_abi() >= PRUNE_PROTOCOL,
        }
    }
}

/// The stacking depth of a mount with passthrough to this folder. Linux allows two layers, so an
/// overlay can go over the mount only if the folder is not on one.
pub(crate) fn stack_depth(folder: &Path) -> u32 {
    let stacked = [OVERLAYFS_SUPER_MAGIC, ECRYPTFS_SUPER_MAGIC];
    1 + u32::from(statfs(folder).is_ok_and(|found| stacked.contains(&found.filesystem_type())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_with_broken_msync_get_no_direct_io_mmap() {
        for (release, works) in
            [("6.6.9", false), ("6.8.0-45-generic", false), ("6.8.3\n", true), ("6.12.1+bpo", true), ("", false)]
        {
            assert_eq!(Features::allowed(release).unwrap().direct_io_mmap, works, "{release}");
        }
    }
}
