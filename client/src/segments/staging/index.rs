//! What a client knows about the segments in its staging folder, and about their second copies.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::AtomicBool;
use std::sync::{OnceLock, Weak};
use std::time::Instant;

use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use pando_types::cache_group::MemberId;
use pando_types::{InodeId, SegmentId, SessionId};
use parking_lot::Mutex;

use super::folder::StagingDisk;
use super::saved::SegmentFiles;
use crate::group::CacheGroup;

#[derive(Default)]
pub(super) struct DiskIndex {
    pub(super) segments: BTreeMap<SegmentId, DiskSegment>,
    /// An upload goes on if its segment is deleted from the disk.
    pub(super) uploading: HashSet<SegmentId>,
    /// The files that have bytes in each segment that this mount has staged.
    pub(super) files: BTreeMap<SegmentId, SegmentFiles>,
    /// The same for the segments that could not be read back, until their files have been told.
    pub(super) lost: BTreeMap<SegmentId, Vec<InodeId>>,
    /// The sessions of which the store may never get all segments.
    pub(super) sessions_with_losses: HashSet<SessionId>,
    /// The sessions of earlier processes, if segments have left the folder since.
    pub(super) sessions_in_doubt: HashSet<SessionId>,
    /// The segments that are gone. They are counted until the servers know of their sessions.
    pub(super) missing: u64,
    /// All segments that this process has found missing or damaged.
    pub(super) missing_total: u64,
    /// The staged segments that are complete.
    pub(super) completed: u64,
    /// The registrations of earlier processes have been fetched.
    pub(super) is_synced: bool,
    pub(super) bytes: u64,
    /// The part of `bytes` that other members have written.
    pub(super) copied_bytes: u64,
}

#[derive(Clone, Copy)]
pub(super) struct DiskSegment {
    pub(super) bytes: u64,
    pub(super) since: Instant,
    pub(super) is_staged: bool,
    /// The segment is completely written to the disk.
    pub(super) is_complete: bool,
    pub(super) copy: SecondCopy,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SecondCopy {
    None,
    /// This partner has one.
    At(MemberId),
    /// The local bytes cannot be read, so another member must upload them.
    Needed,
    /// This is one, which its writer is to upload.
    KeptFor(MemberId),
    /// This is one, which this client uploads.
    Adopted,
}

pub(super) struct CopyState {
    pub(super) group: OnceLock<Weak<CacheGroup>>,
    pub(super) are_required: AtomicBool,
    pub(super) is_ending: AtomicBool,
    pub(super) was_gone: AtomicBool,
    pub(super) started: tokio::time::Instant,
    pub(super) is_in_memory: bool,
    /// The sessions whose records this client removes if their writers are gone.
    pub(super) sessions: Mutex<BTreeSet<SessionId>>,
}

impl CopyState {
    pub fn new(disk: &StagingDisk) -> CopyState {
        CopyState {
            group: OnceLock::new(),
            are_required: AtomicBool::new(false),
            is_ending: AtomicBool::new(false),
            was_gone: AtomicBool::new(false),
            started: tokio::time::Instant::now(),
            is_in_memory: statfs(&disk.folder).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC),
            sessions: Mutex::new(disk.left.iter().map(|(id, ..)| id.session).collect()),
        }
    }
}

impl DiskSegment {
    pub(super) fn copied_bytes(&self) -> u64 {
        if matches!(self.copy, SecondCopy::KeptFor(_) | SecondCopy::Adopted) { self.bytes } else { 0 }
    }
}

impl DiskIndex {
    pub(super) fn insert(&mut self, id: SegmentId, segment: DiskSegment) {
        self.bytes += segment.bytes;
        self.copied_bytes += segment.copied_bytes();
        self.completed += u64::from(segment.is_complete);
        self.segments.insert(id, segment);
    }

    /// `save` gets the segment's size. A copy for another member has no files.
    pub(super) fn complete(&mut self, id: SegmentId, save: impl FnOnce(u64) -> Option<SegmentFiles>) {
        if let Some(segment) = self.segments.get_mut(&id) {
            self.completed += u64::from(!segment.is_complete);
            segment.is_complete = true;
            self.files.extend(save(segment.bytes).map(|files| (id, files)));
        }
    }

    pub(super) fn remove(&mut self, id: SegmentId) -> Option<DiskSegment> {
        self.files.remove(&id);
        let segment = self.segments.remove(&id)?;
        self.bytes -= segment.bytes;
        self.copied_bytes -= segment.copied_bytes();
        self.completed -= u64::from(segment.is_complete);
        Some(segment)
    }

    /// The segments that this client must upload.
    pub(super) fn staged(&self) -> impl Iterator<Item = (SegmentId, DiskSegment)> {
        self.segments
            .iter()
            .filter(|(_, segment)| segment.is_staged && !matches!(segment.copy, SecondCopy::KeptFor(_)))
            .map(|(id, segment)| (*id, *segment))
    }
}
