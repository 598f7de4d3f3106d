//! Keeps page faults out of the kernel's copies of requests and replies.
//!
//! The kernel cannot fault a page in for a process that is being killed. It then fails the request
//! with EIO, and no successor gets it again.
//! Invariant: only the time of a page's first fault changes, and never its content.

use std::alloc::{GlobalAlloc, Layout, System};
use std::hint::black_box;

use crate::features::WRITE_BYTES_MAX;

/// The size of the buffer into which each of fuser's threads reads requests.
const REQUEST_BUFFER_BYTES: usize = (16 << 20) + PAGE_BYTES_MIN;
/// The largest write, its headers, and the offset of the buffer in its first page.
const USED_BYTES: usize = WRITE_BYTES_MAX as usize + 2 * PAGE_BYTES_MIN;
const PAGE_BYTES_MIN: usize = 4096;

/// The system's allocator, for a program that mounts. It gives memory to fuser's request buffers
/// before their first use, because fuser offers no other way to reach them.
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
        if layout.size() == REQUEST_BUFFER_BYTES && !memory.is_null() {
            for offset in (0..USED_BYTES).step_by(PAGE_BYTES_MIN) {
                // SAFETY: the byte lies within the new allocation, and is zero already.
                unsafe { memory.add(offset).write_volatile(0) };
            }
        }
        memory
    }
}

/// Call it before the bytes are sent as a reply. The zeros of a hole have no pages yet.
pub(crate) fn fault_in(bytes: &[u8]) {
    black_box(bytes.iter().step_by(PAGE_BYTES_MIN).chain(bytes.last()).fold(0, |all, byte| all | byte));
}
