//! What a mount's next worker must know of the staging folder, even if that is gone by then.
//!
//! Invariant: a segment's record ends before its file is deleted, so one without a file is missing.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_segments::Listed;
use pando_types::{FsError, InodeId, SegmentId};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct SavedFolder {
    id: String,
}

#[derive(Serialize, Deserialize)]
struct SavedSegment {
    id: SegmentId,
    bytes: u64,
    unix_seconds: u64,
    inodes: Vec<InodeId>,
}

impl Saved for SavedFolder {
    const KIND: StateKind = StateKind::StagingFolder;
}

impl Saved for SavedSegment {
    const KIND: StateKind = StateKind::StagedSegment;
}

/// The files that have bytes in a staged segment.
pub(super) struct SegmentFiles {
    pub inodes: Vec<InodeId>,
    _record: StateRecord,
}

pub(super) struct SavedStaging {
    state: MountState,
    folder_id: Option<String>,
    folder_record: StateRecord,
}

impl SavedStaging {
    pub fn inherit(state: &MountState) -> Result<SavedStaging, FsError> {
        let (folder, record) = state.inherit::<SavedFolder>()?.pop().unzip();
        Ok(SavedStaging {
            state: state.clone(),
            folder_id: folder.map(|folder| folder.id),
            folder_record: record.unwrap_or_default(),
        })
    }

    /// The id under which the last worker has registered the mount's session.
    pub fn folder_id(&self) -> Option<&str> {
        self.folder_id.as_deref()
    }

    pub fn save_folder_id(&mut self, id: &str) {
        self.state.save(&mut self.folder_record, || SavedFolder { id: id.to_owned() });
    }

    /// The segments that the last worker had not uploaded.
    pub fn inherit_segments(&self) -> Result<Vec<(Listed, SegmentFiles)>, FsError> {
        let inherited = self.state.inherit::<SavedSegment>()?.into_iter().map(|(segment, record)| {
            let age = since_1970().saturating_sub(Duration::from_secs(segment.unix_seconds));
            ((segment.id, segment.bytes, age), SegmentFiles { inodes: segment.inodes, _record: record })
        });
        Ok(inherited.collect())
    }

    pub fn save_segment(&self, id: SegmentId, bytes: u64, inodes: Vec<InodeId>) -> SegmentFiles {
        let unix_seconds = since_1970().as_secs();
        let record = self.state.add(|| SavedSegment { id, bytes, unix_seconds, inodes: inodes.clone() });
        SegmentFiles { inodes, _record: record }
    }
}

fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
