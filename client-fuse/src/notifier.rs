//! Writes notifications to the FUSE device.
//!
//! Not here: when they are sent (`services/vfs/src/kernel_cache.rs`). A failure is only logged.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;

use fuser::{INodeNo, Notifier};
use nix::errno::Errno;
use pando_types::InodeId;
use pando_vfs::{KERNEL_ROOT, KernelNotifier, ShrunkFile};

use crate::kernel_size::OwnMount;
use crate::waiting_threads::WaitingThreads;

/// `FUSE_NOTIFY_INVAL_INODE` (linux/fuse.h).
const INVAL_INODE: i32 = 2;
/// `FUSE_NOTIFY_INVAL_ENTRY`.
const INVAL_ENTRY: i32 = 3;
/// `FUSE_NOTIFY_STORE`.
const STORE: i32 = 4;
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
    pub(crate) own_mount: OwnMount,
    /// Set if another process may take the mount over.
    pub(crate) waiting_threads: Option<WaitingThreads>,
}

/// Writes a reply, or with the request number 0 a notification. Layout: fuse_out_header, `parts`.
pub(crate) fn write_message(mut device: &File, code: i32, request: u64, parts: &[&[u8]]) -> io::Result<()> {
    device.write(&encode(code, request, parts, 0)).map(drop)
}

/// The header also counts `further_bytes`, which the caller adds.
fn encode(code: i32, request: u64, parts: &[&[u8]], further_bytes: usize) -> Vec<u8> {
    let length = 16 + parts.iter().map(|part| part.len()).sum::<usize>() + further_bytes;
    let header: [&[u8]; 3] = [&(length as u32).to_ne_bytes(), &code.to_ne_bytes(), &request.to_ne_bytes()];
    let mut message = Vec::with_capacity(length);
    header.iter().chain(parts).for_each(|part| message.extend_from_slice(part));
    message
}

/// Drops the attributes of an inode without a session. Layout: fuse_notify_inval_inode_out.
pub(crate) fn drop_attributes(device: &File, number: u64) {
    // This fails if the kernel has forgotten the inode.
    let _ = write_message(device, INVAL_INODE, 0, &[&number.to_ne_bytes(), &(-1i64).to_ne_bytes(), &[0; 8]]);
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

    fn notify(&self, code: i32, parts: &[&[u8]]) {
        match write_message(&self.device, code, 0, parts) {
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

    /// The kernel raises the size before it copies the bytes of a store. This one's only byte has
    /// no valid address, so no page changes: a program may have changed that byte in a mapping.
    /// Layout: fuse_out_header, fuse_notify_store_out, the byte.
    fn raise_size(&self, inode: InodeId, size: u64) {
        let store = [&self.number(inode).to_ne_bytes()[..], &(size - 1).to_ne_bytes(), &1u32.to_ne_bytes(), &[0; 4]];
        let mut message = encode(STORE, 0, &store, 1);
        let parts = [
            libc::iovec { iov_base: message.as_mut_ptr().cast(), iov_len: message.len() },
            libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
        ];
        // SAFETY: the kernel only reads, and answers the null pointer with EFAULT.
        let written = Errno::result(unsafe { libc::writev(self.device.as_raw_fd(), parts.as_ptr(), 2) });
        if written != Err(Errno::EFAULT) {
            tracing::debug!(?written, "the kernel's size of a file could not be raised");
        }
    }

    fn lower_size(&self, shrunk: ShrunkFile) {
        let inode = shrunk.inode;
        if let Err(error) = self.own_mount.lower_size(shrunk) {
            tracing::warn!(%inode, %error, "the kernel may have missed the truncation of a file for one call");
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

    fn spawn_waiting(&self, work: Box<dyn FnOnce() + Send>) {
        match &self.waiting_threads {
            Some(threads) => threads.spawn(work),
            None => drop(tokio::task::spawn_blocking(work)),
        }
    }
}
