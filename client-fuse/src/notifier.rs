//! Writes notifications to the FUSE device.
//!
//! Not here: when they are sent (`lib/vfs/src/kernel_cache.rs`). A failure is only logged.

use std::fs::File;
use std::io::Write;

use fuser::{INodeNo, Notifier};
use pando_types::InodeId;
use pando_vfs::{KERNEL_ROOT, KernelNotifier};

/// `FUSE_NOTIFY_INVAL_ENTRY` (linux/fuse.h).
const INVAL_ENTRY: i32 = 3;
/// `FUSE_NOTIFY_PRUNE`, from Linux 6.18 on.
const PRUNE: i32 = 9;
/// `FUSE_EXPIRE_ONLY`: the name is looked up again, and mounts and working directories below it
/// stay.
const EXPIRE_ONLY: u32 = 1;

pub(crate) struct DeviceNotifier {
    pub(crate) notifier: Notifier,
    /// The FUSE device, for the notifications that are encoded here.
    pub(crate) device: File,
    /// The directory that is mounted.
    pub(crate) root: InodeId,
}

impl DeviceNotifier {
    fn number(&self, inode: InodeId) -> u64 {
        if inode == self.root { KERNEL_ROOT } else { inode.0 }
    }

    /// Layout: fuse_notify_inval_entry_out, name, NUL.
    fn invalidate(&self, parent: InodeId, name: &[u8], flags: u32) {
        let number = self.number(parent).to_ne_bytes();
        self.notify(INVAL_ENTRY, &[&number, &(name.len() as u32).to_ne_bytes(), &flags.to_ne_bytes(), name, &[0]]);
    }

    /// Layout: fuse_out_header, then `parts`.
    fn notify(&self, code: i32, parts: &[&[u8]]) {
        let length = 16 + parts.iter().map(|part| part.len()).sum::<usize>();
        let header: [&[u8]; 3] = [&(length as u32).to_ne_bytes(), &code.to_ne_bytes(), &0u64.to_ne_bytes()];
        let message = [header.concat(), parts.concat()].concat();
        match (&self.device).write(&message) {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => {
                tracing::debug!(code, %error, "the kernel refused a notification");
            }
            // ENOENT means that the kernel has already forgotten the name or inode.
            _ => {}
        }
    }
}

impl KernelNotifier for DeviceNotifier {
    fn drop_attributes(&self, inode: InodeId) {
        // A negative offset skips the pages. Waiting for them could deadlock with the current
        // request.
        if let Err(error) = self.notifier.inval_inode(INodeNo(self.number(inode)), -1, 0) {
            tracing::debug!(%error, "the kernel's attributes of an inode could not be dropped");
        }
    }

    fn drop_pages(&self, inode: InodeId, offset: u64) {
        // A length of 0 means up to the end.
        self.drop_range(inode, offset, 0);
    }

    fn drop_range(&self, inode: InodeId, offset: u64, length: u64) {
        if let Err(error) = self.notifier.inval_inode(INodeNo(self.number(inode)), offset as i64, length as i64) {
            tracing::debug!(%error, "the kernel's pages of a file could not be dropped");
        }
    }

    fn store(&self, inode: InodeId, offset: u64, bytes: &[u8]) {
        if let Err(error) = self.notifier.store(INodeNo(self.number(inode)), offset, bytes) {
            tracing::debug!(%error, "the kernel's size of a file could not be raised");
        }
    }

    fn expire_name(&self, parent: InodeId, name: &[u8]) {
        self.invalidate(parent, name, EXPIRE_ONLY);
    }

    fn forget_name(&self, parent: InodeId, name: &[u8]) {
        self.invalidate(parent, name, 0);
    }

    /// Layout: fuse_notify_prune_out, numbers.
    fn prune(&self, inodes: &[InodeId]) {
        let numbers: Vec<u8> = inodes.iter().flat_map(|inode| self.number(*inode).to_ne_bytes()).collect();
        self.notify(PRUNE, &[&(inodes.len() as u32).to_ne_bytes(), &[0; 12], &numbers]);
    }
}
