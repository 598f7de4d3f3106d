//! The calls about staged and imported segments to the metadata servers. Tests use a fake.

use futures::future::BoxFuture;
use pando_tasks::Supervisor;
use pando_types::foreign::ForeignObject;
use pando_types::{Errno, FsError, SegmentId, SessionId};

/// Every call has a deadline.
pub(crate) trait SegmentMetadata: Send + Sync + 'static {
    /// Supervises the background work of this client.
    fn supervisor(&self) -> Supervisor;
    /// Reports that a session has segments in this staging folder, or that all are stored.
    fn stage(&self, _session: SessionId, _location: String, _is_stored: bool) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async { Err(FsError::bug("staging is not supported")) })
    }
    /// Reports that this folder has no more segments of a session, but may have lost some.
    fn report_lost(&self, session: SessionId, location: String) -> BoxFuture<'_, Result<(), FsError>> {
        self.stage(session, location, true)
    }
    /// The sessions that have staged segments, or may have lost some.
    fn unstored_sessions(&self) -> BoxFuture<'_, Result<Vec<SessionId>, FsError>> {
        Box::pin(async { Ok(Vec::from_iter(self.staged().await?.into_iter().map(|(session, _)| session))) })
    }
    /// Returns once it is known that [`SegmentMetadata::stage`] would have to wait for an outage.
    fn staging_outage(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
    /// The sessions that have staged segments, each with the location of its staging folder.
    fn staged(&self) -> BoxFuture<'_, Result<Vec<(SessionId, String)>, FsError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    /// The imported object that a foreign segment stands for. ENOENT if no file has it any more.
    fn foreign_object(&self, _segment: SegmentId) -> BoxFuture<'_, Result<ForeignObject, FsError>> {
        Box::pin(async { Err(FsError::user(Errno::ENOENT)) })
    }
}
