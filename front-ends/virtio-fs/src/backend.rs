//! The vhost-user back end for one connection of a hypervisor: takes chains from the queues.
//!
//! Not here: what is in them (`relay.rs`).
//! Invariant: a stopped queue has no request in progress, so its memory is not written any more.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use vhost::vhost_user::message::{VhostUserProtocolFeatures, VhostUserVirtioFeatures};
use vhost_user_backend::{VhostUserBackend, VringRwLock};
use vm_memory::{GuestAddressSpace, GuestMemoryAtomic, GuestMemoryMmap};
use vmm_sys_util::epoll::EventSet;
use vmm_sys_util::event::{EventConsumer, EventFlag, EventNotifier, new_event_consumer_and_notifier};

use crate::chain::{BusyHeads, GuestChain};
use crate::limits::{POLL_INTERVAL, QUEUE_SIZE_MAX, QUEUE_STOP_TIME_MAX, QUEUES};
use crate::relay::Relay;

const VIRTIO_RING_F_INDIRECT_DESC: u64 = 1 << 28;
const VIRTIO_F_VERSION_1: u64 = 1 << 32;

pub(crate) struct FsBackend {
    pub(crate) relay: Arc<Mutex<Relay>>,
    /// Shared with the library, which replaces the map when the guest's memory changes.
    pub(crate) memory: GuestMemoryAtomic<GuestMemoryMmap>,
    pub(crate) busy: [Arc<BusyHeads>; QUEUES],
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

    fn features(&self) -> u64 {
        VIRTIO_F_VERSION_1 | VIRTIO_RING_F_INDIRECT_DESC | VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits()
    }

    fn protocol_features(&self) -> VhostUserProtocolFeatures {
        VhostUserProtocolFeatures::MQ
            | VhostUserProtocolFeatures::REPLY_ACK
            | VhostUserProtocolFeatures::CONFIGURE_MEM_SLOTS
    }

    /// The feature is not offered.
    fn set_event_idx(&self, _enabled: bool) {}

    fn update_memory(&self, _memory: GuestMemoryAtomic<GuestMemoryMmap>) -> io::Result<()> {
        Ok(())
    }

    fn exit_event(&self, _thread_index: usize) -> Option<(EventConsumer, EventNotifier)> {
        new_event_consumer_and_notifier(EventFlag::NONBLOCK).ok()
    }

    fn stop_vring(&self, queue_index: u32) -> io::Result<()> {
        let (busy, began) = (self.busy.get(queue_index as usize).ok_or(io::ErrorKind::InvalidInput)?, Instant::now());
        while !busy.is_empty() {
            if began.elapsed() >= QUEUE_STOP_TIME_MAX {
                self.relay.lock().abandon(busy);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn handle_event(&self, queue: u16, _events: EventSet, vrings: &[VringRwLock], _thread: usize) -> io::Result<()> {
        let queue = usize::from(queue);
        let Some((vring, busy)) = vrings.get(queue).zip(self.busy.get(queue)) else { return Ok(()) };
        while let Some(chain) = GuestChain::pop(vring, busy, &self.memory.memory().into_inner()) {
            self.relay.lock().submit(chain);
        }
        Ok(())
    }
}
