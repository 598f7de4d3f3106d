//! The layout of a mount's state: cells whose sizes are powers of two, one after the other.
//!
//! A cell is a header and the content of one record. Only the death of the process is survived, so
//! the order of its stores is all that counts.
//!
//! Invariants:
//! - Each step becomes visible through the store of a single byte.
//! - Only the owner of a cell accesses it. A free cell belongs to the holder of its list's lock.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU8, Ordering, compiler_fence};
use std::time::Duration;

use memmap2::{MmapOptions, MmapRaw};
use parking_lot::Mutex;

// The offsets of the fields at the start of the file.
const IS_INCOMPLETE: usize = 0;
const OWNERS: usize = 4;
/// One more than the crashes before the first successor that has not served yet; else 0.
const FIRST_ATTEMPT: usize = 8;
/// The value of `OWNERS` when a release after 0.3.0 last had the state.
const RECENT_OWNER: usize = 12;
/// When the first successor that has not served yet began, in tenths of a second since the boot.
const FIRST_ATTEMPT_TIME: usize = 16;
const FIRST_CELL: usize = 32;

// The offsets of the fields in a cell.
/// The logarithm of the cell's size. It is 0 behind the last cell.
const SIZE_CLASS: usize = 0;
const KIND: usize = 1;
/// While this is set, the cell in `REPLACED` counts as free.
const IS_REPLACING: usize = 2;
const REPLACED: usize = 4;
const LENGTH: usize = 8;
const CHECKSUM: usize = 12;
const CONTENT: usize = 16;

/// The kind of a cell without a record.
const FREE: u8 = 0;
const SIZE_CLASS_MIN: u8 = 5;
const SIZE_CLASSES: u8 = 32;
/// A list keeps this many free cells of a size: those of the pages of 256 MiB.
const LISTED_CELLS_MAX: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CellOffset(u32);

/// The free cells of each size class.
#[derive(Default)]
pub(super) struct FreeCells([Vec<CellOffset>; SIZE_CLASSES as usize]);

pub(super) struct Arena {
    memory: MmapRaw,
    /// Locked only by a caller whose own free cells do not suffice.
    unassigned: Mutex<UnassignedCells>,
}

struct UnassignedCells {
    /// Where the next new cell begins.
    end: usize,
    /// Those that the predecessors have left, and the surplus of all lists.
    free: FreeCells,
}

impl CellOffset {
    fn new(at: usize) -> CellOffset {
        CellOffset(u32::try_from(at).expect("the state is smaller than 4 GiB"))
    }

    fn at(self) -> usize {
        self.0 as usize
    }
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the saved state of the mount is damaged")
}

impl Arena {
    /// Uses at most the first `bytes_max` of the file.
    pub(super) fn map(file: &File, bytes_max: u64) -> io::Result<Arena> {
        let length = file.metadata()?.len().min(bytes_max) as usize;
        let memory = MmapOptions::new().len(length).map_raw(file)?;
        if memory.len() < FIRST_CELL || u32::try_from(memory.len()).is_err() {
            return Err(damaged());
        }
        Ok(Arena { memory, unassigned: Mutex::new(UnassignedCells { end: FIRST_CELL, free: FreeCells::default() }) })
    }

    /// Completes the interrupted writes, and returns the used cells by kind.
    pub(super) fn recover(&self) -> io::Result<HashMap<u8, Vec<CellOffset>>> {
        if !self.is_complete() {
            return Err(io::Error::other("the state of the mount was too large to be saved"));
        }
        let UnassignedCells { end, free } = &mut *self.unassigned.lock();
        let mut used = vec![Vec::new(); usize::from(u8::MAX) + 1];
        let mut replacing = Vec::new();
        // One pass: there may be millions of cells, and all calls of the mount wait.
        while let Some(at) = self.next_cell(end)? {
            let kind = self.byte(at + KIND);
            if kind == FREE {
                self.list_as_free(free, CellOffset::new(at));
                continue;
            }
            if !self.is_intact(at) {
                return Err(damaged());
            }
            if self.byte(at + IS_REPLACING) != 0 {
                replacing.push(at);
            }
            used[usize::from(kind)].push(CellOffset::new(at));
        }
        for at in replacing {
            self.finish_replacing(free, at, &mut used[usize::from(self.byte(at + KIND))]);
        }
        Ok((0..=u8::MAX).zip(used).filter(|(_, cells)| !cells.is_empty()).collect())
    }

    /// Moves the end past the cell that begins there, if any.
    fn next_cell(&self, end: &mut usize) -> io::Result<Option<usize>> {
        let at = *end;
        if at == self.memory.len() {
            return Ok(None);
        }
        let class @ 1.. = self.byte(at + SIZE_CLASS) else { return Ok(None) };
        if !(SIZE_CLASS_MIN..SIZE_CLASSES).contains(&class) || at + (1 << class) > self.memory.len() {
            return Err(damaged());
        }
        *end += 1 << class;
        Ok(Some(at))
    }

    /// `same_kind` is sorted. It lacks the replaced cell if that was freed already.
    fn finish_replacing(&self, free: &mut FreeCells, at: usize, same_kind: &mut Vec<CellOffset>) {
        if let Ok(position) = same_kind.binary_search_by_key(&self.number(at + REPLACED), |cell| cell.at()) {
            self.clear(free, same_kind.remove(position));
        }
        self.publish(at + IS_REPLACING, 0);
    }

    fn is_intact(&self, at: usize) -> bool {
        CONTENT + self.number(at + LENGTH) <= 1 << self.byte(at + SIZE_CLASS)
            && self.number(at + CHECKSUM) == checksum(self.byte(at + KIND), self.content(CellOffset::new(at)))
    }

    pub(super) fn is_complete(&self) -> bool {
        self.byte(IS_INCOMPLETE) == 0
    }

    /// Counts this process, and returns the number of those before it.
    pub(super) fn count_owner(&self) -> u64 {
        let before = self.number(OWNERS);
        self.set_number(RECENT_OWNER, before + 1);
        self.set_number(OWNERS, before + 1);
        before as u64
    }

    /// Whether the last owner was release 0.3.0. Ask before [`Arena::count_owner`].
    pub(super) fn follows_old_release(&self) -> bool {
        self.number(RECENT_OWNER) < self.number(OWNERS)
    }

    /// The successors that have crashed in a row, and for how long. `crashes` counts all crashes.
    pub(super) fn count_failed_successors(&self, crashes: u64, since_boot: Duration) -> (u64, Duration) {
        if self.number(FIRST_ATTEMPT) == 0 {
            self.set_number(FIRST_ATTEMPT_TIME, (since_boot.as_millis() / 100) as usize);
            self.set_number(FIRST_ATTEMPT, crashes as usize + 1);
        }
        let began = Duration::from_millis(100 * self.number(FIRST_ATTEMPT_TIME) as u64);
        ((crashes + 1).saturating_sub(self.number(FIRST_ATTEMPT) as u64), since_boot.saturating_sub(began))
    }

    pub(super) fn end_crash_loop(&self) {
        self.set_number(FIRST_ATTEMPT, 0);
    }

    pub(super) fn content(&self, cell: CellOffset) -> &[u8] {
        self.bytes(cell.at() + CONTENT, self.number(cell.at() + LENGTH))
    }

    /// Adds a record, and frees `replaced` in the same step. `None` if there is no room.
    pub(super) fn write(
        &self,
        free: &mut FreeCells,
        kind: u8,
        content: &[u8],
        replaced: Option<CellOffset>,
    ) -> Option<CellOffset> {
        debug_assert!(replaced.is_none_or(|cell| self.byte(cell.at() + KIND) == kind), "a record keeps its kind");
        let cell = self.begin_write(free, kind, content, replaced)?;
        if let Some(replaced) = replaced {
            // The caller holds `free`, so nobody reuses this cell while the new one names it.
            self.clear(free, replaced);
            self.publish(cell.at() + IS_REPLACING, 0);
            self.share_surplus(free, replaced);
        }
        Some(cell)
    }

    fn begin_write(
        &self,
        free: &mut FreeCells,
        kind: u8,
        content: &[u8],
        replaced: Option<CellOffset>,
    ) -> Option<CellOffset> {
        let Some(cell) = self.allocate(free, CONTENT + content.len()) else {
            if self.is_complete() {
                tracing::error!("the state of this mount is too large to be saved; it will not survive a crash");
            }
            self.publish(IS_INCOMPLETE, 1);
            return None;
        };
        let at = cell.at();
        debug_assert_eq!(self.byte(at + KIND), FREE, "a cell has one record");
        self.set_bytes(at + CONTENT, content);
        self.set_bytes(at + IS_REPLACING, &[u8::from(replaced.is_some())]);
        self.set_number(at + REPLACED, replaced.map_or(0, CellOffset::at));
        self.set_number(at + LENGTH, content.len());
        self.set_number(at + CHECKSUM, checksum(kind, content));
        self.publish(at + KIND, kind);
        Some(cell)
    }

    fn allocate(&self, free: &mut FreeCells, bytes: usize) -> Option<CellOffset> {
        let class = (bytes.next_power_of_two().ilog2() as u8).max(SIZE_CLASS_MIN);
        if let Some(cell) = free.0.get_mut(usize::from(class))?.pop() {
            return Some(cell);
        }
        let mut unassigned = self.unassigned.lock();
        if let Some(cell) = unassigned.free.0[usize::from(class)].pop() {
            return Some(cell);
        }
        let at = unassigned.end;
        if at + (1 << class) > self.memory.len() {
            return None;
        }
        // Under the lock, because a successor finds no cell behind one without a size.
        self.publish(at + SIZE_CLASS, class);
        unassigned.end += 1 << class;
        Some(CellOffset::new(at))
    }

    pub(super) fn free(&self, free: &mut FreeCells, cell: CellOffset) {
        self.clear(free, cell);
        self.share_surplus(free, cell);
    }

    /// Frees a predecessor's cell, for any caller that needs one.
    pub(super) fn free_inherited(&self, cell: CellOffset) {
        self.clear(&mut self.unassigned.lock().free, cell);
    }

    fn clear(&self, free: &mut FreeCells, cell: CellOffset) {
        self.publish(cell.at() + KIND, FREE);
        self.list_as_free(free, cell);
    }

    fn share_surplus(&self, free: &mut FreeCells, freed: CellOffset) {
        let class = usize::from(self.byte(freed.at() + SIZE_CLASS));
        if free.0[class].len() > LISTED_CELLS_MAX {
            self.unassigned.lock().free.0[class].extend(free.0[class].drain(..LISTED_CELLS_MAX / 2));
        }
    }

    fn list_as_free(&self, free: &mut FreeCells, cell: CellOffset) {
        free.0[usize::from(self.byte(cell.at() + SIZE_CLASS))].push(cell);
    }

    /// Stores a byte after all earlier stores of this thread, and before all later ones.
    fn publish(&self, at: usize, byte: u8) {
        compiler_fence(Ordering::SeqCst);
        self.atomic_byte(at).store(byte, Ordering::Relaxed);
        compiler_fence(Ordering::SeqCst);
    }

    fn byte(&self, at: usize) -> u8 {
        self.atomic_byte(at).load(Ordering::Relaxed)
    }

    fn number(&self, at: usize) -> usize {
        u32::from_le_bytes(self.bytes(at, 4).try_into().expect("four bytes")) as usize
    }

    fn set_number(&self, at: usize, number: usize) {
        self.set_bytes(at, &(number as u32).to_le_bytes());
    }

    fn atomic_byte(&self, at: usize) -> &AtomicU8 {
        // SAFETY: the byte stays mapped. One that several threads use is only accessed in this way.
        unsafe { AtomicU8::from_ptr(self.pointer(at, 1)) }
    }

    fn bytes(&self, at: usize, length: usize) -> &[u8] {
        // SAFETY: the range stays mapped, and the caller owns its cell.
        unsafe { std::slice::from_raw_parts(self.pointer(at, length), length) }
    }

    fn set_bytes(&self, at: usize, bytes: &[u8]) {
        // SAFETY: as above. The cell has no record yet, so no reference to its content exists.
        unsafe { self.pointer(at, bytes.len()).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
    }

    /// The file has no name, one process at a time uses it, and it never gets shorter than this.
    fn pointer(&self, at: usize, length: usize) -> *mut u8 {
        assert!(at + length <= self.memory.len(), "a field lies within the state");
        self.memory.as_mut_ptr().wrapping_add(at)
    }
}

fn checksum(kind: u8, content: &[u8]) -> usize {
    crc32c::crc32c_append(kind.into(), content) as usize
}

#[cfg(test)]
mod tests {
    use nix::sys::memfd::{MFdFlags, memfd_create};

    use super::*;

    fn small_arena() -> (File, Arena) {
        let file = File::from(memfd_create("test", MFdFlags::MFD_CLOEXEC).unwrap());
        file.set_len(256).unwrap();
        let arena = Arena::map(&file, 256).unwrap();
        (file, arena)
    }

    fn contents(file: &File) -> io::Result<Vec<Vec<u8>>> {
        let arena = Arena::map(file, 256)?;
        Ok(arena.recover()?.into_values().flatten().map(|cell| arena.content(cell).to_vec()).collect())
    }

    #[test]
    fn death_in_the_middle_of_replacements_leaves_one_record_each() {
        let (file, arena) = small_arena();
        let free = &mut FreeCells::default();
        let first = arena.write(free, 1, b"old", None);
        let second = arena.write(free, 1, b"older", None);
        arena.allocate(free, CONTENT).unwrap();
        assert_eq!(contents(&file).unwrap(), [&b"old"[..], b"older"]);
        arena.begin_write(free, 1, b"new", first).unwrap();
        arena.begin_write(&mut FreeCells::default(), 1, b"newer", second).unwrap();
        assert_eq!(contents(&file).unwrap(), [&b"new"[..], b"newer"]);
    }

    #[test]
    fn cells_are_reused_and_a_record_without_room_forbids_a_take_over() {
        let (file, arena) = small_arena();
        let free = &mut FreeCells::default();
        (0..100).fold(None, |cell, number| arena.write(free, 1, &[number], cell));
        assert_eq!(contents(&file).unwrap(), [[99]]);
        assert_eq!(arena.write(free, 1, &[0; 200], None), None);
        assert!(contents(&file).is_err());
    }

    #[test]
    fn successors_reuse_the_free_cells_of_all_lists() {
        let (file, _) = small_arena();
        for _ in 0..100 {
            let arena = Arena::map(&file, 256).unwrap();
            arena.recover().unwrap();
            for mut free in <[FreeCells; 7]>::default() {
                let cell = arena.write(&mut free, 1, b"x", None).unwrap();
                arena.free(&mut free, cell);
            }
        }
    }

    #[test]
    fn list_does_not_keep_the_cells_of_its_peak() {
        let file = File::from(memfd_create("test", MFdFlags::MFD_CLOEXEC).unwrap());
        file.set_len(4 << 20).unwrap();
        let arena = Arena::map(&file, u64::MAX).unwrap();
        for mut free in <[FreeCells; 8]>::default() {
            let cells = Vec::from_iter((0..80_000).map(|_| arena.write(&mut free, 1, b"x", None).unwrap()));
            cells.into_iter().for_each(|cell| arena.free(&mut free, cell));
        }
    }

    #[test]
    fn no_damaged_byte_gives_a_panic_or_other_content() {
        for (at, byte) in (0..128).flat_map(|at| [1, 6, 31, 32, 255].map(|byte| (at, byte))) {
            let (file, arena) = small_arena();
            let free = &mut FreeCells::default();
            let old = arena.write(free, 1, b"same", None);
            arena.write(free, 1, b"same", old);
            arena.publish(at, byte);
            assert!(contents(&file).unwrap_or_default().iter().all(|content| content == b"same"), "{at}");
        }
    }
}
