//! The settings of a mount, and the properties of the kernel that it serves.

use pando_types::InodeId;
use serde::{Deserialize, Serialize};

/// The settings that are fixed before mounting.
#[derive(Debug, Clone)]
pub struct VfsConfig {
    /// The directory that is mounted.
    pub root: InodeId,
    /// The kernel may cache names, attributes and file content.
    pub caches: bool,
    /// The kernel may read local copies directly. Only for read-only mounts.
    pub passthrough: bool,
    pub squash: Option<Squash>,
    /// Files below these directories may be closed before the object store has their bytes.
    pub staged: Vec<InodeId>,
    /// The kernel drops a cached absent name on request. If not, absent names are not cached.
    pub drops_absent_names: bool,
    /// The kernel may use SELinux, and then must learn that a file has no label.
    pub has_selinux: bool,
    /// The kernel's page size.
    pub page_bytes: usize,
}

/// Maps callers to another user, who then owns their new files and whose permissions apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Squash {
    /// Map every caller. If false, only root is mapped.
    pub everybody: bool,
    /// The user that callers are mapped to.
    pub uid: u32,
    /// The only group of that user.
    pub gid: u32,
}

/// The optional features of a kernel. The file system has a fallback for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelFeatures {
    /// The kernel can read local copies directly.
    pub passthrough: bool,
    /// Files that are open with direct I/O can be mapped shared.
    pub direct_io_mmap: bool,
    /// A name can be expired without detaching the working directories and mounts below it.
    pub expire_only: bool,
    /// The kernel forgets idle inodes on request.
    pub prune: bool,
    /// The kernel sends unanswered requests again on request.
    pub resend: bool,
}

impl KernelFeatures {
    pub const ALL: KernelFeatures =
        KernelFeatures { passthrough: true, direct_io_mmap: true, expire_only: true, prune: true, resend: true };
}
