//! [`Meta`], with one async function per verb. This file has the verbs on names and attributes.
//!
//! Not here: open files and uncommitted bytes (the crate `client`).
//!
//! Invariants: a change takes effect once, however often it is sent. A read sees every change that
//! was acknowledged before. Every call ends within the policy's deadline, unless a server holds it
//! back, or the client waits through outages.

mod access;
mod admin;
mod bandwidth;
mod batches;
mod cache_group;
pub mod checks;
pub mod clone;
mod commits;
mod copies;
mod damage;
pub mod diff;
mod file_locks;
mod fragments;
mod keys;
mod leases;
mod mount_summary;
mod paths;
mod placement;
mod projects;
mod remove;
mod scan;
mod snapshot_names;
mod snapshots;
mod take_over;
mod uses;
mod writers;

use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_rpc::Pool;
use pando_tasks::Supervisor;
use pando_types::caller::User;
use pando_types::command::{CloneRange, Commit, Create, Rename, XattrMode};
use pando_types::request::{
    Answer, Content, DirectoryEntry, DirectoryPage, GetXattr, InodeQuery, InodeRead, InodeRef, ListXattr, ReadContent,
    ReadDir, ReadLink, ReadParent,
};
use pando_types::{
    Attr, Command, Errno, FileName, FsError, InodeId, SegmentId, ShardId, XattrName, command::AttrChange,
};

use crate::calls::Calls;
use crate::connection::ClusterConnection;
use crate::mount_state::MountState;
use crate::precondition::Precondition;
use crate::retry::RetryPolicy;
use crate::snapshot_inodes::is_snapshot_inode;

#[doc(hidden)]
pub use self::writers::SharedAnswer;
pub use crate::reply::{Renamed, Unlinked};

/// The most attempts to look up a name that other clients keep replacing.
const LOOKUPS_MAX: usize = 16;
/// The most concurrent attribute requests for one page of a directory.
const GETATTRS_MAX: usize = 32;

/// A connection to the metadata servers of a cluster. Clones share it.
///
/// The methods that are hidden from this documentation serve `pando-client` and may change.
#[derive(Clone)]
pub struct Meta {
    calls: Calls,
}

/// Each call fails with the errno that the system call should report, or with EIO if no server
/// answered in time.
impl Meta {
    /// Connects to a cluster. `address` is a comma-separated list of `host:port`, of which one must
    /// answer. Needs a tokio runtime.
    pub fn connect(address: &str, policy: RetryPolicy) -> BoxFuture<'_, Result<Meta, FsError>> {
        Meta::connect_by(Pool::new(), address, policy)
    }

    /// Like [`Meta::connect`], using the connections of `pool`.
    pub fn connect_by(pool: Pool, address: &str, policy: RetryPolicy) -> BoxFuture<'_, Result<Meta, FsError>> {
        Meta::connect_with_state(pool, address, policy, MountState::default(), None)
    }

    /// The same connection, whose reads and changes tell the servers that `user` asks. This does
    /// not check file permissions.
    pub fn as_user(&self, user: User) -> Meta {
        let connection = self.calls.connection.clone();
        Meta { calls: Calls { precondition: self.calls.precondition.clone(), ..Calls::new(connection, Some(user)) } }
    }

    /// The same handle, whose changes fail without effect unless `precondition` holds.
    #[doc(hidden)]
    pub fn with_precondition(&self, precondition: Precondition) -> Meta {
        Meta { calls: Calls { precondition, ..self.calls.clone() } }
    }

    #[doc(hidden)]
    pub fn precondition(&self) -> &Precondition {
        &self.calls.precondition
    }

    /// The same handle, whose changes fail with EINTR and without effect once `is_given_up`
    /// returns true. An attempt that is already on its way is not stopped.
    #[doc(hidden)]
    pub fn until(&self, is_given_up: Arc<dyn Fn() -> bool + Send + Sync>) -> Meta {
        self.with_precondition(self.calls.precondition.until(is_given_up))
    }

    /// The attributes of a name's inode. ENOENT, ENOTDIR.
    pub async fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        self.resolve_attr(|| self.lookup_in_fragment(parent, name)).await
    }

    /// Runs a request that finds an inode, and fetches the attributes if another shard has them.
    async fn resolve_attr<F>(&self, ask: impl Fn() -> F) -> Result<Attr, FsError>
    where
        F: Future<Output = Result<InodeRef, FsError>>,
    {
        for _ in 0..LOOKUPS_MAX {
            let inode = match ask().await? {
                InodeRef::Elsewhere(inode) => inode,
                InodeRef::Here(attr) => return Ok(attr),
            };
            match self.getattr(inode).await {
                // The inode was removed or replaced between the two requests.
                Err(error) if error.errno == Errno::ENOENT => {}
                answer => return answer,
            }
        }
        Err(FsError::unavailable("a name kept being replaced during its lookup"))
    }

    /// The attributes of an inode. ENOENT.
    pub async fn getattr(&self, inode: InodeId) -> Result<Attr, FsError> {
        self.gather_attr(inode).await
    }

    /// A page of a regular file's content map, from `offset` (bytes) on.
    pub async fn content(&self, inode: InodeId, offset: u64) -> Result<Content, FsError> {
        self.query(inode, ReadContent { offset }).await
    }

    /// Up to `limit` entries of a directory in name order, starting after the name `after`. With
    /// `plus`, the entries include attributes.
    pub async fn readdir(
        &self,
        inode: InodeId,
        after: Option<FileName>,
        plus: bool,
        limit: u32,
    ) -> Result<DirectoryPage, FsError> {
        self.list(inode, ReadDir { after, plus, limit }).await
    }

    /// Like [`Meta::readdir`], with the arguments in one value.
    pub async fn list(&self, directory: InodeId, mut request: ReadDir) -> Result<DirectoryPage, FsError> {
        loop {
            let page = self.read_page(directory, &request).await?;
            request.after = page.entries.last().map(|entry| entry.name.clone());
            let page = if request.plus { self.fetch_missing_attrs(page).await? } else { page };
            // Callers take an empty page for the end, so skip a page whose inodes are all gone.
            if !page.entries.is_empty() || page.end || request.after.is_none() {
                return Ok(page);
            }
        }
    }

    /// Like [`Meta::list`], without the attributes that need further requests.
    #[doc(hidden)]
    pub async fn list_in_place(&self, directory: InodeId, request: &ReadDir) -> Result<DirectoryPage, FsError> {
        self.read_page(directory, request).await
    }

    /// Fetches the attributes of inodes in other shards. Leaves out inodes that are gone.
    async fn fetch_missing_attrs(&self, page: DirectoryPage) -> Result<DirectoryPage, FsError> {
        let DirectoryPage { entries, end } = page;
        let complete = stream::iter(entries).map(|mut entry| async move {
            if entry.attr.is_none() {
                entry.attr = match self.getattr(entry.inode).await {
                    Err(error) if error.errno == Errno::ENOENT => return Ok::<_, FsError>(None),
                    answer => Some(answer?),
                };
            }
            Ok(Some(entry))
        });
        let entries: Vec<Option<DirectoryEntry>> = complete.buffered(GETATTRS_MAX).try_collect().await?;
        Ok(DirectoryPage { entries: entries.into_iter().flatten().collect(), end })
    }

    /// Shares a byte range of one file with another, and returns the target's attributes. See
    /// [`Command::CloneRange`] for the errors.
    #[doc(hidden)]
    pub async fn clone_range(&self, range: CloneRange) -> Result<Attr, FsError> {
        let command = match self.decode_snapshot_inode(range.from) {
            Some((generation, from)) => Command::ClonePast { generation, range: CloneRange { from, ..range } },
            None => Command::CloneRange(range),
        };
        self.calls.change(range.to.slot(), command).await
    }

    /// A symbolic link's target. EINVAL for anything else.
    pub async fn readlink(&self, inode: InodeId) -> Result<Vec<u8>, FsError> {
        self.query(inode, ReadLink).await
    }

    /// An extended attribute. ENODATA.
    pub async fn getxattr(&self, inode: InodeId, name: &XattrName) -> Result<Vec<u8>, FsError> {
        self.query(inode, GetXattr { name: name.clone() }).await
    }

    /// Names of the extended attributes.
    pub async fn listxattr(&self, inode: InodeId) -> Result<Vec<XattrName>, FsError> {
        self.query(inode, ListXattr).await
    }

    /// The parent of a directory. The root is its own parent. ENOENT also outside the tree of a
    /// snapshot, where the servers drop the history.
    pub async fn parent(&self, inode: InodeId) -> Result<Attr, FsError> {
        if crate::snapshot_inodes::is_snapshot_inode(inode) {
            return match self.query(inode, ReadParent).await? {
                InodeRef::Elsewhere(parent) => self.getattr(parent).await,
                InodeRef::Here(attr) => Ok(attr),
            };
        }
        self.resolve_attr(|| self.query(inode, ReadParent)).await
    }

    /// Creates a name and an inode. EEXIST, ENOENT, ENOTDIR.
    pub async fn create(&self, create: Create) -> Result<Attr, FsError> {
        self.change_names(Command::Create(create)).await
    }

    /// Removes a name. `unheld` is an inode that this client does not have open: if the name refers
    /// to it, the server does not keep it as an orphan for this client. ENOENT, EISDIR.
    pub async fn unlink(&self, parent: InodeId, name: &FileName, unheld: Option<InodeId>) -> Result<Unlinked, FsError> {
        self.change_names(Command::Unlink { parent, name: name.clone(), unheld }).await
    }

    /// Removes an empty directory. ENOTEMPTY, ENOTDIR.
    pub async fn rmdir(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        self.change_names(Command::Rmdir { parent, name: name.clone() }).await
    }

    /// Moves a name.
    pub async fn rename(&self, rename: Rename) -> Result<Renamed, FsError> {
        self.change_names(Command::Rename(rename)).await
    }

    /// Creates a hard link. EEXIST, EMLINK, EPERM for a directory.
    pub async fn link(&self, target: InodeId, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        let command = Command::Link { inode: target, parent, name: name.clone() };
        self.change_names(command).await
    }

    /// Changes attributes, and the size (bytes) if given.
    pub async fn setattr(&self, target: InodeId, change: AttrChange, size: Option<u64>) -> Result<Attr, FsError> {
        match self.calls.change(target.slot(), Command::SetAttr { inode: target, change, size }).await? {
            // The attributes of a fragmented directory must be gathered from its fragments.
            None => self.getattr(target).await,
            Some(attr) => Ok(attr),
        }
    }

    /// Makes stored bytes part of files. Returns one result per file. All files and segments must
    /// belong to one shard.
    ///
    /// Fails with EIO if the session that wrote the segments has ended, because they may have been
    /// collected.
    pub async fn commit(&self, commit: Commit) -> Result<Vec<Result<Attr, Errno>>, FsError> {
        let Some(slot) = commit.files.first().map(|f| f.inode.slot()) else { return Ok(Vec::new()) };
        self.calls.change(slot, Command::Commit(commit)).await
    }

    /// Sets an extended attribute. `mode` can make it fail with EEXIST or ENODATA.
    pub async fn setxattr(
        &self,
        inode: InodeId,
        name: &XattrName,
        value: Vec<u8>,
        mode: XattrMode,
    ) -> Result<(), FsError> {
        self.calls.change(inode.slot(), Command::SetXattr { inode, name: name.clone(), value, mode }).await
    }

    /// Removes an extended attribute. ENODATA.
    pub async fn removexattr(&self, inode: InodeId, name: &XattrName) -> Result<(), FsError> {
        self.calls.change(inode.slot(), Command::RemoveXattr { inode, name: name.clone() }).await
    }

    /// Reports that these orphans, all of one shard, are no longer open.
    pub async fn release_orphans(&self, inodes: Vec<InodeId>) -> Result<(), FsError> {
        let Some(slot) = inodes.first().map(|i| i.slot()) else { return Ok(()) };
        self.calls.change(slot, Command::ReleaseOrphans { inodes }).await
    }

    /// Allocates the id of a segment that will be committed to files in the slot of `inode`.
    pub async fn segment_id(&self, inode: InodeId) -> Result<SegmentId, FsError> {
        let deadline = self.connection().deadline();
        Ok(self.calls.session(inode.slot(), deadline).await?.segment_id(inode.slot()))
    }

    /// Whether a directory is known to be fragmented.
    #[doc(hidden)]
    pub fn is_fragmented(&self, directory: InodeId) -> bool {
        self.connection().fragments.has(directory)
    }

    /// The shard that holds an inode, according to the cached shard map.
    pub fn shard(&self, inode: InodeId) -> ShardId {
        self.connection().router.shard(inode.slot())
    }

    /// Ends the session. Changes made afterwards open a new one.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.calls.close_session())
    }

    /// Ends the session, and opens no other: nobody would close one that a background task opens.
    pub fn shut_down(&self) -> BoxFuture<'_, ()> {
        self.connection().sessions.forbid();
        self.close()
    }

    /// A count that rises whenever a request has to be sent again, as in an outage.
    #[doc(hidden)]
    pub fn failed_attempts(&self) -> u64 {
        self.connection().router.outages.failed_attempts()
    }

    /// Whether waiting is useless, because this client is shut down or shut out, or its caller has
    /// stopped waiting.
    #[doc(hidden)]
    pub fn is_given_up(&self) -> bool {
        let connection = self.connection();
        connection.sessions.is_forbidden()
            || connection.router.check_usable().is_err()
            || self.calls.precondition.is_given_up()
    }

    /// Ends the session of the previous process that used this file, and records this client's
    /// sessions there. Call it before the first change.
    #[doc(hidden)]
    pub async fn use_session_file(&self, path: &Path) {
        self.calls.use_session_file(path).await;
    }

    /// Supervises the background work of this connection, and of the client that is built on it.
    #[doc(hidden)]
    pub fn supervisor(&self) -> &Supervisor {
        &self.connection().router.supervisor
    }

    fn connection(&self) -> &ClusterConnection {
        &self.calls.connection
    }

    /// Runs a query on a live inode, an inode in a snapshot, or a `.snap` directory.
    async fn query<Q: InodeQuery>(&self, inode: InodeId, query: Q) -> Result<Q::Answer, FsError> {
        Q::Answer::from_response(match is_snapshot_inode(inode) {
            true => self.read_snapshot_inode(inode, query.into()).await?,
            false => self.read(InodeRead { inode, snapshot: None, query: query.into() }).await?,
        })
    }
}

#[cfg(test)]
#[path = "meta/meta_test.rs"]
mod tests;
