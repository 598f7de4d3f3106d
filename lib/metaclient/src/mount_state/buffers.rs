//! The memory for written data. It follows the records in the state's file, so it outlives a crash.
//!
//! Each file takes its buffers from one shard, so writers of different files seldom share a lock.
//! Not here: what is free (`cells.rs` and `slots.rs`), and the records that name the cells.
//!
//! Invariants:
//! - A cell has one owner. Nobody writes a cell after it is frozen.
//! - Shards are locked in their order, and before the pool.

use std::fs::File;
use std::io;
use std::ops::Deref;
use std::os::unix::fs::FileExt;
use std::ptr::NonNull;
use std::sync::Arc;

use bytes::Bytes;
use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};
use parking_lot::{Mutex, MutexGuard};

use super::ShardIndex;
use super::cells::{CellAddress, CellTable};
use super::slots::{SLOT_BYTES, SlotTable};

/// The file grows by this many slots, which are one mapping.
const EXTENT_SLOTS: u32 = 1024;
const EXTENT_BYTES: u64 = EXTENT_SLOTS as u64 * SLOT_BYTES as u64;

/// Gives out write buffers. Clones share their memory. The default takes it from the heap.
#[derive(Clone, Default)]
pub struct WriteBuffers {
    shared: Option<Arc<SharedBuffers>>,
    shard: ShardIndex,
}

struct SharedBuffers {
    file: File,
    /// Where the first extent begins in the file.
    start: u64,
    /// The limit of the process for the size of a file.
    file_bytes_max: u64,
    /// Held during a write to the file. Linux runs those in turn, and page faults side by side.
    file_writer: Mutex<()>,
    pool: Mutex<BufferPool>,
    shards: Box<[Mutex<BufferShard>]>,
}

#[derive(Default)]
struct BufferPool {
    extents: Vec<Arc<MmapRaw>>,
    slots: SlotTable,
}

#[derive(Default)]
struct BufferShard {
    /// A copy of the pool's, from when the shard last took a slot.
    extents: Vec<Arc<MmapRaw>>,
    cells: CellTable,
}

/// Dropping it frees the cell.
struct OwnedCell {
    buffers: Arc<SharedBuffers>,
    shard: ShardIndex,
    address: CellAddress,
    memory: NonNull<u8>,
    /// Its slot had no memory when it was taken.
    is_cold: bool,
}

// SAFETY: the memory is accessed through one `WriteBuffer`, by the rules of its references.
unsafe impl Send for OwnedCell {}
// SAFETY: as above.
unsafe impl Sync for OwnedCell {}

/// Bytes with a fixed capacity.
pub struct WriteBuffer(BufferMemory);

enum BufferMemory {
    Heap(Vec<u8>),
    Shared { cell: Arc<OwnedCell>, length: usize },
}

/// Keeps a buffer's cell from being used again, while a record names it.
#[derive(Clone)]
pub struct CellHold(Arc<OwnedCell>);

impl WriteBuffers {
    /// Maps what predecessors have left beyond `start`. It stays in use until [`Self::free_left`].
    pub(super) fn open(file: File, start: u64, file_bytes_max: u64, shards: usize) -> io::Result<WriteBuffers> {
        let extents = file.metadata()?.len().saturating_sub(start) / EXTENT_BYTES;
        let shards = (0..shards).map(|_| Mutex::default()).collect();
        let file_writer = Mutex::default();
        let shared = SharedBuffers { file, start, file_bytes_max, file_writer, pool: Mutex::default(), shards };
        for _ in 0..extents {
            let mut pool = shared.pool.lock();
            shared.map_extent(&mut pool)?;
            pool.slots.add_left(EXTENT_SLOTS);
        }
        Ok(WriteBuffers { shared: Some(Arc::new(shared)), shard: ShardIndex::FIRST })
    }

    pub(super) fn of_shard(&self, shard: ShardIndex) -> WriteBuffers {
        WriteBuffers { shared: self.shared.clone(), shard }
    }

    /// An empty buffer. `capacity` is a power of two from 512 to 64 KiB.
    pub fn take(&self, capacity: usize) -> WriteBuffer {
        WriteBuffer(match self.shared.as_ref().and_then(|shared| shared.take_cell(self.shard, capacity)) {
            Some(cell) => BufferMemory::Shared { cell, length: 0 },
            None => BufferMemory::Heap(Vec::with_capacity(capacity)),
        })
    }

    /// A buffer that a predecessor has filled. `None` if it is gone, or has an owner already.
    pub fn inherit(&self, address: CellAddress, length: usize) -> Option<WriteBuffer> {
        let cell = self.shared.as_ref()?.inherit_cell(address)?;
        (length <= address.bytes()).then_some(WriteBuffer(BufferMemory::Shared { cell, length }))
    }

    /// Frees the predecessors' cells that nobody has inherited.
    pub(super) fn free_left(&self) {
        let Some(shared) = &self.shared else { return };
        shared.lock_shard(ShardIndex::FIRST).cells.free_left();
        shared.pool.lock().slots.free_left();
    }

    /// The memory that is kept for the next buffers.
    pub fn idle_bytes(&self) -> u64 {
        let Some(shared) = &self.shared else { return 0 };
        let in_shards: usize = shared.shards.iter().map(|shard| shard.lock().cells.idle_slots()).sum();
        (in_shards + shared.pool.lock().slots.idle_slots()) as u64 * SLOT_BYTES as u64
    }

    /// The idle memory that no buffer has needed since the last call.
    pub fn take_unneeded_bytes(&self) -> u64 {
        let Some(shared) = &self.shared else { return 0 };
        shared.collect_spare_slots();
        shared.pool.lock().slots.take_unneeded() as u64 * SLOT_BYTES as u64
    }

    /// Returns up to this much idle memory to the system. That takes about 0.3 s per GiB.
    pub fn release(&self, bytes: u64) {
        let Some(shared) = &self.shared else { return };
        let mut slots = bytes.div_ceil(SLOT_BYTES as u64);
        let idle_slots = shared.pool.lock().slots.idle_slots();
        if slots > idle_slots as u64 {
            shared.collect_spare_slots();
        }
        // The lock is free between two steps, so writers wait only for one.
        while let released @ 1.. = shared.release_some(slots) {
            slots -= released;
        }
    }

    /// Cuts the buffers off the file, if none is in use. Release 0.3.0 opens no file with them.
    pub fn remove_if_unused(&self) {
        let Some(shared) = &self.shared else { return };
        let mut shards = Vec::from_iter(shared.shards.iter().map(Mutex::lock));
        let mut pool = shared.pool.lock();
        shards.iter_mut().for_each(|shard| shard.cells.return_spare(&mut pool.slots));
        if !pool.extents.is_empty() && pool.slots.is_unused() && shared.file.set_len(shared.start).is_ok() {
            shards.iter_mut().for_each(|shard| shard.extents.clear());
            *pool = BufferPool::default();
        }
    }
}

impl SharedBuffers {
    fn lock_shard(&self, shard: ShardIndex) -> MutexGuard<'_, BufferShard> {
        self.shards[shard.position()].lock()
    }

    fn take_cell(self: &Arc<Self>, index: ShardIndex, bytes: usize) -> Option<Arc<OwnedCell>> {
        let mut shard = self.lock_shard(index);
        let taken = match shard.cells.take(bytes) {
            Some(taken) => taken,
            None => {
                self.refill(&mut shard).ok()?;
                shard.cells.take(bytes).expect("the shard has spare slots")
            }
        };
        let memory = shard.memory_of(taken.address);
        drop(shard);
        let is_cold = !taken.has_memory;
        Some(Arc::new(OwnedCell { buffers: self.clone(), shard: index, address: taken.address, memory, is_cold }))
    }

    /// A slot may have cells of several files, so one shard gets all slots of the predecessors.
    fn inherit_cell(self: &Arc<Self>, address: CellAddress) -> Option<Arc<OwnedCell>> {
        let mut shard = self.lock_shard(ShardIndex::FIRST);
        let mut pool = self.pool.lock();
        if !shard.cells.take_left(&mut pool.slots, address) {
            return None;
        }
        shard.follow_extents(&pool);
        let memory = shard.memory_of(address);
        Some(Arc::new(OwnedCell { buffers: self.clone(), shard: ShardIndex::FIRST, address, memory, is_cold: false }))
    }

    fn refill(&self, shard: &mut BufferShard) -> io::Result<()> {
        let mut pool = self.pool.lock();
        while !shard.cells.refill(&mut pool.slots) {
            self.grow(&mut pool)?;
        }
        shard.follow_extents(&pool);
        Ok(())
    }

    fn collect_spare_slots(&self) {
        for shard in &self.shards {
            shard.lock().cells.return_spare(&mut self.pool.lock().slots);
        }
    }

    fn grow(&self, pool: &mut BufferPool) -> io::Result<()> {
        let end = self.start + (pool.extents.len() as u64 + 1) * EXTENT_BYTES;
        // Passing the limit would raise SIGXFSZ.
        if end > self.file_bytes_max {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.file.set_len(end)?;
        self.map_extent(pool)?;
        pool.slots.add_empty(EXTENT_SLOTS);
        Ok(())
    }

    fn map_extent(&self, pool: &mut BufferPool) -> io::Result<()> {
        let offset = self.start + pool.extents.len() as u64 * EXTENT_BYTES;
        let extent = MmapOptions::new().offset(offset).len(EXTENT_BYTES as usize).map_raw(&self.file)?;
        // A core dump would have the files of all users, and would fill the holes.
        extent.advise(Advice::DontDump).ok();
        pool.extents.push(Arc::new(extent));
        Ok(())
    }

    /// Returns the number of released slots.
    fn release_some(&self, slots_max: u64) -> u64 {
        /// Half a millisecond.
        const STEP_SLOTS: u32 = 32;
        let mut pool = self.pool.lock();
        let slots = pool.slots.empty_last_idle(slots_max.min(STEP_SLOTS.into()) as u32, EXTENT_SLOTS);
        if !slots.is_empty() {
            let (extent, offset) = locate(&pool.extents, slots.start);
            // SAFETY: these slots have no cell, and the lock keeps them so.
            unsafe { extent.unchecked_advise_range(UncheckedAdvice::Remove, offset, slots.len() * SLOT_BYTES) }.ok();
        }
        slots.len() as u64
    }
}

impl BufferShard {
    fn follow_extents(&mut self, pool: &BufferPool) {
        self.extents.extend_from_slice(&pool.extents[self.extents.len()..]);
    }

    fn memory_of(&self, address: CellAddress) -> NonNull<u8> {
        let (extent, offset) = locate(&self.extents, address.slot());
        let memory = extent.as_mut_ptr().wrapping_add(offset + address.offset_in_slot());
        NonNull::new(memory).expect("a mapping has an address")
    }
}

/// A slot's extent, and its offset there.
fn locate(extents: &[Arc<MmapRaw>], slot: u32) -> (&MmapRaw, usize) {
    (&extents[(slot / EXTENT_SLOTS) as usize], (slot % EXTENT_SLOTS) as usize * SLOT_BYTES)
}

impl OwnedCell {
    /// Writes a whole slot through the file, if no other thread does. New pages cost half as much
    /// that way, because Linux neither clears nor maps them. Returns false if it did not.
    fn try_fill_slot(&self, data: &[u8]) -> bool {
        if data.len() != SLOT_BYTES {
            return false;
        }
        let Some(_writer) = self.buffers.file_writer.try_lock() else { return false };
        let offset = self.buffers.start + u64::from(self.address.slot()) * SLOT_BYTES as u64;
        self.buffers.file.write_all_at(data, offset).is_ok()
    }

    /// Gives memory to the slot that this cell begins. One call is cheaper than a fault for each
    /// page. Linux before 5.14 refuses it.
    fn populate(&self) {
        assert_eq!(self.address.offset_in_slot(), 0);
        // SAFETY: the range is mapped, and this advice changes no content.
        unsafe { nix::libc::madvise(self.memory.as_ptr().cast(), SLOT_BYTES, nix::libc::MADV_POPULATE_WRITE) };
    }
}

impl Drop for OwnedCell {
    fn drop(&mut self) {
        let mut shard = self.buffers.lock_shard(self.shard);
        shard.cells.free(self.address);
        if shard.cells.has_surplus() {
            shard.cells.return_surplus(&mut self.buffers.pool.lock().slots);
        }
    }
}

impl WriteBuffer {
    pub fn capacity(&self) -> usize {
        match &self.0 {
            BufferMemory::Heap(bytes) => bytes.capacity(),
            BufferMemory::Shared { cell, .. } => cell.address.bytes(),
        }
    }

    /// Writes within the capacity. A gap before `at` has arbitrary bytes, which nobody may use.
    pub fn put(&mut self, at: usize, data: &[u8]) {
        let end = at + data.len();
        assert!(end <= self.capacity(), "a buffer does not grow");
        match &mut self.0 {
            BufferMemory::Heap(bytes) => {
                bytes.resize(at.max(bytes.len()), 0);
                let overlap = data.len().min(bytes.len() - at);
                bytes[at..at + overlap].copy_from_slice(&data[..overlap]);
                bytes.extend_from_slice(&data[overlap..]);
            }
            BufferMemory::Shared { cell, length } => {
                if cell.is_cold && *length == 0 {
                    if cell.try_fill_slot(data) {
                        *length = end;
                        return;
                    }
                    cell.populate();
                }
                // SAFETY: the cell stays mapped while it is owned, and only `self` can reach it.
                let memory = unsafe { std::slice::from_raw_parts_mut(cell.memory.as_ptr(), end) };
                memory[at..].copy_from_slice(data);
                *length = end.max(*length);
            }
        }
    }

    /// `None` if the buffer ends with this process.
    pub fn address(&self) -> Option<CellAddress> {
        match &self.0 {
            BufferMemory::Heap(_) => None,
            BufferMemory::Shared { cell, .. } => Some(cell.address),
        }
    }

    /// `None` in the same case.
    pub fn hold(&self) -> Option<CellHold> {
        match &self.0 {
            BufferMemory::Heap(_) => None,
            BufferMemory::Shared { cell, .. } => Some(CellHold(cell.clone())),
        }
    }

    pub fn freeze(self) -> Bytes {
        match self.0 {
            BufferMemory::Heap(bytes) => bytes.into(),
            BufferMemory::Shared { .. } => Bytes::from_owner(self),
        }
    }
}

impl Deref for WriteBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            BufferMemory::Heap(bytes) => bytes,
            // SAFETY: the cell stays mapped while it is owned, and `length` is within it.
            BufferMemory::Shared { cell, length } => unsafe {
                std::slice::from_raw_parts(cell.memory.as_ptr(), *length)
            },
        }
    }
}

impl AsRef<[u8]> for WriteBuffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl CellHold {
    pub fn address(&self) -> CellAddress {
        self.0.address
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use nix::sys::memfd::{MFdFlags, memfd_create};

    use super::*;

    fn new_file() -> File {
        File::from(memfd_create("test", MFdFlags::MFD_CLOEXEC).unwrap())
    }

    fn open(file: &File) -> WriteBuffers {
        WriteBuffers::open(file.try_clone().unwrap(), 0, u64::MAX, 4).unwrap()
    }

    #[test]
    fn successor_inherits_each_buffer_once() {
        let file = new_file();
        let mut buffer = open(&file).take(512);
        buffer.put(2, b"kept");
        let address = buffer.hold().unwrap().address();
        let successor = open(&file);
        successor.take(512).put(0, b"another buffer");
        let inherited = successor.inherit(address, 6).unwrap();
        assert!(successor.inherit(address, 6).is_none());
        successor.free_left();
        successor.release(u64::MAX);
        assert_eq!(inherited.freeze(), "\0\0kept");
    }

    #[test]
    fn whole_slot_has_its_bytes_whether_or_not_it_is_written_through_the_file() {
        let buffers = WriteBuffers::open(new_file(), 1 << 20, u64::MAX, 1).unwrap();
        let shared = buffers.shared.clone().unwrap();
        let fill = |number: usize| {
            let _other_writer = number.is_multiple_of(3).then(|| shared.file_writer.lock());
            let mut buffer = buffers.take(SLOT_BYTES);
            buffer.put(0, &vec![number as u8; SLOT_BYTES]);
            buffer.put(1, b"x");
            buffer
        };
        let filled = Vec::from_iter((0..EXTENT_SLOTS as usize + 3).map(fill));
        for (number, buffer) in filled.iter().enumerate() {
            let mut expected = vec![number as u8; SLOT_BYTES];
            expected[1] = b'x';
            assert!(buffer[..] == expected, "buffer {number}");
        }
    }

    #[test]
    fn cell_is_reused_only_after_its_last_hold() {
        let buffers = open(&new_file());
        let mut first = buffers.take(1024);
        first.put(0, b"secret");
        let hold = first.hold().unwrap();
        let address = hold.address();
        drop(first);
        assert_ne!(buffers.take(1024).hold().unwrap().address(), address);
        drop(hold);
        let second = buffers.take(1024);
        assert_eq!((second.hold().unwrap().address(), second.len()), (address, 0));
    }

    #[test]
    fn memory_returns_to_the_system() {
        let file = new_file();
        let buffers = open(&file);
        let mut all = Vec::from_iter((0..1500).map(|_| buffers.take(SLOT_BYTES)));
        all.iter_mut().for_each(|buffer| buffer.put(SLOT_BYTES - 1, b"x"));
        all.truncate(1);
        assert_eq!([buffers.take_unneeded_bytes(), buffers.take_unneeded_bytes()], [0, buffers.idle_bytes()]);
        buffers.release(buffers.idle_bytes());
        buffers.remove_if_unused();
        assert_eq!((file.metadata().unwrap().blocks() * 512, all[0][SLOT_BYTES - 1]), (SLOT_BYTES as u64, b'x'));
        drop(all);
        buffers.remove_if_unused();
        assert_eq!(file.metadata().unwrap().len(), 0);
        assert!(buffers.take(512).hold().is_some());
    }

    #[test]
    fn shard_with_spare_slots_needs_no_other_lock() {
        let buffers = open(&new_file()).of_shard(ShardIndex(1));
        drop(buffers.take(512));
        let shared = buffers.shared.clone().unwrap();
        let _pool = shared.pool.lock();
        let _other = shared.lock_shard(ShardIndex::FIRST);
        let taken = Vec::from_iter((0..16).map(|_| buffers.take(SLOT_BYTES)));
        assert!(taken.iter().all(|buffer| buffer.hold().is_some()));
    }

    #[test]
    fn concurrent_shards_keep_their_bytes_while_memory_is_released() {
        let file = new_file();
        let buffers = open(&file);
        let write_and_check = |buffers: WriteBuffers, byte: u8| {
            for round in 0..20 {
                let mut taken = Vec::from_iter((0..300).map(|_| buffers.take(SLOT_BYTES >> (round % 3))));
                taken.iter_mut().for_each(|buffer| buffer.put(0, &[byte; 4096]));
                buffers.release(buffers.take_unneeded_bytes());
                buffers.remove_if_unused();
                assert!(taken.iter().all(|buffer| buffer[..] == [byte; 4096]));
            }
        };
        std::thread::scope(|scope| {
            for number in 0..8 {
                let buffers = buffers.of_shard(ShardIndex(number % 4));
                scope.spawn(move || write_and_check(buffers, number + 1));
            }
        });
        buffers.release(buffers.idle_bytes());
        assert_eq!(file.metadata().unwrap().blocks(), 0);
    }

    #[test]
    fn buffers_come_from_the_heap_beyond_the_limit_of_a_file() {
        let mut buffer = WriteBuffers::open(new_file(), 0, 1 << 20, 1).unwrap().take(512);
        buffer.put(1, b"heap");
        assert!(buffer.hold().is_none() && buffer[..] == *b"\0heap");
    }
}
