//! The state of a mount that outlives its process: records in shared memory, always current.
//!
//! Each part of the client holds a [`StateRecord`] beside the value that it describes, and a
//! successor inherits the records. See docs/internals/take-over.md. Not here: their layout in
//! memory (`mount_state/arena.rs`), their contents, which are beside their owners, and the written
//! data that they name (`mount_state/buffers.rs`).
//!
//! Invariants:
//! - One process at a time has the state open.
//! - A record that a successor needs stays until its take-over ends, so that can be repeated.

mod arena;
mod buffers;
mod cells;
mod crash_point;
mod slots;

use std::cell::Cell;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::resource::{Resource, getrlimit};
use pando_rpc::time_scale::scaled;
use pando_tasks::MachineLimits;
use pando_types::format::FormatVersion;
use pando_types::{Format, FsError, InodeId, codec};
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::boot_clock::BootInstant;
use arena::{Arena, CellOffset, FreeCells};
pub use buffers::{CellHold, WriteBuffer, WriteBuffers};
pub use cells::CellAddress;
use crash_point::CrashPoint;

/// The version of all records.
pub const VERSION: &FormatVersion = Format::MountState.only();
/// Enough for the 16 million inodes of the largest default buffers. Only used pages take memory.
const STATE_BYTES_MAX: u64 = 2 << 30;
/// Each process may use this many bits for its handles and other numbers.
const NUMBER_BITS: u32 = 40;
/// Only the rare records of whole deliveries and hand-overs are larger.
const BUFFER_BYTES_MAX: usize = 128 << 10;
/// After this many crashes in a row of workers that never served, the buffers may be the cause.
const FAILED_SUCCESSORS_MAX: u64 = 8;
/// A crash loop may have a passing cause, so nothing is given up before it has lasted this long.
/// The keeper waits twice as long.
pub const CRASH_LOOP_TIME_MIN: Duration = Duration::from_secs(20);

thread_local! {
    /// A create saves several records, and an allocation costs as much as encoding one.
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// What a record describes. The numbers are part of the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum StateKind {
    Session = 1,
    JoinedShard = 2,
    Change = 3,
    Snapshot = 4,
    Delegation = 5,
    UndeliveredChange = 6,
    LostChange = 7,
    UncommittedFile = 8,
    Loss = 9,
    Orphan = 10,
    FileLocks = 11,
    LockAccount = 12,
    Inode = 13,
    CachedNames = 14,
    FileHandle = 15,
    DirectoryHandle = 16,
    Append = 17,
    RepeatedRequest = 18,
    OpenRequest = 19,
    LatestRequest = 20,
    BackingFile = 21,
    StagingFolder = 22,
    StagedSegment = 23,
    DelayedUnlock = 24,
    ReportedLoss = 25,
    SegmentClaim = 26,
    LostLocks = 27,
    Fencing = 28,
    UnansweredRemoval = 29,
    MappedPages = 30,
    OpenDatabase = 31,
    Servers = 32,
    UncommittedPart = 33,
    PageBase = 34,
    FirstRepeat = 35,
    KernelSize = 36,
    HandleOpener = 37,
    MergedDirectory = 38,
    TakenName = 39,
    LastSessions = 40,
    PassedReply = 41,
}

/// The content of the records of one kind.
pub trait Saved: Serialize + DeserializeOwned {
    const KIND: StateKind;
}

/// The saved state of one mount. Clones share it. The default saves nothing.
#[derive(Clone, Default)]
pub struct MountState {
    shared: Option<Arc<SharedState>>,
    /// For new records and buffers.
    shard: ShardIndex,
}

/// Selects one of the lists of free records and of free buffers. Each list has its own lock.
#[derive(Debug, Clone, Copy, Default)]
struct ShardIndex(u8);

struct SharedState {
    file: File,
    /// The number of processes that had the state before this one.
    predecessors: u64,
    arena: Arena,
    free: Box<[Mutex<FreeCells>]>,
    /// The predecessor's records that no owner has taken yet, by kind.
    inherited: Mutex<HashMap<u8, Vec<CellOffset>>>,
    /// During a take-over: the records that were dropped, in their order.
    dropped: Mutex<Vec<CellOffset>>,
    /// It ends under the lock of `dropped`.
    is_taking_over: AtomicBool,
    on_outage: OnceLock<fn()>,
    buffers: WriteBuffers,
    crash_point: CrashPoint,
}

/// Owns a record, or none. Dropping it removes the record.
#[derive(Default)]
pub struct StateRecord(Option<OwnedRecord>);

struct OwnedRecord {
    shared: Arc<SharedState>,
    shard: ShardIndex,
    cell: CellOffset,
}

impl ShardIndex {
    const FIRST: ShardIndex = ShardIndex(0);

    fn position(self) -> usize {
        self.0.into()
    }
}

impl SharedState {
    fn lock_free_cells(&self, shard: ShardIndex) -> MutexGuard<'_, FreeCells> {
        self.free[shard.position()].lock()
    }
}

impl MountState {
    /// The empty state of a new mount.
    pub fn create() -> io::Result<MountState> {
        let file = File::from(memfd_create("pando-state", MFdFlags::MFD_CLOEXEC)?);
        file.set_len(STATE_BYTES_MAX.min(file_bytes_max()?))?;
        MountState::open(file)
    }

    /// Opens the state of a process that has ended.
    pub fn open(file: File) -> io::Result<MountState> {
        MountState::open_with_shards(file, MachineLimits::of_process().write_shards())
    }

    fn open_with_shards(file: File, shards: usize) -> io::Result<MountState> {
        let arena = Arena::map(&file, STATE_BYTES_MAX)?;
        let mut inherited = arena.recover()?;
        if arena.follows_old_release() {
            // It has ignored these records, and has gone on writing their files.
            let outdated = [StateKind::MappedPages, StateKind::PageBase].map(|kind| inherited.remove(&(kind as u8)));
            outdated.into_iter().flatten().flatten().for_each(|cell| arena.free_inherited(cell));
        }
        let predecessors = arena.count_owner();
        // Under a lower limit, the records end before the buffers would begin.
        let is_whole = file.metadata()?.len() >= STATE_BYTES_MAX;
        let buffers = if is_whole {
            WriteBuffers::open(file.try_clone()?, STATE_BYTES_MAX, file_bytes_max()?, shards)?
        } else {
            WriteBuffers::default()
        };
        let shared = SharedState {
            file,
            predecessors,
            arena,
            free: (0..shards).map(|_| Mutex::default()).collect(),
            inherited: Mutex::new(inherited),
            dropped: Mutex::default(),
            is_taking_over: AtomicBool::new(predecessors > 0),
            on_outage: OnceLock::new(),
            buffers,
            crash_point: CrashPoint::of_process(predecessors),
        };
        Ok(MountState { shared: Some(Arc::new(shared)), shard: ShardIndex::FIRST })
    }

    /// Like [`MountState::open`], after this many crashes in all. If successors keep dying, as for
    /// lack of memory, the written data is given up so that the mount survives.
    pub fn open_after_crashes(file: File, crashes: u64) -> io::Result<MountState> {
        MountState::open_after_crashes_at(file, crashes, BootInstant::now().since_boot())
    }

    fn open_after_crashes_at(file: File, crashes: u64, now: Duration) -> io::Result<MountState> {
        let (failed, time) = Arena::map(&file, STATE_BYTES_MAX)?.count_failed_successors(crashes, now);
        if failed >= FAILED_SUCCESSORS_MAX && time >= scaled(CRASH_LOOP_TIME_MIN) && MountState::drop_buffers(&file)? {
            tracing::error!("{failed} workers have crashed while taking over; the unsaved data in memory is dropped");
        }
        MountState::open(file)
    }

    /// Cuts the write buffers off a state that no process has open. Returns whether it had any.
    pub fn drop_buffers(file: &File) -> io::Result<bool> {
        let has_buffers = file.metadata()?.len() > STATE_BYTES_MAX;
        if has_buffers {
            file.set_len(STATE_BYTES_MAX)?;
        }
        Ok(has_buffers)
    }

    /// This process has lived to wait for an outage, so its death is no sign of a crash loop.
    pub(crate) fn end_crash_loop(&self) {
        let Some(shared) = &self.shared else { return };
        shared.arena.end_crash_loop();
        shared.on_outage.get().inspect(|report| report());
    }

    /// Has `report` called when a successor begins to wait for an outage.
    pub fn on_outage(&self, report: fn()) {
        self.shared.iter().for_each(|shared| _ = shared.on_outage.set(report));
    }

    /// The same state, for the records and buffers of a file's writes. Most other files then use
    /// other locks.
    pub fn for_file(&self, inode: InodeId) -> MountState {
        MountState { shared: self.shared.clone(), shard: self.shard_of(inode) }
    }

    fn shard_of(&self, inode: InodeId) -> ShardIndex {
        let shards = self.shared.as_ref().map_or(1, |shared| shared.free.len());
        ShardIndex(u8::try_from(inode.0 % shards as u64).expect("there are few shards"))
    }

    pub fn write_buffers(&self) -> WriteBuffers {
        self.shared.as_ref().map(|shared| shared.buffers.of_shard(self.shard)).unwrap_or_default()
    }

    /// The file to pass to a successor.
    pub fn file(&self) -> Option<&File> {
        self.shared.as_ref().map(|shared| &shared.file)
    }

    pub fn is_enabled(&self) -> bool {
        self.shared.is_some()
    }

    pub fn is_inherited(&self) -> bool {
        self.first_number() > 0
    }

    pub(crate) fn is_taking_over(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.is_taking_over.load(Ordering::Acquire))
    }

    /// False if a record has found no room, so that nobody can take over.
    pub fn is_complete(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.arena.is_complete())
    }

    /// A counter that starts here gives only numbers above those of all predecessors.
    pub fn first_number(&self) -> u64 {
        self.shared.as_ref().map_or(0, |shared| shared.predecessors << NUMBER_BITS)
    }

    /// Adds a record.
    pub fn add<T: Saved>(&self, value: impl FnOnce() -> T) -> StateRecord {
        let mut record = StateRecord::default();
        self.save(&mut record, value);
        record
    }

    /// Replaces the content of a record in one step.
    pub fn save<T: Saved>(&self, record: &mut StateRecord, value: impl FnOnce() -> T) {
        let Some(shared) = &self.shared else { return };
        let bytes = codec::encode_into(BUFFER.take(), VERSION, &value());
        let replaced = record.0.as_ref().map(|owned| owned.cell);
        let shard = record.0.as_ref().map_or(self.shard, |owned| owned.shard);
        let cell = shared.arena.write(&mut shared.lock_free_cells(shard), T::KIND as u8, &bytes, replaced);
        if bytes.capacity() <= BUFFER_BYTES_MAX {
            BUFFER.set(bytes);
        }
        shared.crash_point.count_change();
        let Some(cell) = cell else { return };
        record.0.get_or_insert_with(|| OwnedRecord { shared: shared.clone(), shard, cell }).cell = cell;
    }

    /// Takes the predecessor's records of one kind, in no particular order.
    pub fn inherit<T: Saved>(&self) -> Result<Vec<(T, StateRecord)>, FsError> {
        self.inherit_unread(T::KIND).map(|record| Ok((record.read()?, record))).collect()
    }

    /// Like [`MountState::inherit`], for records that are too many to hold their contents at once.
    pub fn inherit_unread(&self, kind: StateKind) -> impl ExactSizeIterator<Item = StateRecord> {
        let cells = self.shared.as_ref().and_then(|shared| shared.inherited.lock().remove(&(kind as u8)));
        let own = |cell| StateRecord(self.shared.clone().map(|shared| OwnedRecord { shared, shard: self.shard, cell }));
        cells.unwrap_or_default().into_iter().map(own)
    }

    /// Removes the records that were dropped so far. Call it before the first request.
    pub fn finish_take_over(&self) {
        let Some(shared) = &self.shared else { return };
        let inherited = shared.inherited.lock();
        debug_assert!(inherited.is_empty(), "no owner took the kinds {:?}", inherited.keys());
        let mut dropped = shared.dropped.lock();
        std::mem::take(&mut *dropped).into_iter().for_each(|cell| shared.arena.free_inherited(cell));
        shared.is_taking_over.store(false, Ordering::Release);
        shared.arena.end_crash_loop();
        shared.buffers.free_left();
    }
}

fn file_bytes_max() -> io::Result<u64> {
    Ok(getrlimit(Resource::RLIMIT_FSIZE)?.0)
}

impl StateRecord {
    pub fn exists(&self) -> bool {
        self.0.is_some()
    }

    /// The content of a record that exists.
    pub fn read<T: Saved>(&self) -> Result<T, FsError> {
        let owned = self.0.as_ref().expect("the record exists");
        let value = codec::decode(Format::MountState, owned.shared.arena.content(owned.cell));
        value.map_err(|error| FsError::bug(format!("a mount's record of kind {:?} is unreadable: {error}", T::KIND)))
    }

    /// Removes the record even during a take-over. No successor may need it.
    pub fn remove_at_once(mut self) {
        self.0.take().into_iter().for_each(OwnedRecord::free);
    }

    pub fn remove(&mut self) {
        let Some(owned) = self.0.take() else { return };
        if owned.shared.is_taking_over.load(Ordering::Acquire) {
            let mut dropped = owned.shared.dropped.lock();
            if owned.shared.is_taking_over.load(Ordering::Relaxed) {
                return dropped.push(owned.cell);
            }
        }
        owned.free();
    }
}

impl OwnedRecord {
    fn free(self) {
        self.shared.arena.free(&mut self.shared.lock_free_cells(self.shard), self.cell);
        self.shared.crash_point.count_change();
    }
}

impl Drop for StateRecord {
    fn drop(&mut self) {
        self.remove();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Saved for String {
        const KIND: StateKind = StateKind::Orphan;
    }

    fn successor(state: &MountState) -> MountState {
        MountState::open(state.file().unwrap().try_clone().unwrap()).unwrap()
    }

    #[test]
    fn successor_finds_the_last_content_of_each_record_that_was_not_dropped() {
        let state = MountState::create().unwrap();
        let mut kept = state.add(|| "short".to_owned());
        drop(state.add(|| "dropped".to_owned()));
        state.save(&mut kept, || "long".repeat(100));
        let next = successor(&state);
        let contents = Vec::from_iter(next.inherit::<String>().unwrap().into_iter().map(|(content, _)| content));
        assert_eq!(contents, ["long".repeat(100)]);
        assert!(next.first_number() > state.first_number());
    }

    #[test]
    fn buffers_are_given_up_only_after_many_successors_have_crashed_in_a_row_for_a_long_time() {
        let state = MountState::create().unwrap();
        let buffer = state.write_buffers().take(512);
        let inherit = |crashes, seconds| {
            let file = state.file().unwrap().try_clone().unwrap();
            let successor = MountState::open_after_crashes_at(file, crashes, Duration::from_secs(seconds)).unwrap();
            let inherited = successor.write_buffers().inherit(buffer.hold().unwrap().address(), 0)?;
            Some((successor, inherited))
        };
        assert!([1; 20].into_iter().chain(1..=8).all(|crashes| inherit(crashes, 100 * crashes).is_some()));
        inherit(8, 800).unwrap().0.finish_take_over();
        assert!((9..=50).all(|crashes| inherit(crashes, 1000).is_some()));
        inherit(51, 1019).unwrap().0.end_crash_loop();
        assert!((52..=59).all(|crashes| inherit(crashes, 2000).is_some()));
        assert!(inherit(60, 2020).is_none());
    }

    #[test]
    fn files_save_their_records_while_other_shards_are_locked() {
        let file = MountState::create().unwrap().file().unwrap().try_clone().unwrap();
        let state = MountState::open_with_shards(file, 4).unwrap();
        state.finish_take_over();
        let shared = state.shared.clone().unwrap();
        let _first = shared.lock_free_cells(ShardIndex::FIRST);
        let save_often = |inode: u64| {
            let state = state.for_file(InodeId(inode));
            let mut record = StateRecord::default();
            for round in 0..=10_000 {
                drop(state.add(|| "x".repeat(round % 200)));
                state.save(&mut record, || format!("{inode}:{round}"));
            }
            record
        };
        let _records = std::thread::scope(|scope| {
            [1, 2, 3, 5].map(|inode| scope.spawn(move || save_often(inode))).map(|thread| thread.join().unwrap())
        });
        let mut contents = Vec::from_iter(successor(&state).inherit::<String>().unwrap().into_iter().map(|it| it.0));
        contents.sort();
        assert_eq!(contents, ["1:10000", "2:10000", "3:10000", "5:10000"]);
    }

    #[test]
    fn only_a_finished_take_over_removes_records() {
        let state = MountState::create().unwrap();
        let _record = state.add(|| "a".to_owned());
        drop(successor(&state).inherit::<String>().unwrap());
        let second = successor(&state);
        assert_eq!(second.inherit::<String>().unwrap().len(), 1);
        second.finish_take_over();
        assert!(successor(&state).inherit::<String>().unwrap().is_empty());
    }
}
