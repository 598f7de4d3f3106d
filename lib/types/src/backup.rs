//! The content and the names of a backup's objects. See docs/internals/backup.md.
//!
//! Not here: their encryption, and the work that writes and reads them (metaserver).

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attr::Timestamp;
use crate::backup_settings::StoreAddress;
use crate::epoch::{Generation, Incarnation};
use crate::ids::{SegmentId, ShardId, SlotId};
use crate::shard_map::ShardMap;

/// The content of one object, before its encryption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupObject {
    Manifest(Box<BackupManifest>),
    /// Consecutive chunks of an image.
    Image(Vec<Bytes>),
    /// The payloads of consecutive log entries. That of an entry of Raft itself is empty.
    Log {
        first_index: u64,
        payloads: Vec<Bytes>,
    },
    Scrub(ScrubProgress),
}

/// The whole cluster at the end of a generation. Its text is the name of its manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RestorePoint {
    pub incarnation: Incarnation,
    pub generation: Generation,
    /// The point has no later change.
    pub time: Timestamp,
}

/// Names the objects of a restore point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupManifest {
    pub map: ShardMap,
    /// Where the segments are.
    pub object_store: StoreAddress,
    pub chains: BTreeMap<ShardId, BackupChain>,
}

/// An image of a shard and the log after it. The shard has the same slots throughout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupChain {
    pub image: StoredImage,
    pub log: StoredLog,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredImage {
    pub objects: ObjectRun,
    pub position: ShardPosition,
    pub bytes: u64,
    pub time: Timestamp,
}

/// A shard after one of its log entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPosition {
    pub index: u64,
    pub generation: Generation,
    pub slots: Vec<(SlotId, SlotId)>,
}

/// Consecutive log entries. The first ones may be older than the image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredLog {
    pub runs: Vec<ObjectRun>,
    /// The first entry that is not stored.
    pub next_index: u64,
    /// The stored entries reach this generation at least.
    pub generation: Generation,
    /// No stored entry has a later Raft term.
    pub term: u64,
    pub bytes: u64,
}

/// Objects of one writer, with consecutive numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRun {
    pub first: ObjectName,
    pub count: u64,
}

/// The name of a part of an image or of a log, within the folder of its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectName {
    /// The log index at which its writer began.
    pub start_index: u64,
    /// Random, so that no name is ever used for two contents.
    pub writer: u64,
    pub number: u64,
}

/// Where the scrub of a shard goes on, and what it has found.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubProgress {
    pub last: Option<SegmentId>,
    pub damaged: Vec<SegmentId>,
}

/// The state of the backup, as one node or all know it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFigures {
    /// The bytes of dead segments that restore points need.
    pub held_bytes: u64,
    /// Present once the leader of shard 0 has listed the points.
    pub points: Option<PointFigures>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointFigures {
    pub count: u64,
    pub oldest: Option<Timestamp>,
    pub newest: Option<Timestamp>,
    /// Counts the points that this leader has given up for `pando gc`.
    pub collected: u64,
}

impl BackupChain {
    pub fn runs(&self) -> impl Iterator<Item = &ObjectRun> {
        std::iter::once(&self.image.objects).chain(&self.log.runs)
    }

    pub fn contains(&self, name: ObjectName) -> bool {
        self.runs().any(|run| run.continues_to(name) && name.number - run.first.number < run.count)
    }

    /// Whether neither this chain nor a later one of its shard can need an object.
    pub fn outdates(&self, name: ObjectName) -> bool {
        name.start_index < self.image.position.index && !self.runs().any(|run| run.continues_to(name))
    }
}

impl StoredLog {
    /// Adds an object with the next entries.
    pub fn push(&mut self, name: ObjectName, entries: u64, bytes: u64) {
        match self.runs.last_mut() {
            Some(run) if run.first.plus(run.count) == name => run.count += 1,
            _ => self.runs.push(ObjectRun { first: name, count: 1 }),
        }
        self.next_index += entries;
        self.bytes += bytes;
    }
}

impl ObjectRun {
    pub fn names(self) -> impl Iterator<Item = ObjectName> {
        (0..self.count).map(move |offset| self.first.plus(offset))
    }

    fn continues_to(&self, name: ObjectName) -> bool {
        name.writer == self.first.writer && name.number >= self.first.number
    }
}

impl ObjectName {
    pub fn plus(self, count: u64) -> ObjectName {
        ObjectName { number: self.number + count, ..self }
    }

    pub fn parse(text: &str) -> Option<ObjectName> {
        let [start_index, writer, number] = parse_numbers(text)?;
        Some(ObjectName { start_index, writer, number })
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join_numbers([self.start_index, self.writer, self.number]))
    }
}

impl RestorePoint {
    pub fn parse(text: &str) -> Option<RestorePoint> {
        let [incarnation, generation, time] = parse_numbers(text)?;
        let time = Timestamp(time.cast_signed());
        Some(RestorePoint { incarnation: Incarnation(incarnation), generation: Generation(generation), time })
    }

    /// Its exact time, like `2026-01-31T12:00:00.250Z`.
    pub fn date(&self) -> String {
        let since_epoch = Timestamp(0).distance(self.time.max(Timestamp(0)));
        humantime::format_rfc3339_millis(std::time::UNIX_EPOCH + since_epoch).to_string()
    }
}

impl fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join_numbers([self.incarnation.0, self.generation.0, self.time.0.cast_unsigned()]))
    }
}

fn join_numbers(numbers: [u64; 3]) -> String {
    numbers.map(|number| format!("{number:016x}")).join("-")
}

/// Accepts only what [`join_numbers`] writes.
fn parse_numbers(text: &str) -> Option<[u64; 3]> {
    let mut parts = text.split('-').map(|part| u64::from_str_radix(part, 16).ok());
    let numbers = [parts.next()??, parts.next()??, parts.next()??];
    (join_numbers(numbers) == text).then_some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::format::Format;

    fn name(start_index: u64, number: u64) -> ObjectName {
        ObjectName { start_index, writer: start_index + 1000, number }
    }

    #[test]
    fn chain_outdates_only_objects_from_before_its_image() {
        let position = ShardPosition { index: 50, generation: Generation::FIRST, slots: Vec::new() };
        let objects = ObjectRun { first: name(50, 0), count: 2 };
        let image = StoredImage { objects, position, bytes: 0, time: Timestamp(0) };
        let mut chain = BackupChain { image, log: StoredLog::default() };
        chain.log.push(name(11, 4), 1, 1);
        chain.log.push(name(11, 5), 1, 1);
        assert_eq!(chain.log.runs.len(), 1);
        assert!(chain.outdates(name(10, 0)) && chain.outdates(name(11, 3)));
        assert!(chain.contains(name(11, 5)) && !chain.contains(name(11, 6)));
        for needed in [name(11, 4), name(11, 6), name(50, 1), name(70, 0)] {
            assert!(!chain.outdates(needed), "{needed}");
        }
    }

    #[test]
    fn only_own_names_are_parsed() {
        assert_eq!(ObjectName::parse(&name(7, 8).to_string()), Some(name(7, 8)));
        for other in ["", "1-2-3", &format!("{}-0", name(7, 8)), &format!("{}#1", name(7, 8))] {
            assert_eq!(ObjectName::parse(other), None);
        }
    }

    #[test]
    fn object_matches_its_golden_bytes() {
        let version = Format::BackupObject.only();
        let object = BackupObject::Log { first_index: 7, payloads: vec![Bytes::new(), "hi".into()] };
        assert_eq!(codec::encode(version, &object), version.golden);
    }
}
