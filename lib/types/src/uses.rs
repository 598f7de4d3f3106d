//! Which jobs have read and written in which directories, and how much was read on each day.
//!
//! A use is stored twice, so that neither direction needs a scan: in the list of its directory, and
//! in the list of its job. The list of a job belongs to the root directory of the job's client.
//! Not here: the rules of bounds and expiry (the engine's `ops/uses.rs`).

use serde::{Deserialize, Serialize};

use crate::attr::Timestamp;
use crate::hash::fnv1a;
use crate::ids::InodeId;

const DAY_NANOSECONDS: i64 = 86_400 * 1_000_000_000;

/// A job over all its nodes. The same name of another user is another job.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NamedJob {
    /// The root of the file system or tenant, as the job's clients see it.
    pub root: InodeId,
    pub uid: u32,
    /// At most [`crate::limits::JOB_NAME_BYTES_MAX`].
    pub name: String,
}

impl NamedJob {
    /// Its number in keys, never 0. Records also have the whole job, since numbers can collide.
    pub fn number(&self) -> u64 {
        fnv1a(&[&self.root.0.to_le_bytes()[..], &self.uid.to_le_bytes(), self.name.as_bytes()].concat()).max(1)
    }
}

/// The first and the last time of something, by the clocks of clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeSpan {
    pub first: Timestamp,
    pub last: Timestamp,
}

impl TimeSpan {
    pub fn at(time: Timestamp) -> TimeSpan {
        TimeSpan { first: time, last: time }
    }

    /// The shortest span that covers both.
    pub fn joined(one: Option<TimeSpan>, other: Option<TimeSpan>) -> Option<TimeSpan> {
        let Some((one, other)) = one.zip(other) else { return one.or(other) };
        Some(TimeSpan { first: one.first.min(other.first), last: one.last.max(other.last) })
    }
}

/// What was done with the files of one directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryUse {
    pub read: Option<TimeSpan>,
    pub written: Option<TimeSpan>,
    /// The opens for reading.
    pub opens: u64,
    pub read_bytes: u64,
}

impl DirectoryUse {
    pub fn add(&mut self, more: &DirectoryUse) {
        self.read = TimeSpan::joined(self.read, more.read);
        self.written = TimeSpan::joined(self.written, more.written);
        self.opens = self.opens.saturating_add(more.opens);
        self.read_bytes = self.read_bytes.saturating_add(more.read_bytes);
    }

    /// The time of the last read or write.
    pub fn last(&self) -> Timestamp {
        TimeSpan::joined(self.read, self.written).map_or(Timestamp(0), |span| span.last)
    }

    /// Without the times after `now`, which come from a wrong clock and would never expire.
    pub fn until(self, now: Timestamp) -> DirectoryUse {
        let limit = |span: TimeSpan| TimeSpan { first: span.first.min(now), last: span.last.min(now) };
        DirectoryUse { read: self.read.map(limit), written: self.written.map(limit), ..self }
    }
}

/// The reads in one directory on one day.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DayHeat {
    /// Since 1970, in UTC.
    pub day: i64,
    pub opens: u64,
    pub read_bytes: u64,
}

impl DayHeat {
    pub fn day_of(time: Timestamp) -> i64 {
        time.0.div_euclid(DAY_NANOSECONDS)
    }
}

/// The first record of a list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UseListHead {
    /// The job whose list it is. `None` for the list of a directory.
    pub job: Option<NamedJob>,
    /// The number of the other records of the list.
    pub entries: u32,
    /// An entry was left out or removed because the list was full.
    pub is_cut: bool,
    pub used_at: Timestamp,
    /// Of a job: it has written something.
    pub has_written: bool,
    /// Of a directory: the last read by a program without a job.
    pub unnamed_read_at: Option<Timestamp>,
    /// Of a directory: the last days with reads, the oldest first.
    pub days: Vec<DayHeat>,
}

/// The place of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UseKey {
    pub directory: InodeId,
    /// 0 for the directory's own list, or else the number of a job.
    pub list: u64,
    /// 0 for the head. Or else the number of a job, or in a job's list the id of a directory.
    pub entry: u64,
}

/// The value of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UseRecord {
    Head(UseListHead),
    /// In the list of a directory.
    Job(NamedJob, DirectoryUse),
    /// In the list of a job. It has only the times.
    Directory(DirectoryUse),
    /// Where the search for expired records of a slot goes on.
    Sweep(UseKey),
}
