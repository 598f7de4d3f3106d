//! The file SYNCED: how far the log's database is known to be on disk.
//!
//! RocksDB stops recovery at the first bad record and does not know whether that record had been
//! synced. This file knows: a database that recovers less is damaged, not torn. Valid records
//! behind a bad one would prove nothing, since a power cut may keep any of the unsynced pages.
//!
//! ```text
//! version u8 = 1 | RocksDB's sequence number u64 BE | CRC32C of both u32 BE
//! ```
//! Invariant: the number is written only after an fsync that covers it, so it is never too high.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use pando_types::Format;

use crate::limits::SYNCED_MARK_DELAY_MAX;

const NAME: &str = "SYNCED";
const VERSION: u8 = Format::SyncedMark.only().number;
const BYTES: usize = 13;

/// The open file.
pub(super) struct SyncedMark {
    file: File,
    /// The time of the oldest write that is not synced yet.
    dirty_since: Option<Instant>,
}

impl SyncedMark {
    /// The sequence number in `dir`; `None` if the file is missing or itself damaged.
    pub fn read(dir: &Path) -> io::Result<Option<u64>> {
        let mut bytes = [0; BYTES];
        match File::open(dir.join(NAME)).and_then(|file| file.read_exact_at(&mut bytes, 0)) {
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) => return Ok(None),
            other => other?,
        }
        let sequence = u64::from_be_bytes(bytes[1..9].try_into().expect("eight bytes"));
        Ok((encode(sequence) == bytes).then_some(sequence))
    }

    /// Opens the file and sets it to `sequence`, durably.
    pub fn open(dir: &Path, sequence: u64) -> io::Result<SyncedMark> {
        let file = File::options().create(true).truncate(false).write(true).open(dir.join(NAME))?;
        file.write_all_at(&encode(sequence), 0)?;
        file.sync_all()?;
        File::open(dir)?.sync_all()?;
        Ok(SyncedMark { file, dirty_since: None })
    }

    /// Sets the number. It survives the process at once, and the machine after the next sync.
    pub fn set(&mut self, sequence: u64) -> io::Result<()> {
        self.dirty_since.get_or_insert_with(Instant::now);
        self.file.write_all_at(&encode(sequence), 0)
    }

    /// The time until [`SyncedMark::sync`] is due.
    pub fn sync_due_in(&self) -> Duration {
        self.dirty_since.map_or(Duration::MAX, |since| SYNCED_MARK_DELAY_MAX.saturating_sub(since.elapsed()))
    }

    /// Makes the number durable.
    pub fn sync(&mut self) -> io::Result<()> {
        self.dirty_since = None;
        self.file.sync_data()
    }
}

fn encode(sequence: u64) -> [u8; BYTES] {
    let mut bytes = [VERSION; BYTES];
    bytes[1..9].copy_from_slice(&sequence.to_be_bytes());
    let checksum = crc32c::crc32c(&bytes[..9]);
    bytes[9..].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_mark_is_unknown_and_never_another_number() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(SyncedMark::read(dir.path()).unwrap(), None);
        SyncedMark::open(dir.path(), 7).unwrap().set(258).unwrap();
        assert_eq!(SyncedMark::read(dir.path()).unwrap(), Some(258));
        let whole = std::fs::read(dir.path().join(NAME)).unwrap();
        assert_eq!(whole, Format::SyncedMark.only().golden);
        for at in 0..BYTES {
            let mut flipped = whole.clone();
            flipped[at] ^= 4;
            for bad in [&flipped, &whole[..at]] {
                std::fs::write(dir.path().join(NAME), bad).unwrap();
                assert_eq!(SyncedMark::read(dir.path()).unwrap(), None);
            }
        }
    }
}
