//! One request in a virtqueue: the guest's buffers for the request and for the reply.
//!
//! Invariants:
//! - Only buffers inside the guest's memory are used, and no more bytes than they have.
//! - A chain goes back to the guest exactly once, when it is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use vhost_user_backend::{VringRwLock, VringState, VringT};
use virtio_queue::QueueT;
use vm_memory::{Address, Bytes, GuestAddress, GuestMemoryMmap};

use crate::limits::{CHAIN_BUFFERS_MAX, QUEUE_SIZE_MAX};

/// The driver's flag in the available ring.
const VIRTQ_AVAIL_F_NO_INTERRUPT: u16 = 1;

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

/// Where a queue is in the guest's memory, and how far the device has got in it. A queue that
/// starts at the position at which it stopped belongs to the same run of the guest.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct QueuePosition {
    used_ring: u64,
    next_used: u16,
}

impl QueuePosition {
    pub(crate) fn of(vring: &VringRwLock) -> QueuePosition {
        let state = vring.get_ref();
        let queue = state.get_queue();
        QueuePosition { used_ring: queue.used_ring(), next_used: queue.next_used() }
    }
}

/// The next entry of a queue.
pub(crate) enum QueueEntry {
    Chain(GuestChain),
    /// It names no descriptor, or a chain that is in progress. Skipping those lets the queue's size
    /// bound the requests.
    Skipped,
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
    /// Takes the next entry. After `None` the guest notifies the device of its next request.
    pub(crate) fn pop(vring: &VringRwLock, busy: &Arc<BusyHeads>, memory: &Arc<GuestMemoryMmap>) -> Option<QueueEntry> {
        let mut state = vring.get_mut();
        if !is_running(&state) {
            return None;
        }
        let queue = state.get_queue_mut();
        let descriptors = queue.pop_descriptor_chain(&**memory).or_else(|| {
            // A request that comes just before this has no notification, so look once more.
            queue.enable_notification(&**memory).ok()?;
            queue.pop_descriptor_chain(&**memory)
        })?;
        let head = descriptors.head_index();
        if head >= queue.size() || busy.0.get(usize::from(head))?.swap(true, Ordering::AcqRel) {
            return Some(QueueEntry::Skipped);
        }
        drop(state);
        let mut readable = Vec::new();
        let mut writable = Vec::new();
        let mut is_whole = false;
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
        Some(QueueEntry::Chain(GuestChain { vring, busy, memory, head, readable, writable, written_bytes: 0 }))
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

    /// Whether one buffer of the reply has room for this many bytes.
    pub(crate) fn has_buffer_for(&self, bytes: usize) -> bool {
        self.writable.iter().any(|(_, length)| *length >= bytes)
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

    /// Writes a part of the reply. `None` if the buffers cannot take all of it.
    pub(crate) fn write_at(&self, mut offset: usize, mut bytes: &[u8]) -> Option<()> {
        for (address, length) in &self.writable {
            let skipped = offset.min(*length);
            offset -= skipped;
            let (part, rest) = bytes.split_at(bytes.len().min(length - skipped));
            if !part.is_empty() {
                self.memory.write_slice(part, address.checked_add(skipped as u64)?).ok()?;
            }
            bytes = rest;
        }
        bytes.is_empty().then_some(())
    }

    /// Writes the start of the reply, and completes it: [`Self::write_at`] has written the
    /// `later_bytes` after it. `None` if the buffers cannot take it.
    pub(crate) fn write(&mut self, start: &[u8], later_bytes: usize) -> Option<()> {
        self.write_at(0, start)?;
        self.written_bytes = u32::try_from(start.len() + later_bytes).ok()?;
        Some(())
    }

    /// Whether the driver has asked for an interrupt for the chain that was just returned. If its
    /// wish cannot be read, it gets one.
    fn wants_interrupt(&self, state: &mut VringState) -> bool {
        // This also puts a barrier between the write of the used ring and the read of the flags.
        let has_reached_event = state.needs_notification().unwrap_or(true);
        let queue = state.get_queue();
        if queue.event_idx_enabled() {
            return has_reached_event;
        }
        // The library does not read this flag.
        let flags = self.memory.load(GuestAddress(queue.avail_ring()), Ordering::Relaxed).map_or(0, u16::from_le);
        flags & VIRTQ_AVAIL_F_NO_INTERRUPT == 0
    }
}

impl Drop for GuestChain {
    fn drop(&mut self) {
        // Under the queue's lock, because the guest may use the head again at once.
        let mut state = self.vring.get_mut();
        if state.add_used(self.head, self.written_bytes).is_ok() && self.wants_interrupt(&mut state) {
            let _ = state.signal_used_queue();
        }
        self.busy.0[usize::from(self.head)].store(false, Ordering::Release);
    }
}

/// Whether the hypervisor has both started and enabled the queue.
pub(crate) fn is_running(state: &VringState) -> bool {
    state.is_enabled() && state.get_queue().ready()
}
