//! The background work of a shard that cannot go on, for the status: purges, repacks and moves.
//!
//! Invariant: an entry stays only while its work keeps failing. A new leader finds it again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pando_engine::{ReadError, View, read};
use pando_types::{Errno, FsError, InodeId, SegmentId, ShardId, Snapshots};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A purge that only waits for a client or another shard is reported after this time.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// More sentences about purges would hide the other problems.
const PURGES_SHOWN_MAX: usize = 10;
/// Further damaged segments are only logged.
const DAMAGED_MAX: usize = 4096;

/// Why a step of a purge has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PurgeFailure {
    Refused(Errno),
    Other(String),
}

#[derive(Default)]
pub(crate) struct StalledWork {
    /// For each detached directory, since when its steps fail, and why the last one did.
    purges: Mutex<BTreeMap<InodeId, (Instant, PurgeFailure)>>,
    /// The segments that a repack or the scrub has found missing or damaged.
    damaged: Mutex<BTreeSet<SegmentId>>,
    /// Since when logged segments cannot be moved to the store, and the last reason.
    moves: Mutex<Option<(Instant, String)>>,
}

impl StalledWork {
    /// Replaces the failures by those of the last round of purging.
    pub fn set_purge_failures(&self, failures: impl Iterator<Item = (InodeId, PurgeFailure)>) {
        let mut purges = self.purges.lock();
        let earlier = std::mem::take(&mut *purges);
        for (directory, failure) in failures {
            let since = earlier.get(&directory).map_or_else(Instant::now, |(since, _)| *since);
            purges.insert(directory, (since, failure));
        }
    }

    /// Whether a purge has begun to fail within this time.
    pub fn has_purge_failure_within(&self, time: Duration) -> bool {
        self.purges.lock().values().any(|(since, _)| since.elapsed() < time)
    }

    /// Records the result of moving logged segments.
    pub fn set_move_failure(&self, error: Option<&FsError>) {
        let mut moves = self.moves.lock();
        let since = moves.as_ref().map_or_else(Instant::now, |(since, _)| *since);
        *moves = error.map(|error| (since, error.to_string()));
    }

    /// A sentence if logged segments could not be moved for a long time.
    pub fn move_problem(&self, shard: ShardId) -> Option<String> {
        let moves = self.moves.lock();
        let (since, why) = moves.as_ref().filter(|(since, _)| since.elapsed() > WAIT_MAX)?;
        let seconds = since.elapsed().as_secs();
        Some(format!(
            "shard {shard} could not move small files to the object store for {seconds} s ({why}); they are \
             safe on the servers, but check that its leader may write to the store"
        ))
    }

    /// Returns whether the damage is news.
    pub fn note_damaged(&self, id: SegmentId) -> bool {
        let mut damaged = self.damaged.lock();
        damaged.len() >= DAMAGED_MAX || damaged.insert(id)
    }

    pub fn note_readable(&self, id: SegmentId) {
        self.damaged.lock().remove(&id);
    }

    pub fn damaged(&self) -> Vec<SegmentId> {
        self.damaged.lock().iter().copied().collect()
    }

    pub fn is_damaged(&self, id: SegmentId) -> bool {
        self.damaged.lock().contains(&id)
    }

    /// A sentence for each purge that a snapshot or a tenant's root holds up.
    pub fn cut_off_problems(&self, snapshots: &Snapshots) -> Vec<String> {
        let purges = self.purges.lock();
        let problems = purges.iter().filter_map(|(directory, (_, failure))| match failure {
            PurgeFailure::Refused(Errno::ENOTEMPTY) if snapshots.include_directory(*directory) => {
                Some(cut_off_snapshots_problem(*directory))
            }
            PurgeFailure::Refused(Errno::EBUSY) => Some(cut_off_tenant_problem("a tenant that `pando fsck` names")),
            PurgeFailure::Refused(_) | PurgeFailure::Other(_) => None,
        });
        problems.take(PURGES_SHOWN_MAX).collect()
    }

    /// A sentence for each purge that has failed for a long time for another reason.
    pub fn purge_problems(&self) -> Vec<String> {
        let purges = self.purges.lock();
        let old = purges.iter().filter(|(_, (since, _))| since.elapsed() > WAIT_MAX);
        let problems = old.filter_map(|(directory, (since, failure))| {
            let why = match failure {
                PurgeFailure::Refused(Errno::ENOTEMPTY | Errno::EBUSY) => return None,
                PurgeFailure::Refused(errno) => errno.to_string(),
                PurgeFailure::Other(why) => why.clone(),
            };
            let seconds = since.elapsed().as_secs();
            Some(format!(
                "the removed directory with inode {directory} could not be freed for {seconds} s ({why}); \
                 check that all shards and mounts answer"
            ))
        });
        problems.take(PURGES_SHOWN_MAX).collect()
    }

    /// A sentence if files still need segments that a repack or the scrub could not read.
    pub fn damage_problem(&self, view: &impl View, shard: ShardId) -> Result<Option<String>, ReadError> {
        let known = self.damaged.lock().clone();
        for id in known {
            if !read::is_segment_live(view, id)? {
                self.note_readable(id);
            }
        }
        let damaged = self.damaged.lock();
        Ok(damaged.first().map(|first| {
            format!(
                "segments of shard {shard} are damaged or missing in the object store ({} found, the first is \
                 {first}); `pando fsck --store` names their files",
                damaged.len()
            )
        }))
    }
}

pub(crate) fn cut_off_snapshots_problem(directory: InodeId) -> String {
    format!(
        "the removed directory with inode {directory} has snapshots, which take space and have no path; \
         `pando snapshot cut-off` lists, copies or deletes them"
    )
}

pub(crate) fn cut_off_tenant_problem(tenant: &str) -> String {
    format!(
        "the root of {tenant} is in a removed tree; copy its files elsewhere through its own mount, because \
         they are freed once you run `pando tenant delete --keep-root`"
    )
}
