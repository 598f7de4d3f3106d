//! The vhost-user back end for one connection of a hypervisor: takes chains from the queues.
//!
//! Not here: what is in them (`relay.rs`).
//! Invariant: a stopped queue has no request in progress, so its memory is not written any more.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use vhost::vhost_user::message::{VhostUserProtocolFeatures, VhostUserVirtioFeatures};
use vhost_user_backend::{VhostUserBackend, VringRwLock, VringT};
use vm_memory::{GuestAddressSpace, GuestMemoryAtomic, GuestMemoryMmap};
use vmm_sys_util::epoll::EventSet;
use vmm_sys_util::event::{EventConsumer, EventFlag, EventNotifier, new_event_consumer_and_notifier};

use crate::chain::{BusyHeads, GuestChain, QueueEntry, QueuePosition, is_running};
use crate::limits::{LOCK_CANCEL_DELAY, POLL_INTERVAL, QUEUE_BATCH_MAX, QUEUE_SIZE_MAX, QUEUE_STOP_TIME_MAX, QUEUES};
use crate::relay::Relay;

const VIRTIO_RING_F_INDIRECT_DESC: u64 = 1 << 28;
const VIRTIO_RING_F_EVENT_IDX: u64 = 1 << 29;
const VIRTIO_F_VERSION_1: u64 = 1 << 32;

pub(crate) struct FsBackend {
    relay: Arc<Mutex<Relay>>,
    /// Shared with the library, which replaces the map when the guest's memory changes.
    memory: GuestMemoryAtomic<GuestMemoryMmap>,
    queues: [BackendQueue; QUEUES],
    /// When the first queue was stopped, until one is started. A hypervisor stops them one after
    /// another, and the time limit is for all of them.
    stopped_at: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct BackendQueue {
    busy: Arc<BusyHeads>,
    /// The queue from its start to its stop. It changes only under the relay's lock.
    started: Mutex<Option<VringRwLock>>,
}

impl FsBackend {
    pub(crate) fn new(relay: Arc<Mutex<Relay>>, memory: GuestMemoryAtomic<GuestMemoryMmap>) -> FsBackend {
        let queues = std::array::from_fn(|_| BackendQueue::default());
        FsBackend { relay, memory, queues, stopped_at: Mutex::default() }
    }

    /// Call this when the connection and its threads have ended.
    pub(crate) fn disconnect(&self) {
        let mut relay = self.relay.lock();
        for (index, queue) in self.queues.iter().enumerate() {
            relay.abandon(&queue.busy);
            self.note_stop(&mut relay, index);
        }
        relay.lose_hypervisor();
    }

    /// The library reports no start, but it follows each with an event for the queue.
    fn note_start(&self, relay: &mut Relay, index: usize, vring: &VringRwLock) {
        let mut started = self.queues[index].started.lock();
        if started.is_some() || !is_running(&vring.get_ref()) {
            return;
        }
        *started = Some(vring.clone());
        *self.stopped_at.lock() = None;
        if relay.resume_queue(index, QueuePosition::of(vring)) {
            // The interrupt for the last replies may have gone to a hypervisor that has ended.
            let _ = vring.signal_used_queue();
        }
    }

    fn note_stop(&self, relay: &mut Relay, index: usize) {
        if let Some(vring) = self.queues[index].started.lock().take() {
            relay.suspend_queue(index, QueuePosition::of(&vring));
        }
    }

    /// Passes some requests of a queue to the relay. Returns whether there may be more.
    fn take_batch(&self, index: usize, vring: &VringRwLock) -> bool {
        for _ in 0..QUEUE_BATCH_MAX {
            // Locked before the chain is taken, so that a reset finds every chain in the relay.
            let mut relay = self.relay.lock();
            self.note_start(&mut relay, index, vring);
            let queue = &self.queues[index];
            if queue.started.lock().is_none() {
                return false;
            }
            match GuestChain::pop(vring, &queue.busy, &self.memory.memory().into_inner()) {
                Some(QueueEntry::Chain(chain)) => relay.submit(chain),
                Some(QueueEntry::Skipped) => {}
                None => return false,
            }
        }
        true
    }
}

impl VhostUserBackend for FsBackend {
    type Bitmap = ();
    type Vring = VringRwLock;

    fn num_queues(&self) -> usize {
        QUEUES
    }

    fn max_queue_size(&self) -> usize {
        QUEUE_SIZE_MAX
    }

    /// One thread serves all queues, because they share the relay and its link.
    fn queues_per_thread(&self) -> Vec<u64> {
        vec![u64::MAX >> (u64::BITS as usize - QUEUES)]
    }

    fn features(&self) -> u64 {
        VIRTIO_F_VERSION_1
            | VIRTIO_RING_F_INDIRECT_DESC
            | VIRTIO_RING_F_EVENT_IDX
            | VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits()
    }

    fn protocol_features(&self) -> VhostUserProtocolFeatures {
        VhostUserProtocolFeatures::MQ
            | VhostUserProtocolFeatures::REPLY_ACK
            | VhostUserProtocolFeatures::CONFIGURE_MEM_SLOTS
            | VhostUserProtocolFeatures::RESET_DEVICE
    }

    fn reset_device(&self) {
        self.relay.lock().unmount();
    }

    /// Each queue knows this itself.
    fn set_event_idx(&self, _enabled: bool) {}

    fn update_memory(&self, _memory: GuestMemoryAtomic<GuestMemoryMmap>) -> io::Result<()> {
        Ok(())
    }

    fn exit_event(&self, _thread_index: usize) -> Option<(EventConsumer, EventNotifier)> {
        new_event_consumer_and_notifier(EventFlag::NONBLOCK).ok()
    }

    fn stop_vring(&self, queue_index: u32) -> io::Result<()> {
        let index = queue_index as usize;
        let busy = &self.queues.get(index).ok_or(io::ErrorKind::InvalidInput)?.busy;
        let stopped_at = *self.stopped_at.lock().get_or_insert_with(Instant::now);
        while !busy.is_empty() {
            if stopped_at.elapsed() >= LOCK_CANCEL_DELAY {
                self.relay.lock().cancel_lock_waits(busy);
            }
            if stopped_at.elapsed() >= QUEUE_STOP_TIME_MAX {
                self.relay.lock().abandon(busy);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        self.note_stop(&mut self.relay.lock(), index);
        Ok(())
    }

    fn handle_event(&self, queue: u16, _events: EventSet, vrings: &[VringRwLock], _thread: usize) -> io::Result<()> {
        let index = usize::from(queue);
        let mut has_more = vrings.get(index).is_some_and(|vring| self.take_batch(index, vring));
        // A guest can keep one queue full for ever, and the others must not wait for that.
        while has_more {
            has_more = false;
            for (index, vring) in vrings.iter().enumerate() {
                has_more |= self.take_batch(index, vring);
            }
        }
        Ok(())
    }
}
