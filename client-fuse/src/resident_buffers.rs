//! Keeps page faults out of the kernel's copies of requests and replies.
//!
//! The kernel cannot fault a page in for a process that is being killed. It then fails the request
//! with EIO, and no successor gets it again.
//! Invariant: only the time of a page's first fault changes, and never its content.

use std::alloc::{GlobalAlloc, Layout, System};

use crate::features::WRITE_BYTES_MAX;

/// The largest write with its headers. fuser's request buffers are much larger.
const RESIDENT_BYTES_MAX: usize = WRITE_BYTES_MAX as usize + PAGE_BYTES_MIN;
const PAGE_BYTES_MIN: usize = 4096;

/// The system's allocator, for a program that mounts. Zeroed memory gets its pages at once: that of
/// the replies for holes, and of the request buffers, which fuser offers no other way to reach.
pub struct MountAllocator;

// SAFETY: each call is passed on to the system's allocator.
unsafe impl GlobalAlloc for MountAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the same contract.
        unsafe { System.alloc(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { System.dealloc(memory, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: as above.
        unsafe { System.realloc(memory, layout, new_size) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        let memory = unsafe { System.alloc_zeroed(layout) };
        if !memory.is_null() {
            let last = layout.size().min(RESIDENT_BYTES_MAX) - 1;
            // A read would map the kernel's page of zeros, which it also copies only after a fault.
            for offset in (0..last).step_by(PAGE_BYTES_MIN).chain([last]) {
                // SAFETY: the byte lies within the new allocation, and is zero already.
                unsafe { memory.add(offset).write_volatile(0) };
            }
        }
        memory
    }
}
