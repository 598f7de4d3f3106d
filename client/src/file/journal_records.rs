//! Keeps the entries of a file's journal in the memory that outlives this process.
//!
//! Not here: their meaning (`state/journal.rs`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::InodeId;
use serde::{Deserialize, Serialize};

use crate::file::state::phase::{AcceptedAppend, JournalData, JournalEntry};

/// A journal ends at this size. Write-back commits its file at a quarter of it.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The same for all files of a mount. This memory is not part of the buffers.
const MOUNT_BYTES_MAX: u64 = 16 << 20;
/// An entry without its data.
const ENTRY_BYTES: u64 = 64;

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedEntry {
    pub(crate) inode: InodeId,
    pub(crate) number: u64,
    pub(crate) entry: JournalEntry,
}

impl Saved for SavedEntry {
    const KIND: StateKind = StateKind::JournalEntry;
}

impl Saved for AcceptedAppend {
    const KIND: StateKind = StateKind::Append;
}

struct EntryRecord {
    number: u64,
    bytes: u64,
    _record: StateRecord,
}

/// The saved entries of one file, in order.
#[derive(Default)]
pub(crate) struct JournalRecords {
    records: VecDeque<EntryRecord>,
    bytes: u64,
    mount_bytes: Arc<AtomicU64>,
}

impl JournalRecords {
    pub(crate) fn new(mount_bytes: Arc<AtomicU64>) -> JournalRecords {
        JournalRecords { records: VecDeque::new(), bytes: 0, mount_bytes }
    }

    pub(crate) fn add(&mut self, state: &MountState, saved: SavedEntry) {
        let number = saved.number;
        let bytes = size_of_entry(&saved.entry);
        self.push(EntryRecord { number, bytes, _record: state.add(|| saved) });
    }

    pub(crate) fn inherit(&mut self, saved: &SavedEntry, record: StateRecord) {
        self.push(EntryRecord { number: saved.number, bytes: size_of_entry(&saved.entry), _record: record });
    }

    fn push(&mut self, record: EntryRecord) {
        self.bytes += record.bytes;
        self.mount_bytes.fetch_add(record.bytes, Ordering::Relaxed);
        self.records.push_back(record);
    }

    pub(crate) fn remove_below(&mut self, number: u64) {
        while let Some(record) = self.records.pop_front_if(|record| record.number < number) {
            self.bytes -= record.bytes;
            self.mount_bytes.fetch_sub(record.bytes, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes > FILE_BYTES_MAX || self.mount_bytes.load(Ordering::Relaxed) > MOUNT_BYTES_MAX
    }

    pub(crate) fn needs_commit(&self) -> bool {
        self.bytes > FILE_BYTES_MAX / 4 && self.bytes <= FILE_BYTES_MAX
    }
}

impl Drop for JournalRecords {
    fn drop(&mut self) {
        self.remove_below(u64::MAX);
    }
}

fn size_of_entry(entry: &JournalEntry) -> u64 {
    let data = match &entry.data {
        JournalData::Placed(_, parts) => parts.iter().map(|part| part.len()).sum(),
        JournalData::Appended(bytes, _) => bytes.len(),
        JournalData::None | JournalData::BaseSize(_) | JournalData::Stored(_) => 0,
    };
    ENTRY_BYTES + data as u64
}
