//! The layout of a mount's state: cells whose sizes are powers of two, one after the other.
//!
//! A cell is a header and the content of one record. Only the death of the process is survived, so
//! the order of its stores is all that counts.
//! Invariant: each step becomes visible through the store of a single byte.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::atomic::{Ordering, compiler_fence};

use memmap2::{MmapMut, MmapOptions};

// The offsets of the fields at the start of the file.
const IS_INCOMPLETE: usize = 0;
const OWNERS: usize = 4;
/// One more than the crashes before the first successor that has not served yet; else 0.
const FIRST_ATTEMPT: usize = 8;
/// The value of `OWNERS` when a release after 0.3.0 last had the state.
const RECENT_OWNER: usize = 12;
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CellOffset(usize);

pub(super) struct Arena {
    memory: MmapMut,
    /// Where the next new cell begins.
    end: usize,
    /// The free cells of each size class.
    free: [Vec<CellOffset>; SIZE_CLASSES as usize],
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the saved state of the mount is damaged")
}

impl Arena {
    /// Uses at most the first `bytes_max` of the file.
    pub(super) fn map(file: &File, bytes_max: u64) -> io::Result<Arena> {
        let length = file.metadata()?.len().min(bytes_max) as usize;
        // SAFETY: the file has no name, one process at a time uses it, and it never gets shorter
        // than this.
        let memory = unsafe { MmapOptions::new().len(length).map_mut(file) }?;
        if memory.len() < FIRST_CELL || u32::try_from(memory.len()).is_err() {
            return Err(damaged());
        }
        Ok(Arena { memory, end: FIRST_CELL, free: Default::default() })
    }

    /// Completes an interrupted write, and returns the used cells by kind.
    pub(super) fn recover(&mut self) -> io::Result<HashMap<u8, Vec<CellOffset>>> {
        if !self.is_complete() {
            return Err(io::Error::other("the state of the mount was too large to be saved"));
        }
        let mut used = vec![Vec::new(); usize::from(u8::MAX) + 1];
        let mut replacing = Vec::new();
        // One pass: there may be millions of cells, and all calls of the mount wait.
        while let Some(at) = self.next_cell()? {
            let kind = self.memory[at + KIND];
            if kind == FREE {
                self.list_as_free(CellOffset(at));
                continue;
            }
            if !self.is_intact(at) {
                return Err(damaged());
            }
            if self.memory[at + IS_REPLACING] != 0 {
                replacing.push(at);
            }
            used[usize::from(kind)].push(CellOffset(at));
        }
        for at in replacing {
            self.finish_replacing(at, &mut used[usize::from(self.memory[at + KIND])]);
        }
        Ok((0..=u8::MAX).zip(used).filter(|(_, cells)| !cells.is_empty()).collect())
    }

    /// Moves the end past the cell that begins there, if any.
    fn next_cell(&mut self) -> io::Result<Option<usize>> {
        let at = self.end;
        let Some(&class @ 1..) = self.memory.get(at + SIZE_CLASS) else { return Ok(None) };
        if !(SIZE_CLASS_MIN..SIZE_CLASSES).contains(&class) || at + (1 << class) > self.memory.len() {
            return Err(damaged());
        }
        self.end += 1 << class;
        Ok(Some(at))
    }

    /// `same_kind` is sorted. It lacks the replaced cell if that was freed already.
    fn finish_replacing(&mut self, at: usize, same_kind: &mut Vec<CellOffset>) {
        if let Ok(position) = same_kind.binary_search_by_key(&self.number(at + REPLACED), |cell| cell.0) {
            self.free(same_kind.remove(position));
        }
        self.publish(at + IS_REPLACING, 0);
    }

    fn is_intact(&self, at: usize) -> bool {
        CONTENT + self.number(at + LENGTH) <= 1 << self.memory[at + SIZE_CLASS]
            && self.number(at + CHECKSUM) == checksum(self.memory[at + KIND], self.content(CellOffset(at)))
    }

    pub(super) fn is_complete(&self) -> bool {
        self.memory[IS_INCOMPLETE] == 0
    }

    /// Counts this process, and returns the number of those before it.
    pub(super) fn count_owner(&mut self) -> u64 {
        let before = self.number(OWNERS);
        self.set_number(RECENT_OWNER, before + 1);
        self.set_number(OWNERS, before + 1);
        before as u64
    }

    /// Whether the last owner was release 0.3.0. Ask before [`Arena::count_owner`].
    pub(super) fn follows_old_release(&self) -> bool {
        self.number(RECENT_OWNER) < self.number(OWNERS)
    }

    /// The successors that have crashed since a process last served. `crashes` counts all crashes.
    pub(super) fn count_failed_successors(&mut self, crashes: u64) -> u64 {
        if self.number(FIRST_ATTEMPT) == 0 {
            self.set_number(FIRST_ATTEMPT, crashes as usize + 1);
        }
        (crashes + 1).saturating_sub(self.number(FIRST_ATTEMPT) as u64)
    }

    pub(super) fn note_serving(&mut self) {
        self.set_number(FIRST_ATTEMPT, 0);
    }

    pub(super) fn content(&self, CellOffset(at): CellOffset) -> &[u8] {
        &self.memory[at + CONTENT..][..self.number(at + LENGTH)]
    }

    /// Adds a record, and frees `replaced` in the same step. `None` if there is no room.
    pub(super) fn write(&mut self, kind: u8, content: &[u8], replaced: Option<CellOffset>) -> Option<CellOffset> {
        debug_assert!(replaced.is_none_or(|cell| self.memory[cell.0 + KIND] == kind), "a record keeps its kind");
        let cell = self.begin_write(kind, content, replaced)?;
        if let Some(replaced) = replaced {
            self.free(replaced);
            self.publish(cell.0 + IS_REPLACING, 0);
        }
        Some(cell)
    }

    fn begin_write(&mut self, kind: u8, content: &[u8], replaced: Option<CellOffset>) -> Option<CellOffset> {
        let Some(CellOffset(at)) = self.allocate(CONTENT + content.len()) else {
            if self.is_complete() {
                tracing::error!("the state of this mount is too large to be saved; it will not survive a crash");
            }
            self.publish(IS_INCOMPLETE, 1);
            return None;
        };
        debug_assert_eq!(self.memory[at + KIND], FREE, "a cell has one record");
        self.memory[at + CONTENT..][..content.len()].copy_from_slice(content);
        self.memory[at + IS_REPLACING] = u8::from(replaced.is_some());
        self.set_number(at + REPLACED, replaced.map_or(0, |cell| cell.0));
        self.set_number(at + LENGTH, content.len());
        self.set_number(at + CHECKSUM, checksum(kind, content));
        self.publish(at + KIND, kind);
        Some(CellOffset(at))
    }

    fn allocate(&mut self, bytes: usize) -> Option<CellOffset> {
        let class = (bytes.next_power_of_two().ilog2() as u8).max(SIZE_CLASS_MIN);
        if let Some(cell) = self.free.get_mut(usize::from(class))?.pop() {
            return Some(cell);
        }
        let at = self.end;
        if at + (1 << class) > self.memory.len() {
            return None;
        }
        self.publish(at + SIZE_CLASS, class);
        self.end += 1 << class;
        Some(CellOffset(at))
    }

    pub(super) fn free(&mut self, cell: CellOffset) {
        self.publish(cell.0 + KIND, FREE);
        self.list_as_free(cell);
    }

    fn list_as_free(&mut self, cell: CellOffset) {
        self.free[usize::from(self.memory[cell.0 + SIZE_CLASS])].push(cell);
    }

    /// Stores a byte after all earlier stores of this thread, and before all later ones.
    fn publish(&mut self, at: usize, byte: u8) {
        compiler_fence(Ordering::SeqCst);
        // SAFETY: the pointer comes from a reference. Another process reads the byte, so the
        // compiler must not merge this store with a later one.
        unsafe { std::ptr::write_volatile(&mut self.memory[at], byte) };
        compiler_fence(Ordering::SeqCst);
    }

    fn number(&self, at: usize) -> usize {
        u32::from_le_bytes(self.memory[at..at + 4].try_into().expect("four bytes")) as usize
    }

    fn set_number(&mut self, at: usize, number: usize) {
        self.memory[at..at + 4].copy_from_slice(&(number as u32).to_le_bytes());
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
        let mut arena = Arena::map(file, 256)?;
        Ok(arena.recover()?.into_values().flatten().map(|cell| arena.content(cell).to_vec()).collect())
    }

    #[test]
    fn death_in_the_middle_of_a_replacement_leaves_one_record() {
        let (file, mut arena) = small_arena();
        let old = arena.write(1, b"old", None);
        arena.allocate(CONTENT).unwrap();
        assert_eq!(contents(&file).unwrap(), [b"old"]);
        arena.begin_write(1, b"new", old).unwrap();
        assert_eq!(contents(&file).unwrap(), [b"new"]);
    }

    #[test]
    fn cells_are_reused_and_a_record_without_room_forbids_a_take_over() {
        let (file, mut arena) = small_arena();
        (0..100).fold(None, |cell, number| arena.write(1, &[number], cell));
        assert_eq!(contents(&file).unwrap(), [[99]]);
        assert_eq!(arena.write(1, &[0; 200], None), None);
        assert!(contents(&file).is_err());
    }

    #[test]
    fn no_damaged_byte_gives_a_panic_or_other_content() {
        for (at, byte) in (0..128).flat_map(|at| [1, 6, 31, 32, 255].map(|byte| (at, byte))) {
            let (file, mut arena) = small_arena();
            let old = arena.write(1, b"same", None);
            arena.write(1, b"same", old);
            arena.memory[at] = byte;
            assert!(contents(&file).unwrap_or_default().iter().all(|content| content == b"same"), "{at}");
        }
    }
}
