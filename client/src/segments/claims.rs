//! Follows each uploaded segment until its shard has a record of it, so that none is left in the
//! store while the session lasts.
//!
//! Invariant: the client itself deletes only a segment that no commit has named. About any other,
//! the shard decides.

use std::collections::BTreeMap;
use std::sync::Arc;

use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::{FsError, SegmentId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// The limit of each queue. The servers find further segments after the session's end.
const QUEUED_MAX: usize = 1 << 20;

#[derive(Serialize, Deserialize)]
struct SavedClaim(SegmentId);

impl Saved for SavedClaim {
    const KIND: StateKind = StateKind::SegmentClaim;
}

#[derive(Default)]
pub(crate) struct ClaimQueue {
    pub(crate) segments: Mutex<BTreeMap<SegmentId, StateRecord>>,
    added: Notify,
}

impl ClaimQueue {
    pub(crate) fn push(&self, id: SegmentId, record: Option<StateRecord>) {
        let Some(record) = record else { return };
        let mut segments = self.segments.lock();
        if segments.len() < QUEUED_MAX {
            segments.insert(id, record);
            self.added.notify_one();
        }
    }

    pub(crate) async fn wait_for_entry(&self) {
        while self.segments.lock().is_empty() {
            self.added.notified().await;
        }
    }
}

#[derive(Default)]
pub(crate) struct SegmentClaims {
    state: MountState,
    /// No commit has named these.
    pub(crate) unused: ClaimQueue,
    /// A file may refer to these.
    pub(crate) abandoned: ClaimQueue,
}

/// The right to commit a segment. Dropping it abandons the segment.
pub(crate) struct SegmentClaim {
    pub(crate) id: SegmentId,
    /// `None` once the claim is settled.
    record: Option<StateRecord>,
    /// The upload may end after the collector has deleted the segment for a removed file.
    pub(crate) is_staged: bool,
    claims: Arc<SegmentClaims>,
}

impl SegmentClaims {
    pub(crate) fn new(state: MountState) -> Arc<SegmentClaims> {
        Arc::new(SegmentClaims { state, ..SegmentClaims::default() })
    }

    /// Call it before the upload.
    pub(crate) fn claim(self: &Arc<Self>, id: SegmentId) -> SegmentClaim {
        let record = Some(self.state.add(|| SavedClaim(id)));
        SegmentClaim { id, record, is_staged: false, claims: self.clone() }
    }

    /// Keep the result until the predecessor's commits have ended.
    pub(crate) fn inherit(self: &Arc<Self>) -> Result<BTreeMap<SegmentId, SegmentClaim>, FsError> {
        let claim = |id, record| SegmentClaim { id, record: Some(record), is_staged: true, claims: self.clone() };
        Ok(self.state.inherit()?.into_iter().map(|(SavedClaim(id), record)| (id, claim(id, record))).collect())
    }
}

impl SegmentClaim {
    /// The shard has applied a command with this segment.
    pub(crate) fn confirm(mut self) {
        self.record.take_if(|_| !self.is_staged);
    }

    /// No commit has named the segment.
    pub(crate) fn delete(mut self) {
        self.claims.unused.push(self.id, self.record.take());
    }
}

impl Drop for SegmentClaim {
    fn drop(&mut self) {
        self.claims.abandoned.push(self.id, self.record.take());
    }
}
