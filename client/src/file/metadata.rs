//! The calls from open files to the metadata servers. Tests replace the servers with a fake.
//!
//! Not here: names and directories.

use std::sync::Arc;

use futures::future::BoxFuture;
use pando_metaclient::meta::SharedAnswer;
use pando_metaclient::sent_commit::{CommitId, SentCommit};
use pando_metaclient::{BootInstant, Moment};
use pando_types::command::{Commit, DamageChange, LoggedObject, WriteGuard};
use pando_types::request::{
    BandwidthGrant, CheckUnchanged, Content, LoggedBytes, PinSegments, ReturnWrites, ShareFile, TakeBandwidth,
};
use pando_types::{
    Attr, Errno, ErrorKind, Extent, FileName, FsError, InodeId, ProjectId, SegmentId, SessionId, ShardId,
};

use crate::file::receipt::{CommitReceipt, CommitSenders, FileFate};
use crate::segments::metadata::SegmentMetadata;

/// The answers of a commit, one per file.
pub(crate) type Committed = Result<Vec<Result<Attr, Errno>>, FsError>;

/// A commit, with the object of its segment if that travels through the log.
pub(crate) struct OutgoingCommit {
    pub(crate) commit: Commit,
    pub(crate) object: Option<LoggedObject>,
    /// One for each file, or none at all.
    pub(crate) guards: Vec<Option<WriteGuard>>,
    pub(crate) senders: CommitSenders,
}

impl OutgoingCommit {
    pub(crate) fn inodes(&self) -> impl Iterator<Item = InodeId> {
        self.commit.files.iter().map(|file| file.inode)
    }
}

/// Whether a call has failed for lack of a server, or because its session has expired.
pub(super) fn is_outage(error: &FsError) -> bool {
    matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Stale)
}

/// The metadata servers as open files use them. Every call has a deadline.
pub(crate) trait Metadata: SegmentMetadata {
    /// A page of a file's content map, with the attributes of the same moment.
    fn content(&self, inode: InodeId, offset: u64) -> BoxFuture<'_, Result<Content, FsError>>;
    /// The first page for an open, if a lease covers one that was fetched earlier.
    fn cached_content(&self, _inode: InodeId, _is_writer: bool) -> BoxFuture<'_, Result<Option<Content>, FsError>> {
        Box::pin(async { Ok(None) })
    }
    /// Whether the shards grant write leases. The next four calls are made only then.
    fn has_write_leases(&self) -> bool {
        false
    }
    fn share(&self, _request: ShareFile) -> BoxFuture<'_, Result<SharedAnswer, FsError>> {
        unreachable!("there are no write leases")
    }
    fn pin(&self, _request: PinSegments) -> BoxFuture<'_, Result<Vec<SegmentId>, FsError>> {
        unreachable!("there are no write leases")
    }
    fn is_unchanged(&self, _request: CheckUnchanged) -> BoxFuture<'_, Result<bool, FsError>> {
        unreachable!("there are no write leases")
    }
    fn return_writes(&self, _answer: ReturnWrites) -> BoxFuture<'_, Result<(), FsError>> {
        unreachable!("there are no write leases")
    }
    /// Whether the inode's shard has answered a recent poll.
    fn is_confirmed(&self, _inode: InodeId) -> bool {
        unreachable!("there are no write leases")
    }
    /// See [`pando_metaclient::Meta::was_cut_off`].
    fn was_cut_off(&self, _inode: InodeId, _since: BootInstant) -> bool {
        unreachable!("there are no write leases")
    }
    /// See [`pando_metaclient::Meta::is_given_up`].
    fn is_given_up(&self) -> bool {
        unreachable!("there are no write leases")
    }
    /// Read it before a request, for [`Metadata::is_written_elsewhere`].
    fn moment(&self) -> Moment {
        Moment::FIRST
    }
    /// See [`pando_metaclient::HeldLeases::is_written_elsewhere`].
    fn is_written_elsewhere(&self, _inode: InodeId, _since: Moment) -> bool {
        false
    }
    /// Adds stored bytes to files of one shard. After an error, a receipt says whether the commit
    /// may be applied. EBUSY if the log does not take the object, which must then go to the store.
    fn commit(&self, commit: OutgoingCommit) -> BoxFuture<'_, Committed>;
    /// Asks what has become of a file's commit that got no answer.
    fn commit_fate(&self, inode: InodeId, receipt: CommitReceipt) -> BoxFuture<'_, Result<FileFate, FsError>>;
    /// Takes over a commit that the predecessor has sent.
    fn inherit_commit(&self, id: CommitId) -> Arc<SentCommit> {
        Arc::new(SentCommit::unanswered(id))
    }
    /// The session, unless it is known to have ended.
    fn session(&self) -> Option<SessionId>;
    /// Whether the shards record damaged files. The next four calls are made only then.
    fn records_damage(&self) -> bool {
        false
    }
    fn record_damage(&self, _inode: InodeId, _change: DamageChange) -> BoxFuture<'_, Result<Attr, FsError>> {
        unreachable!("damage is not recorded")
    }
    /// See [`pando_metaclient::Meta::lose_segments`].
    fn lose_segments(&self, _segments: Vec<SegmentId>) -> BoxFuture<'_, Result<(), FsError>> {
        unreachable!("damage is not recorded")
    }
    /// Returns whether the file was damaged.
    fn accept_damage(&self, _inode: InodeId) -> BoxFuture<'_, Result<bool, FsError>> {
        unreachable!("damage is not recorded")
    }
    /// The damaged files at or below an inode.
    fn count_damaged(&self, _top: InodeId) -> BoxFuture<'_, Result<u64, FsError>> {
        unreachable!("damage is not recorded")
    }
    /// See [`pando_metaclient::Meta::abandon_segments`].
    fn abandon_segments(&self, _segments: Vec<SegmentId>) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async { Ok(()) })
    }
    /// Whether the servers take segments through their log.
    fn takes_logged(&self) -> bool {
        false
    }

    /// A part of an extent whose segment came through the log.
    fn logged_bytes(&self, _inode: InodeId, _part: Extent) -> BoxFuture<'_, Result<LoggedBytes, FsError>> {
        Box::pin(async { Ok(LoggedBytes::Stored) })
    }
    /// The id that an inode of a snapshot has in the live tree. Other inodes keep theirs.
    fn live_inode(&self, inode: InodeId) -> InodeId {
        inode
    }
    /// Reports that these orphans, all of one shard, are closed.
    fn release_orphans(&self, inodes: Vec<InodeId>) -> BoxFuture<'_, Result<(), FsError>>;
    /// Settles the unlinks and renames that got no answer, and passes on the orphans that they have
    /// left to this client.
    fn settle_removals<'a>(&'a self, _hold: &'a (dyn Fn(InodeId) + Sync)) -> BoxFuture<'a, Result<(), FsError>> {
        Box::pin(async { Ok(()) })
    }
    /// A new id for a segment that will be committed to this inode's shard.
    fn segment_id(&self, inode: InodeId) -> BoxFuture<'_, Result<SegmentId, FsError>>;
    /// The last known shard of an inode. One commit can only change files of one shard.
    fn shard(&self, inode: InodeId) -> ShardId;
    /// The attributes of an inode that was created in a delegated directory. Other clients cannot
    /// see it before the delegation is recalled.
    fn delegated_attr(&self, _inode: InodeId) -> Option<Attr> {
        None
    }
    /// The directory in which the inode was last seen, unless it was seen in several.
    fn directory(&self, _inode: InodeId) -> Option<InodeId> {
        None
    }
    /// The directory and the name by which programs know a shard of a model or dataset. It is slow.
    fn name(&self, _inode: InodeId) -> Option<(InodeId, FileName)> {
        None
    }
    /// Looks up another shard of the file `beside`. It is for a prefetch, so an error is absence.
    fn find(&self, _beside: InodeId, _directory: InodeId, _name: FileName) -> BoxFuture<'_, Option<Attr>> {
        Box::pin(async { None })
    }
    /// The last known path of the inode, for messages.
    fn path(&self, inode: InodeId) -> String {
        format!("inode {inode}")
    }
    /// While the returned guard lives, commits of the inode are sent without a delay for batching.
    fn expedite(&self, _inode: InodeId) -> Option<Box<dyn Send>> {
        None
    }

    /// Whether the cluster has projects. The calls below are made only if it has.
    fn has_projects(&self) -> bool {
        false
    }

    /// Records that an answer has shown a project.
    fn note_projects(&self) {}

    /// An inode of the same project as a file, which other files share if possible.
    fn project_source(&self, inode: InodeId) -> InodeId {
        inode
    }

    /// The innermost project of an inode.
    fn project_id(&self, _inode: InodeId) -> BoxFuture<'_, Result<ProjectId, FsError>> {
        Box::pin(async { Ok(ProjectId::NONE) })
    }

    /// The bytes that the quotas of a file leave, if it has any. If they are fewer than `wanted`,
    /// the servers first free the files that are deleted and closed.
    fn room(&self, _inode: InodeId, _wanted: u64) -> BoxFuture<'_, Result<Option<u64>, FsError>> {
        Box::pin(async { Ok(None) })
    }

    /// Asks for bytes under the limits of a project.
    fn take_bandwidth(&self, _request: TakeBandwidth) -> BoxFuture<'_, Result<BandwidthGrant, FsError>> {
        Box::pin(async { Ok(BandwidthGrant::default()) })
    }
}
