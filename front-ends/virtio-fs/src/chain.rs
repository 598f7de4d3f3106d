//! One request in a virtqueue: the guest's buffers for the request and for the reply.
//!
//! Invariants:
//! - Only buffers inside the guest's memory are used, and no more bytes than they have.
//! - A chain goes back to the guest exactly once, when it is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use vhost_user_backend::{VringRwLock, VringT};
use virtio_queue::QueueT;
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

use crate::limits::{CHAIN_BUFFERS_MAX, QUEUE_SIZE_MAX};

/// Address and length.
type Buffer = (GuestAddress, usize);

/// Marks the first descriptors of a queue's chains that are in progress.
pub(crate) struct BusyHeads([AtomicBool; QUEUE_SIZE_MAX]);

impl Default for BusyHeads {
    fn default() -> BusyHeads {
        BusyHeads([const { AtomicBool::new(false) }; QUEUE_SIZE_MAX])
    }
}

impl BusyHeads {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|head| !head.load(Ordering::Acquire))
    }
}

/// A chain of descriptors that the device has taken from a queue.
pub(crate) struct GuestChain {
    vring: VringRwLock,
    busy: Arc<BusyHeads>,
    memory: Arc<GuestMemoryMmap>,
    head: u16,
    /// Both are empty if the chain is malformed.
    readable: Vec<Buffer>,
    writable: Vec<Buffer>,
    written_bytes: u32,
}

impl GuestChain {
    /// Takes the next chain. One that the guest offers again while it is in progress is skipped, so
    /// that the queue's size bounds the requests.
    pub(crate) fn pop(vring: &VringRwLock, busy: &Arc<BusyHeads>, memory: &Arc<GuestMemoryMmap>) -> Option<GuestChain> {
        let mut state = vring.get_mut();
        let queue = state.get_queue_mut();
        let descriptors = loop {
            let descriptors = queue.ready().then(|| queue.pop_descriptor_chain(&**memory))??;
            let head = descriptors.head_index();
            if head < queue.size() && !busy.0.get(usize::from(head))?.swap(true, Ordering::AcqRel) {
                break descriptors;
            }
        };
        drop(state);
        let (head, mut readable, mut writable, mut is_whole) = (descriptors.head_index(), vec![], vec![], false);
        // The iterator ends without a word in a loop, and at an index outside the table.
        for descriptor in descriptors.take(CHAIN_BUFFERS_MAX) {
            if !descriptor.is_write_only() && !writable.is_empty() {
                break;
            }
            let buffers = if descriptor.is_write_only() { &mut writable } else { &mut readable };
            buffers.push((descriptor.addr(), descriptor.len() as usize));
            is_whole = !descriptor.has_next();
        }
        if !is_whole {
            (readable, writable) = (Vec::new(), Vec::new());
        }
        let (vring, busy, memory) = (vring.clone(), busy.clone(), memory.clone());
        Some(GuestChain { vring, busy, memory, head, readable, writable, written_bytes: 0 })
    }

    pub(crate) fn is_of(&self, busy: &Arc<BusyHeads>) -> bool {
        Arc::ptr_eq(&self.busy, busy)
    }

    pub(crate) fn request_bytes(&self) -> usize {
        self.readable.iter().map(|(_, length)| length).sum()
    }

    pub(crate) fn reply_bytes_max(&self) -> usize {
        self.writable.iter().map(|(_, length)| length).sum()
    }

    /// Fills `bytes` with the start of the request. `None` if the buffers do not have that much.
    pub(crate) fn read(&self, mut bytes: &mut [u8]) -> Option<()> {
        for (address, length) in &self.readable {
            let (part, rest) = bytes.split_at_mut(bytes.len().min(*length));
            if !part.is_empty() {
                self.memory.read_slice(part, *address).ok()?;
            }
            bytes = rest;
        }
        bytes.is_empty().then_some(())
    }

    /// Writes the reply. `None` if the buffers cannot take all of it.
    pub(crate) fn write(&mut self, reply: &[u8]) -> Option<()> {
        let mut bytes = reply;
        for (address, length) in &self.writable {
            let (part, rest) = bytes.split_at(bytes.len().min(*length));
            if !part.is_empty() {
                self.memory.write_slice(part, *address).ok()?;
            }
            bytes = rest;
        }
        bytes.is_empty().then(|| self.written_bytes = reply.len() as u32)
    }
}

impl Drop for GuestChain {
    fn drop(&mut self) {
        // Under the queue's lock, because the guest may use the head again at once.
        let mut state = self.vring.get_mut();
        if state.add_used(self.head, self.written_bytes).is_ok() {
            let _ = state.signal_used_queue();
        }
        self.busy.0[usize::from(self.head)].store(false, Ordering::Release);
    }
}
