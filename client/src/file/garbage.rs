//! The workers that remove the segments whose claims have ended without a commit.

use std::sync::Weak;
use std::time::Duration;

use pando_tasks::Worker;
use pando_types::limits::SEGMENTS_PER_REQUEST_MAX;
use pando_types::{FsError, SegmentId};

use crate::file::Files;

/// The segments that end within this time share a log entry.
const ABANDON_INTERVAL: Duration = Duration::from_secs(2);

/// Deletes segments whose bytes were overwritten or truncated before they were committed.
pub(super) async fn delete_unused(worker: Worker, files: Weak<Files>) {
    let Some(claims) = files.upgrade().map(|files| files.segments.claims.clone()) else { return };
    loop {
        worker.wait_eagerly(claims.unused.wait_for_entry()).await;
        let Some(segments) = files.upgrade().map(|files| files.segments.clone()) else { return };
        let next = claims.unused.segments.lock().pop_first();
        let round = async {
            let Some((id, record)) = next else { return Ok(()) };
            let may_be_uploading = segments.disk(id).is_some();
            let deleted = segments.delete(id).await;
            if may_be_uploading || deleted.is_err() {
                claims.abandoned.push(id, Some(record));
            }
            deleted
        };
        worker.round(round).await;
    }
}

/// Hands abandoned segments to their shards, once no upload of them can follow.
pub(super) async fn report_abandoned(worker: Worker, files: Weak<Files>) {
    let Some(claims) = files.upgrade().map(|files| files.segments.claims.clone()) else { return };
    loop {
        if worker.wait(claims.abandoned.wait_for_entry()).await.is_some() {
            worker.pause(ABANDON_INTERVAL).await;
        }
        let Some(files) = files.upgrade() else { return };
        worker.round(report_due(&files)).await;
    }
}

async fn report_due(files: &Files) -> Result<(), FsError> {
    let abandoned = &files.segments.claims.abandoned.segments;
    let mut due: Vec<SegmentId> = abandoned.lock().keys().copied().collect();
    due.retain(|id| files.segments.staging.as_ref().is_none_or(|staging| !staging.may_upload(*id)));
    let mut result = Ok(());
    for batch in
        due.chunk_by(|one, other| one.slot() == other.slot()).flat_map(|ids| ids.chunks(SEGMENTS_PER_REQUEST_MAX))
    {
        match files.metadata.abandon_segments(batch.to_vec()).await {
            Ok(()) => batch.iter().for_each(|id| drop(abandoned.lock().remove(id))),
            Err(error) => result = Err(error),
        }
    }
    result
}
