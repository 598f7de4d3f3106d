//! The metadata half of the client: an async fn per verb, over sessions, routing and retries.
//!
//! Not here: open files and their unsaved bytes (`client.rs`, `file/`), caching.
//! Invariants: a change takes effect once, however often it is sent; reads see every change that was acknowledged before;
//! every call ends within the policy's deadline.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_rpc::Pool;
use pando_types::caller::User;
use pando_types::command::{CloneRange, Commit, Create, Rename, XattrMode};
use pando_types::delegation::Delivery;
use pando_types::limits::SESSION_TTL_MS;
use pando_types::request::{
    Answer, ApplyChange, Ask, CloseSession, Content, DirectoryEntry, DirectoryPage, GetAttr, GetXattr, InodeQuery,
    InodeRef, JoinSession, KeepAlive, ListXattr, OpenSession, Partial, ReadContent, ReadLink, ReadParent, ReadShardMap,
    Request, RequestMessage, Response,
};
use pando_types::{
    Attr, Command, Envelope, Errno, FileName, FsError, InodeId, OpId, Reply, SegmentId, SessionId, ShardId, SlotId,
    XattrName, command::AttrChange,
};

use crate::lease::{Keeper, Leases, Moment};
use crate::meta::listen::Delegated;
use crate::retry::{self, Failure, RetryPolicy};
use crate::router::Router;
use crate::session::{Session, Sessions};

mod admin;
pub mod clone;
pub mod diff;
mod earlier;
mod fragments;
mod link_rounds;
pub(crate) mod listen;
mod locks;
pub(crate) mod past;
mod remove;
pub(crate) mod seeds;
pub(crate) mod snapshot_access;

/// Connecting fails sooner than a later call, so that a wrong address is reported quickly.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
/// The time allowed for closing a session. A shard that misses the request lets the session expire.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);
/// Two of three keep-alives may be lost.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(SESSION_TTL_MS / 3);
const ROOT_SLOT: SlotId = SlotId(0);
/// The most attempts to look up a name that other clients keep replacing.
const LOOKUPS_MAX: usize = 16;
/// The most concurrent attribute requests for one page of a directory.
const GETATTRS_MAX: usize = 32;

/// A connection to the metadata servers of a cluster. Clones share it.
#[derive(Clone)]
pub struct Meta(Arc<Inner>, Option<User>);

struct Inner {
    router: Router,
    sessions: Sessions,
    policy: RetryPolicy,
    maps: fragments::Maps,
    past: past::Past,
    leases: Leases,
    delegated: OnceLock<Weak<dyn Delegated>>,
    opener: OnceLock<Weak<dyn Opener>>,
    /// Where this process stands, and the next one after it.
    place: OnceLock<earlier::Place>,
}

/// Who has files open.
pub(crate) trait Opener: Send + Sync {
    /// Whether this is one.
    fn is_open(&self, inode: InodeId) -> bool;
}

/// The result of [`Meta::unlink`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unlinked {
    /// The inode that lost a name.
    pub inode: InodeId,
    /// The inode has no name left and is kept until [`Meta::release_orphans`].
    pub held: bool,
}

/// The result of [`Meta::rename`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renamed {
    /// The moved inode.
    pub inode: InodeId,
    /// The inode that had the new name before, if any.
    pub replaced: Option<InodeId>,
    /// The replaced inode has no name left and is kept until [`Meta::release_orphans`].
    pub held: bool,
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
        Box::pin(async move {
            let router = Router::new(address.split(','), pool);
            let meta = Meta(
                Arc::new(Inner {
                    router,
                    sessions: Sessions::default(),
                    policy,
                    maps: fragments::Maps::default(),
                    past: past::Past::default(),
                    leases: Leases::default(),
                    delegated: OnceLock::new(),
                    opener: OnceLock::new(),
                    place: OnceLock::new(),
                }),
                None,
            );
            let deadline = Instant::now() + policy.deadline.min(CONNECT_TIME_MAX);
            let map = meta.0.call(ROOT_SLOT, ReadShardMap, deadline).await?;
            meta.0.router.adopt(meta.0.choose(map).await?);
            Ok(meta)
        })
    }

    /// The same connection, whose reads and changes tell the servers that `user` asks. This does
    /// not check file permissions.
    pub fn as_user(&self, user: User) -> Meta {
        Meta(self.0.clone(), Some(user))
    }

    /// The attributes of a name's inode. ENOENT, ENOTDIR.
    pub async fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        self.found(|| self.look_up(parent, name)).await
    }

    /// Runs a request that finds an inode, and fetches the attributes if another shard has them.
    async fn found<F>(&self, ask: impl Fn() -> F) -> Result<Attr, FsError>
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
        Err(FsError::unavailable("a name was replaced again and again while it was looked up"))
    }

    /// The attributes of an inode. ENOENT.
    pub async fn getattr(&self, inode: InodeId) -> Result<Attr, FsError> {
        match self.query(inode, GetAttr).await? {
            Partial { own, fragments: Some(map) } => self.sum(inode, map, own).await,
            Partial { own, fragments: None } => Ok(own),
        }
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
        let mut after = after;
        loop {
            let page = self.page(inode, after, plus, limit).await?;
            after = page.entries.last().map(|entry| entry.name.clone());
            let page = if plus { self.complete(page).await? } else { page };
            // Callers take an empty page for the end, so skip a page whose inodes are all gone.
            if !page.entries.is_empty() || page.end || after.is_none() {
                return Ok(page);
            }
        }
    }

    /// Fetches the attributes of inodes in other shards. Leaves out inodes that are gone.
    async fn complete(&self, page: DirectoryPage) -> Result<DirectoryPage, FsError> {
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
    pub(crate) async fn clone_range(&self, range: CloneRange) -> Result<Attr, FsError> {
        let command = match self.origin(range.from) {
            Some((generation, from)) => Command::ClonePast { generation, range: CloneRange { from, ..range } },
            None => Command::CloneRange(range),
        };
        match self.change(range.to.slot(), command).await? {
            Reply::Inode(attr) => Ok(attr),
            other => Err(FsError::bug(format!("cloning was answered with {other:?}"))),
        }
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

    /// The parent of a directory. The root is its own parent.
    pub async fn parent(&self, inode: InodeId) -> Result<Attr, FsError> {
        self.found(|| self.query(inode, ReadParent)).await
    }

    /// Creates a name and an inode. EEXIST, ENOENT, ENOTDIR.
    pub async fn create(&self, create: Create) -> Result<Attr, FsError> {
        inode(self.change_names(Command::Create(create)).await?)
    }

    /// Creates a directory. Also returns whether it is delegated to this client.
    pub(crate) async fn create_delegated(&self, create: Create) -> Result<(Attr, bool), FsError> {
        match self.change_names(Command::CreateDelegated(create)).await? {
            Reply::Delegated(attr) => Ok((attr, true)),
            reply => inode(reply).map(|attr| (attr, false)),
        }
    }

    /// Reserves inode ids for a delegated directory. ESTALE if the directory is not delegated.
    pub(crate) async fn reserve_inodes(&self, directory: InodeId, count: u32) -> Result<Reply, FsError> {
        self.change(directory.slot(), Command::ReserveInodes { directory, count }).await
    }

    /// Sends the changes made below a delegated directory. Returns one reply per change.
    pub(crate) async fn deliver(&self, delivery: Delivery) -> Result<Vec<Reply>, FsError> {
        match self.change(delivery.directory.slot(), Command::Deliver(Box::new(delivery))).await? {
            Reply::Delivered(replies) => Ok(replies),
            other => Err(unexpected(&other)),
        }
    }

    /// Removes a name. `unheld` is an inode that this client does not have open: if the name refers
    /// to it, the server does not keep it as an orphan for this client. ENOENT, EISDIR.
    pub async fn unlink(&self, parent: InodeId, name: &FileName, unheld: Option<InodeId>) -> Result<Unlinked, FsError> {
        match self.change_names(Command::Unlink { parent, name: name.clone(), unheld }).await? {
            Reply::Unlinked { inode, held } => Ok(Unlinked { inode, held }),
            other => Err(unexpected(&other)),
        }
    }

    /// Removes an empty directory. ENOTEMPTY, ENOTDIR.
    pub async fn rmdir(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        done(self.change_names(Command::Rmdir { parent, name: name.clone() }).await?)
    }

    /// Moves a name.
    pub async fn rename(&self, rename: Rename) -> Result<Renamed, FsError> {
        match self.change_names(Command::Rename(rename)).await? {
            Reply::Renamed { inode, replaced, held } => Ok(Renamed { inode, replaced, held }),
            other => Err(unexpected(&other)),
        }
    }

    /// Creates a hard link. EEXIST, EMLINK, EPERM for a directory.
    pub async fn link(&self, target: InodeId, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        let command = Command::Link { inode: target, parent, name: name.clone() };
        inode(self.change_names(command).await?)
    }

    /// Changes attributes, and the size (bytes) if given.
    pub async fn setattr(&self, target: InodeId, change: AttrChange, size: Option<u64>) -> Result<Attr, FsError> {
        match self.change(target.slot(), Command::SetAttr { inode: target, change, size }).await? {
            // The attributes of a fragmented directory must be gathered from its fragments.
            Reply::Done => self.getattr(target).await,
            reply => inode(reply),
        }
    }

    /// Makes stored bytes part of files. Returns one result per file. All files and segments must
    /// belong to one shard.
    ///
    /// Fails with EIO if the session that wrote the segments has ended, because they may have been
    /// collected.
    pub async fn commit(&self, commit: Commit) -> Result<Vec<Result<Attr, Errno>>, FsError> {
        let Some(slot) = commit.files.first().map(|f| f.inode.slot()) else { return Ok(Vec::new()) };
        match self.change(slot, Command::Commit(commit)).await? {
            Reply::Committed(results) => Ok(results),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets an extended attribute. EEXIST, ENODATA by `mode`.
    pub async fn setxattr(
        &self,
        inode: InodeId,
        name: &XattrName,
        value: Vec<u8>,
        mode: XattrMode,
    ) -> Result<(), FsError> {
        done(self.change(inode.slot(), Command::SetXattr { inode, name: name.clone(), value, mode }).await?)
    }

    /// Removes an extended attribute. ENODATA.
    pub async fn removexattr(&self, inode: InodeId, name: &XattrName) -> Result<(), FsError> {
        done(self.change(inode.slot(), Command::RemoveXattr { inode, name: name.clone() }).await?)
    }

    /// Reports that these orphans, all of one shard, are no longer open.
    pub async fn release_orphans(&self, inodes: Vec<InodeId>) -> Result<(), FsError> {
        let Some(slot) = inodes.first().map(|i| i.slot()) else { return Ok(()) };
        done(self.change(slot, Command::ReleaseOrphans { inodes }).await?)
    }

    /// Allocates the id of a segment that will be committed to files in the slot of `inode`.
    pub async fn segment_id(&self, inode: InodeId) -> Result<SegmentId, FsError> {
        let deadline = Instant::now() + self.0.policy.deadline;
        Ok(self.0.session(inode.slot(), deadline).await?.segment_id(inode.slot()))
    }

    /// Who is asked to give back directories that are delegated to this client. The first call counts.
    pub(crate) fn delegate_to(&self, delegated: Weak<dyn Delegated>) {
        let _ = self.0.delegated.set(delegated);
    }

    /// Whose open files live on without a name, whoever removes it. The first call counts.
    pub(crate) fn open_for(&self, opener: Weak<dyn Opener>) {
        let _ = self.0.opener.set(opener);
    }

    /// Starts the recall loop for a shard, unless it is running.
    pub(crate) fn listen(&self, shard: ShardId) {
        if let Some(session) = self.0.sessions.live() {
            self.0.listen(&session, shard);
        }
    }

    /// Asks the shards for client leases from now on.
    pub(crate) async fn keep(&self, keeper: Arc<dyn Keeper>) -> Result<(), FsError> {
        self.0.leases.attach(keeper);
        self.0.session(ROOT_SLOT, Instant::now() + self.0.policy.deadline).await.map(|_| ())
    }

    /// Registers the session with an inode's shard. The shard then asks this client before it frees
    /// a file that another client has unlinked.
    pub(crate) async fn join(&self, inode: InodeId) -> Result<(), FsError> {
        self.0.session(inode.slot(), Instant::now() + self.0.policy.deadline).await.map(|_| ())
    }

    /// The leases of this client.
    pub(crate) fn leases(&self) -> &Leases {
        &self.0.leases
    }

    /// The directory or fragment whose lease allows caching a lookup sent after `since`.
    pub(crate) fn covers_name(&self, parent: InodeId, name: &FileName, since: Moment) -> Option<InodeId> {
        let home = self.0.maps.home(parent, name);
        self.covers(home, since).then_some(home)
    }

    /// Whether a lease allows caching attributes of a directory, or of its files, that were
    /// requested after `since`.
    pub(crate) fn covers(&self, directory: InodeId, since: Moment) -> bool {
        self.0.leases.covers(directory, self.shard(directory), since)
    }

    /// Whether a directory is known to be fragmented.
    pub(crate) fn is_fragmented(&self, directory: InodeId) -> bool {
        self.0.maps.has(directory)
    }

    /// The shard that holds an inode, according to the cached shard map.
    pub fn shard(&self, inode: InodeId) -> ShardId {
        self.0.router.shard(inode.slot())
    }

    /// Ends the session. Changes made afterwards open a new one.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(session) = self.0.sessions.live() else { return };
            session.end();
            let deadline = Instant::now() + CLOSE_TIME_MAX;
            let joined = self.0.router.shards().into_iter().filter(|(shard, _)| session.has_joined(*shard));
            let closed =
                joined.map(|(shard, slot)| self.0.call(slot, CloseSession { shard, session: session.id }, deadline));
            for error in join_all(closed).await.into_iter().filter_map(Result::err) {
                tracing::debug!(%error, "the session could not be closed everywhere and will end by itself");
            }
        })
    }

    /// Runs a query on a live inode, an inode in a snapshot, or a `.snap` directory.
    async fn query<Q: InodeQuery>(&self, inode: InodeId, query: Q) -> Result<Q::Answer, FsError> {
        Q::Answer::from_response(match past::is_past(inode) {
            true => self.read_past(inode, query.into()).await?,
            false => self.send(inode.slot(), query.of(inode).into()).await?,
        })
    }

    /// Sends a request to the leader of the slot's shard.
    async fn ask<R: Ask>(&self, slot: SlotId, request: R) -> Result<R::Answer, FsError> {
        R::Answer::from_response(self.send(slot, request.into()).await?)
    }

    async fn send(&self, slot: SlotId, request: Request) -> Result<Response, FsError> {
        let inner = &self.0;
        inner.join_soon(slot);
        let (mut message, deadline) = (self.message(request), Instant::now() + inner.policy.deadline);
        Ok(retry::call((&inner.router, &inner.leases), slot, &mut message, &inner.policy, deadline).await?)
    }

    fn message(&self, request: impl Into<Request>) -> RequestMessage {
        RequestMessage { user: self.1.clone(), ..self.0.message(request) }
    }

    /// Applies a change at most once. Every attempt has the same op id. The change is sent again in
    /// a new session only if it is repeatable or cannot have been applied.
    async fn change(&self, slot: SlotId, command: Command) -> Result<Reply, FsError> {
        if past::is_refused(&command) {
            return Err(FsError::user(Errno::EROFS));
        }
        let inner = &self.0;
        let deadline = Instant::now() + inner.policy.deadline;
        let mut message = self.message(ApplyChange::first_try(Envelope {
            op: OpId { session: SessionId::LEADER, sequence: 0 },
            acked: 0,
            command,
        }));
        loop {
            let session = inner.session(slot, deadline).await?;
            let op = session.begin(deadline).await?;
            message.session = session.id;
            let envelope = &mut message.request.change_mut().expect("the message was made of a change").envelope;
            let facts = envelope.command.facts();
            if facts.has_foreign_segment(session.id) {
                return Err(FsError::unavailable("the session that stored these bytes has ended"));
            }
            let repeatable = facts.repeatable;
            envelope.op = op.id();
            envelope.acked = op.acked();
            match retry::call((&inner.router, &inner.leases), slot, &mut message, &inner.policy, deadline).await {
                Ok(Response::Reply(Reply::Refused(errno))) => return Err(FsError::user(errno)),
                Ok(response) => return Reply::from_response(response),
                Err(Failure::Error(error)) => return Err(error),
                Err(Failure::Stale { perhaps_done, error }) => {
                    session.end();
                    if perhaps_done && !repeatable {
                        return Err(FsError::unavailable(format!("a change may or may not have been made: {error}")));
                    }
                    if Instant::now() >= deadline {
                        return Err(error);
                    }
                }
            }
        }
    }
}

impl Inner {
    fn message(&self, request: impl Into<Request>) -> RequestMessage {
        RequestMessage {
            cluster: self.router.cluster(),
            epoch: self.router.epoch(),
            generation: self.router.generation(),
            session: self.sessions.live().map_or(SessionId::LEADER, |session| session.id),
            user: None,
            request: request.into(),
        }
    }

    async fn call<R: Ask>(&self, slot: SlotId, request: R, deadline: Instant) -> Result<R::Answer, FsError> {
        let mut message = self.message(request);
        R::Answer::from_response(
            retry::call((&self.router, &self.leases), slot, &mut message, &self.policy, deadline).await?,
        )
    }

    /// Returns the live session, after opening it and joining the slot's shard if necessary.
    async fn session(self: &Arc<Inner>, slot: SlotId, deadline: Instant) -> Result<Arc<Session>, FsError> {
        let shard = self.router.shard(slot);
        if let Some(session) = self.sessions.live().filter(|session| session.has_joined(shard)) {
            return Ok(session);
        }
        let opening = tokio::time::timeout_at(deadline.into(), self.sessions.opening.lock()).await;
        let _opening = opening.map_err(|_| FsError::unavailable("no session with the metadata server in time"))?;
        let session = match self.sessions.live() {
            Some(session) => session,
            None => self.open_session(deadline).await?,
        };
        if !session.has_joined(shard) {
            self.call(slot, JoinSession { shard, session: session.id }, deadline).await?;
            self.joined(&session, shard);
        }
        Ok(session)
    }

    fn joined(self: &Arc<Inner>, session: &Arc<Session>, shard: ShardId) {
        session.joined(shard);
        self.listen(session, shard);
    }

    /// Joins the slot's shard in the background: a shard grants leases only to sessions that it
    /// knows.
    fn join_soon(self: &Arc<Inner>, slot: SlotId) {
        let shard = self.router.shard(slot);
        let known = !self.leases.are_wanted() || self.sessions.live().is_some_and(|session| session.has_joined(shard));
        if !known && let Ok(opening) = self.sessions.opening.try_lock() {
            drop(opening);
            let own = self.clone();
            tokio::spawn(async move {
                if let Err(error) = own.session(slot, Instant::now() + own.policy.deadline).await {
                    tracing::debug!(%shard, %error, "a shard could not be joined; nothing that it tells is kept");
                }
            });
        }
    }

    async fn open_session(self: &Arc<Inner>, deadline: Instant) -> Result<Arc<Session>, FsError> {
        let id = self.call(ROOT_SLOT, OpenSession { client_key: self.place() }, deadline).await?;
        let session = Session::new(id);
        self.note_session(id);
        self.sessions.opened(session.clone());
        self.listen(&session, ShardId(0));
        tokio::spawn(keep_alive(Arc::downgrade(self), session.clone()));
        Ok(session)
    }

    /// Renews the session at one shard. A shard may know a session that has not joined it: after a
    /// split, or if a cross-shard change left an orphan there.
    async fn keep_alive(self: &Arc<Inner>, session: &Arc<Session>, shard: ShardId, slot: SlotId) {
        let mut message = self.message(KeepAlive { shard, session: session.id });
        let deadline = Instant::now() + KEEP_ALIVE_INTERVAL;
        match retry::call((&self.router, &self.leases), slot, &mut message, &self.policy, deadline).await {
            Ok(_) => self.joined(session, shard),
            Err(Failure::Stale { .. }) if session.has_joined(shard) => {
                tracing::warn!(session = %session.id, %shard, "the metadata server has ended this client's session");
                session.end();
            }
            Err(Failure::Stale { .. }) => {}
            Err(Failure::Error(error)) => tracing::debug!(%error, %shard, "keep-alive failed"),
        }
    }
}

impl Inner {
    /// Renews the session at all shards.
    async fn greet(self: &Arc<Inner>, session: &Arc<Session>) {
        let shards = self.router.shards();
        join_all(shards.into_iter().map(|(shard, slot)| self.keep_alive(session, shard, slot))).await;
    }
}

/// Renews the session periodically, until it ends or the connection is dropped.
async fn keep_alive(inner: Weak<Inner>, session: Arc<Session>) {
    loop {
        tokio::time::sleep(KEEP_ALIVE_INTERVAL).await;
        let Some(inner) = inner.upgrade().filter(|_| !session.has_ended()) else { return };
        inner.greet(&session).await;
    }
}

fn inode(reply: Reply) -> Result<Attr, FsError> {
    match reply {
        Reply::Inode(attr) => Ok(attr),
        other => Err(unexpected(&other)),
    }
}

fn done(reply: Reply) -> Result<(), FsError> {
    match reply {
        Reply::Done => Ok(()),
        other => Err(unexpected(&other)),
    }
}

fn unexpected(answer: &impl std::fmt::Debug) -> FsError {
    let mut text = format!("{answer:?}");
    text.truncate(text.char_indices().nth(200).map_or(text.len(), |(at, _)| at));
    FsError::bug(format!("the metadata server gave an answer of the wrong type: {text}"))
}

#[cfg(test)]
#[path = "meta/meta_test.rs"]
mod tests;
