//! Drives a state machine for openraft: applies batches of entries, flushes, and installs images.
//!
//! Not here: when to flush (group/compact.rs), and sending images (transport/image_transfer.rs).
//!
//! Invariants:
//! - the mark kept here equals the machine's mark, because both change under one lock;
//! - [`Durable`] is raised only after the machine has flushed up to that index.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::Snapshot;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use pando_tasks::run_blocking;
use tokio::sync::Notify;

use crate::image::{Image, ImageData, SpooledImage};
use crate::limits::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, BATCH_INLINE_BYTES_MAX};
use crate::log::Durable;
use crate::machine::{Machine, MachineError};
use crate::mark::Mark;
use crate::raft_types::{EntryPayload, ImageMeta, LogId, RaftEntry, StoredMembership, Types};
use crate::tasks::Alive;

/// The amount of applied log after which the machine is flushed, so that the log can be purged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FlushPolicy {
    pub entries: u64,
    pub bytes: u64,
}

/// A machine and its position.
struct MachineState {
    machine: Option<Box<dyn Machine>>,
    mark: Mark,
    entries_since_flush: u64,
    bytes_since_flush: u64,
}

impl FlushPolicy {
    fn is_due(&self, state: &MachineState) -> bool {
        state.entries_since_flush >= self.entries || state.bytes_since_flush >= self.bytes
    }
}

/// A group's machine, shared by its applier, its flushes and its images.
pub(crate) struct SharedMachine {
    state: Mutex<MachineState>,
    applied_next: AtomicU64,
    durable: Durable,
    policy: FlushPolicy,
    ends_batch: fn(&[u8]) -> bool,
    /// Wakes the task that flushes and purges.
    pub flush_due: Notify,
    /// Set when the group has started. No image is offered before that.
    running: AtomicBool,
    /// The next entry is probably computed already, and then needs a batch of its own.
    has_precomputed: AtomicBool,
}

impl SharedMachine {
    /// Flushes the machine and reads its position.
    pub fn open(
        mut machine: Box<dyn Machine>,
        durable: Durable,
        policy: FlushPolicy,
    ) -> Result<SharedMachine, MachineError> {
        let mark = match machine.applied() {
            None => Mark::default(),
            Some(bytes) => {
                machine.flush()?;
                Mark::decode(&bytes).map_err(MachineError::new)?
            }
        };
        durable.raise(mark.next_index());
        Ok(SharedMachine {
            ends_batch: machine.ends_batch(),
            applied_next: AtomicU64::new(mark.next_index()),
            state: Mutex::new(MachineState {
                machine: Some(machine),
                mark,
                entries_since_flush: 0,
                bytes_since_flush: 0,
            }),
            durable,
            policy,
            flush_due: Notify::new(),
            running: AtomicBool::new(false),
            has_precomputed: AtomicBool::new(false),
        })
    }

    /// Allows images of the machine to be made.
    pub fn set_running(&self) {
        self.running.store(true, Ordering::Release);
    }

    /// The last applied entry.
    pub fn applied(&self) -> Option<LogId> {
        self.state().ok().and_then(|state| state.mark.applied)
    }

    /// Index of the first entry that is not applied.
    pub fn applied_next(&self) -> u64 {
        self.applied_next.load(Ordering::Acquire)
    }

    /// Index of the first entry that is not known to be durable in the machine.
    pub fn durable_next(&self) -> u64 {
        self.durable.next_index()
    }

    /// Flushes everything applied so far and returns its position. May take long.
    pub fn flush(&self) -> Result<Mark, MachineError> {
        let mut state = self.state()?;
        let mark = state.mark.clone();
        (state.entries_since_flush, state.bytes_since_flush) = (0, 0);
        match machine(&mut state)?.flusher() {
            None => machine(&mut state)?.flush()?,
            Some(flush) => {
                drop(state);
                flush()?;
            }
        }
        self.durable.raise(mark.next_index());
        Ok(mark)
    }

    /// Flushes and drops the machine. Later calls do nothing.
    pub fn close(&self) -> Result<(), MachineError> {
        let Some(mut machine) = self.state()?.machine.take() else { return Ok(()) };
        machine.flush()
    }

    /// Replaces the state by a spooled image, durably.
    pub fn install(&self, mark: Mark, image: &SpooledImage) -> Result<(), MachineError> {
        let mut state = self.state()?;
        let mut chunks = image.chunks()?;
        let machine = machine(&mut state)?;
        machine.read_image(&mark.encode(), &mut chunks)?;
        machine.flush()?;
        self.durable.raise(mark.next_index());
        self.applied_next.store(mark.next_index(), Ordering::Release);
        state.mark = mark;
        Ok(())
    }

    /// Calls [`Machine::precompute`], unless the machine is in use or the payload is large.
    pub fn precompute(&self, payload: &Bytes) {
        if payload.len() <= BATCH_INLINE_BYTES_MAX
            && let Ok(mut state) = self.state.try_lock()
            && let Some(machine) = &mut state.machine
        {
            machine.precompute(payload);
            self.has_precomputed.store(true, Ordering::Relaxed);
        }
    }

    fn apply(&self, batch: &Batch) -> Result<Vec<Bytes>, MachineError> {
        let mut state = self.state()?;
        let mut mark = state.mark.clone();
        for entry in &batch.positions {
            mark.advance(entry);
        }
        let replies = machine(&mut state)?.apply(&mark.encode(), &batch.payloads)?;
        if replies.len() != batch.payloads.len() {
            let counts = format!("{} replies to {} payloads", replies.len(), batch.payloads.len());
            return Err(MachineError::new(counts));
        }
        self.applied_next.store(mark.next_index(), Ordering::Release);
        state.mark = mark;
        state.entries_since_flush += batch.positions.len() as u64;
        state.bytes_since_flush += batch.bytes as u64;
        if self.policy.is_due(&state) {
            self.flush_due.notify_one();
        }
        Ok(replies)
    }

    /// Whether so much has been applied since the last flush that the log should be purged.
    pub fn is_flush_due(&self) -> bool {
        self.state().is_ok_and(|state| self.policy.is_due(&state))
    }

    fn image(&self) -> Result<Option<Image>, MachineError> {
        let mut state = self.state()?;
        if state.mark.applied.is_none() || !self.running.load(Ordering::Acquire) {
            return Ok(None);
        }
        let meta = state.mark.meta();
        let source = machine(&mut state)?.write_image()?;
        Ok(Some(Snapshot { meta, snapshot: ImageData::Source(source) }))
    }

    fn state(&self) -> Result<MutexGuard<'_, MachineState>, MachineError> {
        let panicked = || MachineError::new("it panicked in an earlier call");
        match self.state.try_lock() {
            Ok(state) => Ok(state),
            Err(TryLockError::Poisoned(_)) => Err(panicked()),
            // A flush or an image installation holds the lock, possibly for a long time.
            Err(TryLockError::WouldBlock) => run_blocking(|| self.state.lock().map_err(|_| panicked())),
        }
    }
}

fn machine<'a>(state: &'a mut MutexGuard<'_, MachineState>) -> Result<&'a mut Box<dyn Machine>, MachineError> {
    state.machine.as_mut().ok_or_else(|| MachineError::new("the group has been shut down"))
}

/// Entries gathered for one call of the machine.
#[derive(Default)]
struct Batch {
    /// The entries, with their payloads taken out.
    positions: Vec<RaftEntry>,
    payloads: Vec<Bytes>,
    bytes: usize,
    /// Each waiting proposer with the index of its reply. An entry without payload has no index,
    /// and gets an empty reply.
    waiting: Vec<(Option<usize>, ApplyResponder<Types>)>,
}

impl Batch {
    fn push(&mut self, mut entry: RaftEntry, waiter: Option<ApplyResponder<Types>>) {
        let mut reply = None;
        if let EntryPayload::Normal(payload) = &mut entry.payload {
            let payload = std::mem::take(&mut payload.0);
            self.bytes += payload.len();
            reply = Some(self.payloads.len());
            self.payloads.push(payload);
        }
        self.waiting.extend(waiter.map(|waiter| (reply, waiter)));
        self.positions.push(entry);
    }

    fn is_full(&self) -> bool {
        self.positions.len() >= BATCH_ENTRIES_MAX || self.bytes >= BATCH_BYTES_MAX
    }
}

/// The state machine as the consensus library sees it.
pub(crate) struct Applier {
    state: Arc<SharedMachine>,
    alive: Alive,
}

impl Applier {
    pub fn new(state: Arc<SharedMachine>, alive: Alive) -> Applier {
        Applier { state, alive }
    }

    fn apply_batch(&self, batch: Batch) -> io::Result<()> {
        let apply = || self.state.apply(&batch).map_err(io::Error::other);
        let replies = if batch.bytes > BATCH_INLINE_BYTES_MAX { run_blocking(apply)? } else { apply()? };
        for (reply, waiter) in batch.waiting {
            waiter.send(reply.map(|at| replies[at].clone()).unwrap_or_default());
        }
        Ok(())
    }
}

impl RaftStateMachine<Types> for Applier {
    type SnapshotData = ImageData;
    type SnapshotBuilder = FlushJob;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = self.state.state().map_err(io::Error::other)?;
        Ok((state.mark.applied, state.mark.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let mut batch = Batch::default();
        while let Some(item) = entries.next().await {
            let (entry, waiter) = item?;
            batch.push(entry, waiter);
            let is_precomputed = self.state.has_precomputed.swap(false, Ordering::Relaxed);
            let ends_batch = batch.payloads.last().is_some_and(|last| (self.state.ends_batch)(last));
            if batch.is_full() || is_precomputed || ends_batch {
                self.apply_batch(std::mem::take(&mut batch))?;
            }
        }
        if batch.positions.is_empty() { Ok(()) } else { self.apply_batch(batch) }
    }

    async fn get_snapshot_builder(&mut self) -> FlushJob {
        FlushJob { state: self.state.clone(), _alive: self.alive.clone() }
    }

    async fn install_snapshot(&mut self, meta: &ImageMeta, image: ImageData) -> io::Result<()> {
        let ImageData::Spooled(image) = image else {
            return Err(io::Error::other("an image must be received before it is installed"));
        };
        let (state, mark) = (self.state.clone(), Mark::from(meta));
        run_blocking(move || {
            state.install(mark, &image).map_err(io::Error::other)?;
            image.remove()
        })
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Image>> {
        self.state.image().map_err(io::Error::other)
    }
}

/// For openraft's "build a snapshot", a flush is enough: images are read from the state itself.
pub(crate) struct FlushJob {
    state: Arc<SharedMachine>,
    _alive: Alive,
}

impl RaftSnapshotBuilder<Types> for FlushJob {
    type SnapshotData = ImageData;

    async fn build_snapshot(&mut self) -> io::Result<Image> {
        let mark = run_blocking(|| self.state.flush()).map_err(io::Error::other)?;
        Ok(Snapshot { meta: mark.meta(), snapshot: ImageData::Flushed })
    }
}
