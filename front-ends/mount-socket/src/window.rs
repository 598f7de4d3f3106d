//! The shared memory of one connection, which the mount writes and the caller reads.
//!
//! Invariant: the memory is sealed before the caller gets it. The caller can neither write to it
//! nor resize it, so it cannot make an access of the mount fail.

use std::ffi::c_void;
use std::io;
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};

use crate::limits::WINDOW_BYTES;

const MAPPED_BYTES: NonZeroUsize = NonZeroUsize::new(WINDOW_BYTES).expect("the window is not empty");

/// The mount's mapping. Its pages take memory only after they have been written.
pub(crate) struct SharedWindow(NonNull<c_void>);

// SAFETY: the mapping belongs to no thread, and is only reached through `&mut self`.
unsafe impl Send for SharedWindow {}

impl SharedWindow {
    /// Also returns the descriptor for the caller.
    pub(crate) fn new() -> io::Result<(SharedWindow, OwnedFd)> {
        let memory = memfd_create(c"pando-window", MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?;
        nix::unistd::ftruncate(&memory, WINDOW_BYTES as libc::off_t)?;
        let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: a new mapping, at an address that the kernel chooses, of a file of this size.
        let window = SharedWindow(unsafe { mmap(None, MAPPED_BYTES, access, MapFlags::MAP_SHARED, &memory, 0)? });
        let fixed_size = SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW;
        fcntl(&memory, FcntlArg::F_ADD_SEALS(fixed_size | SealFlag::F_SEAL_FUTURE_WRITE | SealFlag::F_SEAL_SEAL))?;
        Ok((window, memory))
    }

    pub(crate) fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the mapping has this length until the drop, and the seals make it the only
        // writer.
        unsafe { std::slice::from_raw_parts_mut(self.0.as_ptr().cast(), WINDOW_BYTES) }
    }
}

impl Drop for SharedWindow {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and no reference into it is left.
        let _ = unsafe { munmap(self.0, WINDOW_BYTES) };
    }
}
