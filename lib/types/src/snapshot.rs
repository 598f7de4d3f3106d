//! The list of snapshots, their names, and their schedules.
//!
//! Not here: their content, which the engine stores as history records.

use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::attr::Timestamp;
use crate::epoch::Generation;
use crate::ids::InodeId;
use crate::name::FileName;

/// How the time of a scheduled snapshot is written; 0 stands for any digit.
const TIME: &[u8] = b"00000000T000000Z";

/// A directory, and everything below it, as it was at the end of a generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Snapshot {
    /// The last generation that the snapshot includes. Unique among snapshots.
    pub generation: Generation,
    pub directory: InodeId,
}

/// A snapshot with its name and creation time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedSnapshot {
    pub snapshot: Snapshot,
    /// Unique within the directory.
    pub name: FileName,
    /// When it was made.
    pub created: Timestamp,
}

/// A rule for automatic snapshots of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    pub directory: InodeId,
    /// The prefix of the snapshots' names, at most [`crate::limits::SCHEDULE_NAME_BYTES_MAX`].
    pub name: FileName,
    /// The interval in seconds.
    pub every: u32,
    /// The number of snapshots to keep; older ones are deleted. 0 removes the schedule.
    pub keep: u32,
}

impl Schedule {
    /// The name of the snapshot for a time, in UTC: `daily-20261218T050000Z`.
    pub fn name_at(&self, time: Timestamp) -> Option<FileName> {
        let since = Duration::from_nanos(u64::try_from(time.0).ok()?);
        let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + since).to_string().replace(['-', ':'], "");
        FileName::new(&[self.name.as_bytes(), b"-", time.as_bytes()].concat()).ok()
    }

    /// Whether a snapshot's name has the form that this schedule gives.
    pub fn has_made(&self, name: &FileName) -> bool {
        let time = name.as_bytes().strip_prefix(self.name.as_bytes()).and_then(|rest| rest.strip_prefix(b"-"));
        let is_time = |time: &[u8]| {
            let fits = |(byte, form): (&u8, &u8)| byte == form || *form == b'0' && byte.is_ascii_digit();
            time.len() == TIME.len() && time.iter().zip(TIME).all(fits)
        };
        time.is_some_and(is_time)
    }
}

/// All snapshots of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Snapshots {
    /// A list with a higher version replaces this one.
    pub version: u64,
    /// The list is complete up to and including this generation.
    pub upto: Generation,
    /// Sorted by generation.
    pub live: Vec<Snapshot>,
}

impl Snapshots {
    /// Whether a snapshot may show a record that was written in `birth` and replaced in `changed`.
    /// Any generation after `upto` counts as a possible snapshot.
    pub fn cover(&self, birth: Generation, changed: Generation) -> bool {
        let next = self.live.partition_point(|snapshot| snapshot.generation < birth);
        self.live.get(next).is_some_and(|snapshot| snapshot.generation < changed)
            || birth.max(self.upto.next()) < changed
    }

    /// Whether changes in this generation need no history, whatever the age of the records.
    pub fn need_no_history(&self, generation: Generation) -> bool {
        self.live.is_empty() && self.upto.next() >= generation
    }

    /// Whether the generation is known to have no snapshot, so that its history may be dropped.
    pub fn lack_generation(&self, generation: Generation) -> bool {
        generation <= self.upto && self.live.binary_search_by_key(&generation, |snapshot| snapshot.generation).is_err()
    }

    /// Whether this snapshot is in the list.
    pub fn include(&self, snapshot: Snapshot) -> bool {
        self.live.binary_search(&snapshot).is_ok()
    }

    /// Whether a directory has a snapshot.
    pub fn include_directory(&self, directory: InodeId) -> bool {
        self.live.iter().any(|snapshot| snapshot.directory == directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_recognizes_its_snapshots_by_name() {
        let name = |text: &str| FileName::new(text.as_bytes()).unwrap();
        let daily = Schedule { directory: InodeId::ROOT, name: name("daily"), every: 86400, keep: 7 };
        let made = daily.name_at(Timestamp(1_797_570_000_999_999_999)).unwrap();
        assert_eq!(made, name("daily-20261218T050000Z"));
        assert!(daily.has_made(&made) && daily.name_at(Timestamp(-1)).is_none());
        for other in ["daily", "daily-", "daily-x-20261218T050000Z", "daily-20261218T05000Z", "daily-20261218 050000Z"]
        {
            assert!(!daily.has_made(&name(other)), "{other}");
        }
    }

    #[test]
    fn a_record_is_covered_by_snapshots_between_its_birth_and_its_change() {
        let snapshot = |generation| Snapshot { generation: Generation(generation), directory: InodeId::ROOT };
        let snapshots = Snapshots { version: 3, upto: Generation(7), live: vec![snapshot(2), snapshot(5)] };
        let cover = |birth, changed| snapshots.cover(Generation(birth), Generation(changed));
        assert!(cover(1, 3) && cover(2, 3) && cover(5, 6) && cover(3, 8));
        assert!(!cover(3, 5) && !cover(3, 3) && !cover(6, 8) && !cover(1, 2));
        assert!(cover(6, 9), "the list does not say whether there is one of generation 8");
        let lost = |generation| snapshots.lack_generation(Generation(generation));
        assert!(lost(1) && lost(7) && !lost(2) && !lost(5) && !lost(8));
        assert!(!Snapshots::default().cover(Generation(1), Generation(1)));
        assert!(
            Snapshots::default().need_no_history(Generation(1)) && !Snapshots::default().need_no_history(Generation(2))
        );
    }
}
