//! The calls that open files and their segments make to the servers, through the delegations.

use std::sync::Arc;

use futures::future::BoxFuture;
use pando_metaclient::meta::SharedAnswer;
use pando_metaclient::sent_commit::{CommitId, SentCommit};
use pando_metaclient::{BootInstant, Moment};
use pando_tasks::Supervisor;
use pando_types::command::DamageChange;
use pando_types::request::{
    BandwidthGrant, CheckUnchanged, Content, LoggedBytes, PinSegments, ReturnWrites, ShareFile, TakeBandwidth,
};
use pando_types::{
    Attr, Errno, Extent, FeatureLevel, FileName, FsError, InodeId, ProjectId, SegmentId, SessionId, ShardId,
};

use super::Namespace;
use crate::file::receipt::{CommitReceipt, FileFate};
use crate::file::{Committed, Metadata, OutgoingCommit};
use crate::segments::metadata::SegmentMetadata;

impl SegmentMetadata for Namespace {
    fn supervisor(&self) -> Supervisor {
        self.meta.supervisor().clone()
    }

    fn staging_outage(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.meta.wait_until_root_is_down())
    }

    fn stage(&self, session: SessionId, location: String, is_stored: bool) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(self.meta.report_staged(session, location, is_stored))
    }

    fn report_lost(&self, session: SessionId, location: String) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(self.meta.report_lost_staged(session, location))
    }

    fn unstored_sessions(&self) -> BoxFuture<'_, Result<Vec<SessionId>, FsError>> {
        Box::pin(self.meta.unstored_sessions())
    }

    fn staged(&self) -> BoxFuture<'_, Result<Vec<(SessionId, String)>, FsError>> {
        Box::pin(self.meta.staged())
    }

    fn foreign_object(&self, id: SegmentId) -> BoxFuture<'_, Result<pando_types::foreign::ForeignObject, FsError>> {
        Box::pin(self.meta.foreign_object(id))
    }
}

impl Metadata for Namespace {
    fn content(&self, inode: InodeId, offset: u64) -> BoxFuture<'_, Result<Content, FsError>> {
        Box::pin(async move {
            let start = self.start_request();
            self.deliver_for(&[inode]).await;
            let content = self.meta.content(inode, offset).await?;
            if offset == 0 {
                self.keep_content(&content, start);
            }
            Ok(content)
        })
    }

    fn cached_content(&self, inode: InodeId, is_writer: bool) -> BoxFuture<'_, Result<Option<Content>, FsError>> {
        Box::pin(async move {
            if let Some(content) = self.kept_content(inode) {
                return Ok(Some(content));
            }
            if self.delegations().of(inode).is_none()
                && let Some(content) = self.meta.copied_content(inode).await?
            {
                return Ok(Some(content));
            }
            Ok(self.content_ahead(inode, is_writer).await)
        })
    }

    fn has_write_leases(&self) -> bool {
        self.meta.level() >= FeatureLevel::WRITE_LEASES
    }

    fn share(&self, request: ShareFile) -> BoxFuture<'_, Result<SharedAnswer, FsError>> {
        Box::pin(async move {
            let start = self.start_request();
            self.deliver_for(&[request.inode]).await;
            let answer = self.meta.share_file(request).await?;
            answer.access.content.iter().for_each(|content| self.keep_content(content, start));
            Ok(answer)
        })
    }

    fn pin(&self, request: PinSegments) -> BoxFuture<'_, Result<Vec<SegmentId>, FsError>> {
        Box::pin(self.meta.pin_segments(request))
    }

    fn is_unchanged(&self, request: CheckUnchanged) -> BoxFuture<'_, Result<bool, FsError>> {
        Box::pin(self.meta.is_unchanged(request))
    }

    fn return_writes(&self, answer: ReturnWrites) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(self.meta.return_writes(answer))
    }

    fn was_cut_off(&self, inode: InodeId, since: BootInstant) -> bool {
        self.meta.was_cut_off(inode, since)
    }

    fn is_confirmed(&self, inode: InodeId) -> bool {
        self.meta.is_confirmed(inode)
    }

    fn is_given_up(&self) -> bool {
        self.meta.is_given_up()
    }

    fn moment(&self) -> Moment {
        self.meta.leases().now()
    }

    fn is_written_elsewhere(&self, inode: InodeId, since: Moment) -> bool {
        self.meta.leases().is_written_elsewhere(inode, since)
    }

    fn commit(&self, commit: OutgoingCommit) -> BoxFuture<'_, Committed> {
        Box::pin(self.send_commit(commit))
    }

    fn commit_fate(&self, inode: InodeId, receipt: CommitReceipt) -> BoxFuture<'_, Result<FileFate, FsError>> {
        Box::pin(async move {
            let _running = self.changes().of_inode(inode);
            let fate = self.meta.commit_fate(inode, &receipt.command).await?;
            if let Some(delegation) = self.delegations().of(inode) {
                delegation.update_tree(|tree| tree.invalidate_attr(inode));
            }
            Ok(receipt.position.fate_in(fate))
        })
    }

    fn inherit_commit(&self, id: CommitId) -> Arc<SentCommit> {
        self.meta.inherit_commit(id)
    }

    fn session(&self) -> Option<SessionId> {
        self.meta.session()
    }

    fn records_damage(&self) -> bool {
        self.meta.level() >= FeatureLevel::DAMAGE
    }

    fn record_damage(&self, inode: InodeId, change: DamageChange) -> BoxFuture<'_, Result<Attr, FsError>> {
        Box::pin(async move {
            let _running = self.changes().of_inode(inode);
            self.change_at_shard(inode, self.meta.record_damage(inode, change)).await
        })
    }

    fn lose_segments(&self, segments: Vec<SegmentId>) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(self.meta.lose_segments(segments))
    }

    fn accept_damage(&self, inode: InodeId) -> BoxFuture<'_, Result<bool, FsError>> {
        Box::pin(async move {
            self.deliver_for(&[inode]).await;
            match self.meta.accept_damage(inode).await {
                Err(error) if error.errno == Errno::ENODATA => Ok(false),
                accepted => accepted.map(|()| true),
            }
        })
    }

    fn count_damaged(&self, top: InodeId) -> BoxFuture<'_, Result<u64, FsError>> {
        Box::pin(async move {
            self.deliver_for(&[top]).await;
            let mut count = 0;
            self.meta.visit_damaged(top, |_| count += 1).await?;
            Ok(count)
        })
    }

    fn abandon_segments(&self, segments: Vec<SegmentId>) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(self.meta.abandon_segments(segments))
    }

    fn settle_removals<'a>(&'a self, hold: &'a (dyn Fn(InodeId) + Sync)) -> BoxFuture<'a, Result<(), FsError>> {
        Box::pin(self.shared.removals.settle(&self.meta, hold))
    }

    fn takes_logged(&self) -> bool {
        self.meta.level() >= FeatureLevel::LOGGED_SEGMENTS
    }

    fn logged_bytes(&self, inode: InodeId, part: Extent) -> BoxFuture<'_, Result<LoggedBytes, FsError>> {
        Box::pin(self.meta.logged_bytes(inode, part))
    }

    fn live_inode(&self, inode: InodeId) -> InodeId {
        self.meta.live_inode(inode)
    }

    fn release_orphans(&self, inodes: Vec<InodeId>) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(self.meta.release_orphans(inodes))
    }

    fn segment_id(&self, inode: InodeId) -> BoxFuture<'_, Result<SegmentId, FsError>> {
        Box::pin(self.meta.segment_id(inode))
    }

    fn shard(&self, inode: InodeId) -> ShardId {
        self.meta.shard(inode)
    }

    fn delegated_attr(&self, inode: InodeId) -> Option<Attr> {
        self.delegations().of(inode)?.attr(inode)
    }

    fn has_projects(&self) -> bool {
        self.meta.has_projects()
    }

    fn note_projects(&self) {
        self.meta.note_projects();
    }

    fn project_source(&self, inode: InodeId) -> InodeId {
        self.shared_project_source(inode)
    }

    fn project_id(&self, inode: InodeId) -> BoxFuture<'_, Result<ProjectId, FsError>> {
        Box::pin(self.meta.project_id(inode))
    }

    fn room(&self, inode: InodeId, wanted: u64) -> BoxFuture<'_, Result<Option<u64>, FsError>> {
        Box::pin(self.quota_room(inode, wanted))
    }

    fn take_bandwidth(&self, request: TakeBandwidth) -> BoxFuture<'_, Result<BandwidthGrant, FsError>> {
        Box::pin(self.meta.take_bandwidth(request))
    }

    fn directory(&self, inode: InodeId) -> Option<InodeId> {
        self.hints().parent(inode)
    }

    fn name(&self, inode: InodeId) -> Option<(InodeId, FileName)> {
        self.shard_name(inode)
    }

    fn find(&self, beside: InodeId, directory: InodeId, name: FileName) -> BoxFuture<'_, Option<Attr>> {
        Box::pin(async move { self.find_shard(beside, directory, &name).await })
    }

    fn path(&self, inode: InodeId) -> String {
        self.hints().path(inode, self.meta.root())
    }

    fn expedite(&self, inode: InodeId) -> Option<Box<dyn Send>> {
        self.delegations().of(inode).map(|delegation| Box::new(delegation.expedite()) as Box<dyn Send>)
    }
}
