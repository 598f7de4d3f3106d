//! Names and attributes as this client sees them: from its delegations where possible, otherwise
//! from the metadata servers.
//!
//! The verbs mean the same as those of [`Meta`]. Not here: uncommitted bytes (`file/`).
//!
//! Invariant: a request about a locally created inode is sent only after its delegation's pending
//! changes are delivered.

use std::future::Future;
use std::sync::Arc;

use futures::future::BoxFuture;
use pando_types::command::{AttrChange, CloneRange, Commit, Create, Rename, RenameMode, XattrMode};
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::request::{Content, DirectoryPage};
use pando_types::{
    Attr, Errno, ErrorKind, FileKind, FileName, FsError, InodeId, SegmentId, SessionId, ShardId, XattrName,
};

use crate::boot_clock::BootInstant;
use crate::client::names::Names;
use crate::delegation::{Delegation, Delegations, Found, Local};
use crate::file::{Committed, Files, Metadata};
use crate::lease::Moment;
use crate::meta::{Meta, Renamed, Unlinked};

/// See the module. Clones share it.
#[derive(Clone)]
pub(crate) struct Namespace {
    meta: Meta,
    delegations: Arc<Delegations>,
    names: Arc<Names>,
    /// Every name is with the servers before the call that makes it returns.
    sync_names: bool,
}

impl Namespace {
    pub(crate) fn new(meta: Meta, names: Arc<Names>, sync_names: bool) -> Namespace {
        Namespace { delegations: Delegations::new(meta.clone()), meta, names, sync_names }
    }

    /// Whose closed files belong to directories that are given back.
    pub(crate) fn attach(&self, files: &Arc<Files>) {
        self.delegations.attach(files);
    }

    /// The directory whose delegation or lease allows caching a lookup sent after `since`.
    pub(crate) fn covers_name(&self, parent: InodeId, name: &FileName, since: Moment) -> Option<InodeId> {
        self.delegated(parent).or_else(|| self.meta.covers_name(parent, name, since))
    }

    /// Like [`Namespace::covers_name`], for the attributes of a directory or of a file in it.
    pub(crate) fn covers(&self, directory: InodeId, since: Moment) -> Option<InodeId> {
        self.delegated(directory).or_else(|| self.meta.covers(directory, since).then_some(directory))
    }

    fn delegated(&self, directory: InodeId) -> Option<InodeId> {
        self.delegations.of(directory).filter(|home| home.is_open()).map(|home| home.root)
    }

    /// Delivers all pending changes, and reports any that were lost.
    pub(crate) async fn flush(&self) -> Result<(), FsError> {
        self.delegations.flush_all().await
    }

    /// Delivers the pending changes of an inode's delegation, and reports a lost change of the
    /// inode.
    pub(crate) async fn sync(&self, inode: InodeId) -> Result<(), FsError> {
        if let Some(home) = self.delegations.of(inode) {
            home.tell(&self.meta).await;
        }
        self.delegations.lost.tell(inode)
    }

    /// Delivers the pending changes of these inodes' delegations. A later sync reports failures.
    async fn told(&self, inodes: &[InodeId]) {
        for home in inodes.iter().filter_map(|inode| self.delegations.of(*inode)) {
            home.tell(&self.meta).await;
        }
    }

    /// The attributes of a name's inode. ENOENT, ENOTDIR.
    pub(crate) async fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        if let Some(home) = self.delegations.of(parent) {
            match home.lookup(parent, name) {
                Some(Found::Known(attr)) => return Ok(attr),
                Some(Found::Absent) => return Err(FsError::user(Errno::ENOENT)),
                Some(Found::Named(inode, _)) => return self.getattr(inode).await,
                None => home.tell(&self.meta).await,
            }
        }
        self.meta.lookup(parent, name).await.map(|attr| self.known(attr))
    }

    /// Replaces attributes from a server by those of a delegation, which are newer.
    pub(crate) fn known(&self, attr: Attr) -> Attr {
        self.delegations.of(attr.inode).and_then(|home| home.attr(attr.inode)).unwrap_or(attr)
    }

    /// The attributes of an inode. ENOENT.
    pub(crate) async fn getattr(&self, inode: InodeId) -> Result<Attr, FsError> {
        let Some(home) = self.delegations.of(inode) else { return self.meta.getattr(inode).await };
        if let Some(attr) = home.attr(inode) {
            return Ok(attr);
        }
        // Changes made after this point may be missing from the answer.
        let made = home.made();
        home.tell(&self.meta).await;
        let attr = self.meta.getattr(inode).await?;
        home.learn_attr(&attr, made);
        Ok(attr)
    }

    /// A page of a directory, in name order.
    pub(crate) async fn readdir(
        &self,
        inode: InodeId,
        after: Option<FileName>,
        plus: bool,
        limit: u32,
    ) -> Result<DirectoryPage, FsError> {
        if let Some(home) = self.delegations.of(inode) {
            let most = (limit as usize).clamp(1, DIR_ENTRIES_PER_PAGE_MAX);
            if let Some(page) = home.page(inode, after.as_ref(), plus, most) {
                return if plus { self.complete(page).await } else { Ok(page) };
            }
            home.tell(&self.meta).await;
        }
        let mut page = self.meta.readdir(inode, after, plus, limit).await?;
        for entry in &mut page.entries {
            entry.attr = entry.attr.take().map(|attr| self.known(attr));
        }
        Ok(page)
    }

    /// Fetches the attributes that are not cached. Leaves out inodes that are gone.
    async fn complete(&self, mut page: DirectoryPage) -> Result<DirectoryPage, FsError> {
        for entry in page.entries.iter_mut().filter(|entry| entry.attr.is_none()) {
            match self.getattr(entry.inode).await {
                Err(error) if error.errno == Errno::ENOENT => {}
                answer => entry.attr = Some(answer?),
            }
        }
        page.entries.retain(|entry| entry.attr.is_some());
        Ok(page)
    }

    /// Creates a name and an inode. EEXIST, ENOENT, ENOTDIR.
    pub(crate) async fn create(&self, create: Create) -> Result<Attr, FsError> {
        if let Some(home) = self.delegations.of(create.parent) {
            if let Some(attr) = self.create_here(&home, &create).await? {
                return Ok(attr);
            }
            home.tell(&self.meta).await;
        }
        let (parent, name, kind) = (create.parent, create.name.clone(), create.node.kind());
        let attr = match kind == FileKind::Directory && !self.sync_names && self.delegations.have_room() {
            true => {
                let begun = BootInstant::now();
                let (attr, delegated) = self.meta.create_delegated(create).await?;
                if delegated {
                    self.delegations.begin(attr.clone(), begun);
                }
                attr
            }
            false => self.meta.create(create).await?,
        };
        self.point(parent, &name, Some((attr.inode, kind)));
        Ok(attr)
    }

    async fn create_here(&self, home: &Arc<Delegation>, create: &Create) -> Result<Option<Attr>, FsError> {
        loop {
            match home.create(create)? {
                Local::Done(attr) => {
                    self.delegations.made(attr.inode, home);
                    home.linger(&self.meta);
                    return Ok(Some(attr));
                }
                Local::Full => home.tell(&self.meta).await,
                Local::NeedsIds if home.reserve(&self.meta).await => {}
                Local::NeedsIds | Local::Remote => return Ok(None),
            }
        }
    }

    /// Removes a name. See [`Meta::unlink`].
    pub(crate) async fn unlink(
        &self,
        parent: InodeId,
        name: &FileName,
        unheld: Option<InodeId>,
    ) -> Result<Unlinked, FsError> {
        self.told(&[parent]).await;
        let unlinked = self.meta.unlink(parent, name, unheld).await;
        if let Ok(unlinked) = &unlinked {
            self.forget(unlinked.inode);
            self.point(parent, name, None);
        }
        self.unless_refused(&unlinked, &[parent]);
        unlinked
    }

    /// Removes an empty directory. ENOTEMPTY, ENOTDIR.
    pub(crate) async fn rmdir(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        // The directory itself may be delegated and have undelivered names.
        self.delegations.tell_all().await;
        let found = self.delegations.of(parent).and_then(|home| home.lookup(parent, name));
        let removed = self.meta.rmdir(parent, name).await;
        if removed.is_ok() {
            if let Some(Found::Named(inode, _) | Found::Known(Attr { inode, .. })) = found {
                self.forget(inode);
            }
            self.point(parent, name, None);
        }
        self.unless_refused(&removed, &[parent]);
        removed
    }

    /// Unless the server refused it, a failed call may have taken effect: evicts these directories.
    fn unless_refused<T>(&self, result: &Result<T, FsError>, directories: &[InodeId]) {
        if result.as_ref().is_err_and(|error| error.kind != ErrorKind::User) {
            directories.iter().for_each(|directory| self.forget(*directory));
        }
    }

    /// Evicts an inode from its delegation, because it may change without the delegation's
    /// knowledge.
    fn forget(&self, inode: InodeId) {
        if let Some(home) = self.delegations.of(inode) {
            self.delegations.leave(home.learn(|tree| tree.forget(inode)));
        }
    }

    /// Moves a name.
    pub(crate) async fn rename(&self, rename: Rename) -> Result<Renamed, FsError> {
        let (from, to) = ((rename.parent, rename.name.clone()), (rename.new_parent, rename.new_name.clone()));
        let exchange = rename.mode == RenameMode::Exchange;
        // The replaced entry may be a delegated directory with undelivered names.
        self.delegations.tell_all().await;
        let source = self.leave_named(from.0, &from.1);
        self.leave_named(to.0, &to.1);
        let renamed = self.meta.rename(rename).await;
        match source {
            Some(entry) if renamed.is_ok() && !exchange => {
                self.point(from.0, &from.1, None);
                self.point(to.0, &to.1, Some(entry));
            }
            _ if renamed.is_ok() => [from.0, to.0].into_iter().for_each(|parent| self.forget(parent)),
            _ => self.unless_refused(&renamed, &[from.0, to.0]),
        }
        renamed
    }

    /// Evicts and returns the inode of a cached name. After a rename, other clients may reach that
    /// inode without recalling the delegation.
    fn leave_named(&self, parent: InodeId, name: &FileName) -> Option<(InodeId, FileKind)> {
        match self.delegations.of(parent)?.lookup(parent, name)? {
            Found::Absent => None,
            Found::Named(inode, kind) | Found::Known(Attr { inode, kind, .. }) => {
                self.forget(inode);
                Some((inode, kind))
            }
        }
    }

    /// Records that a server has set a name to an inode, or removed it.
    fn point(&self, parent: InodeId, name: &FileName, to: Option<(InodeId, FileKind)>) {
        if let Some(home) = self.delegations.of(parent) {
            home.learn(|tree| tree.point(parent, name, to));
        }
    }

    /// Creates a hard link. EEXIST, EMLINK, EPERM for a directory.
    pub(crate) async fn link(&self, target: InodeId, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        self.told(&[target, parent]).await;
        self.forget(target);
        let attr = self.meta.link(target, parent, name).await;
        if let Ok(attr) = &attr {
            self.point(parent, name, Some((attr.inode, attr.kind)));
        }
        self.unless_refused(&attr, &[parent]);
        attr
    }

    /// Changes attributes, and the size (bytes) if given.
    pub(crate) async fn setattr(
        &self,
        target: InodeId,
        change: AttrChange,
        size: Option<u64>,
    ) -> Result<Attr, FsError> {
        let Some(home) = self.delegations.of(target) else { return self.meta.setattr(target, change, size).await };
        while size.is_none() {
            match home.set(target, &change) {
                Local::Done(attr) => {
                    home.linger(&self.meta);
                    return Ok(attr);
                }
                Local::Full => home.tell(&self.meta).await,
                Local::NeedsIds | Local::Remote => break,
            }
        }
        self.change_there(target, self.meta.setattr(target, change, size)).await
    }

    /// Sends a change of an inode to its shard, and keeps the inode's delegation up to date.
    async fn change_there(
        &self,
        target: InodeId,
        change: impl Future<Output = Result<Attr, FsError>>,
    ) -> Result<Attr, FsError> {
        let Some(home) = self.delegations.of(target) else { return change.await };
        let made = home.made();
        home.tell(&self.meta).await;
        home.learn(|tree| tree.outdated(target));
        let attr = change.await?;
        home.learn_attr(&attr, made);
        Ok(attr)
    }

    /// Shares a byte range of one file with another, and returns the target's attributes.
    pub(crate) async fn clone_range(&self, range: CloneRange) -> Result<Attr, FsError> {
        self.told(&[range.from]).await;
        self.change_there(range.to, self.meta.clone_range(range)).await
    }

    /// A symbolic link's target. EINVAL for anything else.
    pub(crate) async fn readlink(&self, inode: InodeId) -> Result<Vec<u8>, FsError> {
        self.told(&[inode]).await;
        self.meta.readlink(inode).await
    }

    /// The parent of a directory. The root is its own parent.
    pub(crate) async fn parent(&self, inode: InodeId) -> Result<Attr, FsError> {
        self.told(&[inode]).await;
        self.meta.parent(inode).await.map(|attr| self.known(attr))
    }

    /// An extended attribute. ENODATA.
    pub(crate) async fn getxattr(&self, inode: InodeId, name: &XattrName) -> Result<Vec<u8>, FsError> {
        // A cached inode has no extended attributes: setting one evicts it.
        if self.own(inode).is_some() {
            return Err(FsError::user(Errno::ENODATA));
        }
        self.told(&[inode]).await;
        self.meta.getxattr(inode, name).await
    }

    /// Names of the extended attributes.
    pub(crate) async fn listxattr(&self, inode: InodeId) -> Result<Vec<XattrName>, FsError> {
        if self.own(inode).is_some() {
            return Ok(Vec::new());
        }
        self.told(&[inode]).await;
        self.meta.listxattr(inode).await
    }

    /// Sets an extended attribute. EEXIST, ENODATA by `mode`.
    pub(crate) async fn setxattr(
        &self,
        inode: InodeId,
        name: &XattrName,
        value: Vec<u8>,
        mode: XattrMode,
    ) -> Result<(), FsError> {
        self.told(&[inode]).await;
        self.forget(inode);
        self.meta.setxattr(inode, name, value, mode).await
    }

    /// Removes an extended attribute. ENODATA.
    pub(crate) async fn removexattr(&self, inode: InodeId, name: &XattrName) -> Result<(), FsError> {
        self.told(&[inode]).await;
        self.meta.removexattr(inode, name).await
    }

    /// Delivers a commit through the delegation that all its files belong to. Returns the commit as
    /// the error if there is no such delegation.
    async fn commit_here(&self, commit: Commit) -> Result<Committed, Commit> {
        let homes: Vec<_> = commit.files.iter().map(|file| self.delegations.of(file.inode)).collect();
        let is = |home: &Arc<Delegation>, other: &Option<Arc<Delegation>>| {
            other.as_ref().is_some_and(|other| Arc::ptr_eq(other, home))
        };
        let common = homes.first().cloned().flatten().filter(|home| homes.iter().all(|other| is(home, other)));
        let commit = match common {
            Some(home) => match home.commit(commit) {
                Ok(answer) => {
                    match home.is_hurried() {
                        true => home.tell(&self.meta).await,
                        false => home.linger(&self.meta),
                    }
                    return Ok(answer.await.unwrap_or_else(|_| Err(FsError::bug("a commit was dropped"))));
                }
                Err(commit) => commit,
            },
            None => commit,
        };
        for home in homes.into_iter().flatten() {
            home.tell(&self.meta).await;
        }
        Err(commit)
    }
}

impl Namespace {
    /// Sends a commit directly to the shard, and caches the results in the files' delegations.
    async fn commit_there(&self, commit: Commit) -> Committed {
        let homes: Vec<_> = commit.files.iter().map(|file| self.delegations.of(file.inode)).collect();
        let made: Vec<_> = homes.into_iter().map(|home| home.map(|home| (home.made(), home))).collect();
        for (_, home) in made.iter().flatten() {
            home.tell(&self.meta).await;
        }
        let results = self.meta.commit(commit).await?;
        for (home, attr) in made.iter().zip(&results) {
            if let (Some((made, home)), Ok(attr)) = (home, attr) {
                home.committed(*made, attr);
            }
        }
        Ok(results)
    }
}

impl Metadata for Namespace {
    fn content(&self, inode: InodeId, offset: u64) -> BoxFuture<'_, Result<Content, FsError>> {
        Box::pin(async move {
            self.told(&[inode]).await;
            self.meta.content(inode, offset).await
        })
    }

    fn commit(&self, commit: Commit) -> BoxFuture<'_, Committed> {
        Box::pin(async move {
            match self.commit_here(commit).await {
                Ok(committed) => committed,
                Err(commit) => self.commit_there(commit).await,
            }
        })
    }

    fn release_orphans(&self, inodes: Vec<InodeId>) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(self.meta.release_orphans(inodes))
    }

    fn segment_id(&self, inode: InodeId) -> BoxFuture<'_, Result<SegmentId, FsError>> {
        Box::pin(self.meta.segment_id(inode))
    }

    fn stage(&self, session: SessionId, place: String, is_stored: bool) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(self.meta.report_staged(session, place, is_stored))
    }

    fn staged(&self) -> BoxFuture<'_, Result<Vec<(SessionId, String)>, FsError>> {
        Box::pin(self.meta.staged())
    }

    fn shard(&self, inode: InodeId) -> ShardId {
        self.meta.shard(inode)
    }

    fn own(&self, inode: InodeId) -> Option<Attr> {
        self.delegations.of(inode)?.attr(inode)
    }

    fn path(&self, inode: InodeId) -> String {
        self.names.path(inode)
    }

    fn hurry(&self, inode: InodeId) -> Option<Box<dyn Send>> {
        self.delegations.of(inode).map(|home| Box::new(home.hurry()) as Box<dyn Send>)
    }
}
