//! What open files ask of the metadata servers; a double of it stands in for them in tests.
//!
//! Not here: names and directories, which files know nothing of.

use futures::future::BoxFuture;
use pando_types::command::Commit;
use pando_types::request::Content;
use pando_types::{Attr, Errno, FsError, InodeId, SegmentId, SessionId, ShardId};

/// The answers of a commit, one per file.
pub(crate) type Committed = Result<Vec<Result<Attr, Errno>>, FsError>;

/// See the module. Each call ends by itself within a deadline.
pub(crate) trait Metadata: Send + Sync + 'static {
    /// A page of a file's content map, with the attributes of the same moment.
    fn content(&self, inode: InodeId, offset: u64) -> BoxFuture<'_, Result<Content, FsError>>;
    /// Makes stored bytes part of files, all of one shard. An error means that nobody knows whether it was done.
    fn commit(&self, commit: Commit) -> BoxFuture<'_, Committed>;
    /// These nameless inodes, all of one shard, are not open any more.
    fn release_orphans(&self, inodes: Vec<InodeId>) -> BoxFuture<'_, Result<(), FsError>>;
    /// A new name for an object that is committed to this inode's shard.
    fn segment_id(&self, inode: InodeId) -> BoxFuture<'_, Result<SegmentId, FsError>>;
    /// Reports that a session has segments in this staging folder, or that all are stored.
    fn stage(&self, _session: SessionId, _place: String, _is_stored: bool) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async { Err(FsError::bug("there is no staging here")) })
    }
    /// The sessions that have such segments, and where.
    fn staged(&self) -> BoxFuture<'_, Result<Vec<(SessionId, String)>, FsError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    /// The shard that holds an inode, as far as it is known: what one commit can change.
    fn shard(&self, inode: InodeId) -> ShardId;
    /// The attributes of an inode that was made in a delegated directory: nobody else can see it before this client is asked for it.
    fn own(&self, _inode: InodeId) -> Option<Attr> {
        None
    }
    /// Where the inode was last seen, for people.
    fn path(&self, inode: InodeId) -> String {
        format!("inode {inode}")
    }
    /// While this is kept, a commit of the inode does not wait for company.
    fn hurry(&self, _inode: InodeId) -> Option<Box<dyn Send>> {
        None
    }
}
