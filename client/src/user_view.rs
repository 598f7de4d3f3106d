//! What one user may find and read of the tree, by inode, and straight from the servers.
//!
//! Not here: changes and file bytes (`user_client.rs`), symbolic links and `..` (`path.rs`), and
//! the permission rules themselves (`permission.rs`).
//! Invariants: the servers check no permissions, so a front end without a kernel checks them here.
//! No answer is older than its call.

mod scan;

use pando_metaclient::snapshot_inodes::{SNAP_NAME, is_snap_directory, is_snapshot_inode};
use pando_metaclient::{Meta, Pool};
use pando_types::access_key::AccessKeyId;
use pando_types::caller::User;
use pando_types::project::TenantName;
use pando_types::request::{AccessKeyReport, DirectoryPage, FileIntent, NamedInode, ReadNames, ShareFile};
use pando_types::{Attr, Errno, FileKind, FileName, FileRange, FsError, InodeId, XattrName};

use crate::access;
use crate::client::{Client, ClientConfig};
use crate::joined_calls::JoinedCalls;
use crate::permission::{self, EXECUTE};

/// A connection, the user that it reads for, and the top of that user's view.
#[derive(Clone)]
pub struct UserView {
    pub(crate) meta: Meta,
    user: User,
    root: InodeId,
    /// The front end's own attribute, which each lookup reads too.
    own_xattr: Option<XattrName>,
    hides_snapshots: bool,
    /// By directory, and by whether the content is wanted.
    lookups: JoinedCalls<(InodeId, bool), FileName, Option<NamedInode>>,
}

/// An inode as a lookup has found it.
#[derive(Debug, Clone, Copy)]
pub struct FoundInode<'a> {
    pub attr: &'a Attr,
    /// It is known to have no extended attributes, and so no ACL.
    pub is_plain: bool,
}

impl<'a> From<&'a Attr> for FoundInode<'a> {
    fn from(attr: &'a Attr) -> FoundInode<'a> {
        FoundInode { attr, is_plain: false }
    }
}

/// A front end's form of the result of a lookup.
pub trait LookedUp: From<NamedInode> {
    fn found(&self) -> FoundInode<'_>;
}

impl LookedUp for NamedInode {
    fn found(&self) -> FoundInode<'_> {
        FoundInode { attr: &self.attr, is_plain: self.is_plain }
    }
}

/// The directories along some names, as far as they exist.
pub struct DirectoryChain<T> {
    /// The start comes first.
    pub directories: Vec<T>,
    /// The next name exists, and is no directory.
    pub is_blocked: bool,
}

impl<T> DirectoryChain<T> {
    pub fn deepest(&self) -> &T {
        self.directories.last().expect("a chain has its start")
    }
}

impl UserView {
    /// Connects to the metadata servers alone.
    pub async fn connect(
        addresses: &str,
        config: &ClientConfig,
        tenant: Option<TenantName>,
        user: User,
    ) -> Result<UserView, FsError> {
        let pool = config.local.clone().map_or_else(Pool::new, Pool::with_local).with_tls(config.tls.clone());
        Ok(UserView::new(Meta::connect_by(pool.with_tenant(tenant), addresses, config.retry).await?, user, None))
    }

    /// Uses the connection of a client, but none of its caches.
    pub fn of(client: &Client, user: User) -> UserView {
        UserView::new(client.meta().clone(), user, None)
    }

    pub(crate) fn new(meta: Meta, user: User, own_xattr: Option<XattrName>) -> UserView {
        UserView { root: meta.root(), meta, user, own_xattr, hides_snapshots: false, lookups: JoinedCalls::default() }
    }

    pub(crate) fn for_user(&self, user: User, root: InodeId) -> UserView {
        UserView { user, root, ..self.clone() }
    }

    /// [`Self::find`] refuses `.snap` with EACCES.
    pub fn without_snapshots(self) -> UserView {
        UserView { hides_snapshots: true, ..self }
    }

    pub fn user(&self) -> &User {
        &self.user
    }

    pub fn root(&self) -> InodeId {
        self.root
    }

    /// Whether an inode is in a snapshot and so never changes.
    pub fn is_frozen(&self, inode: InodeId) -> bool {
        is_snapshot_inode(inode) && !is_snap_directory(inode)
    }

    /// EACCES unless the user has all `wanted` bits. ENOENT if a file was removed meanwhile.
    pub async fn check(&self, inode: FoundInode<'_>, wanted: u32) -> Result<(), FsError> {
        if inode.is_plain {
            return Ok(permission::check_access(&self.user, inode.attr, None, wanted)?);
        }
        let getxattr = |name| async move { Box::pin(self.meta.getxattr(inode.attr.inode, &name)).await };
        access::check(&self.user, inode.attr, wanted, getxattr).await
    }

    /// Whether the user has all `wanted` bits. False for a file that is gone.
    pub async fn may(&self, inode: FoundInode<'_>, wanted: u32) -> Result<bool, FsError> {
        match self.check(inode, wanted).await {
            Err(error) if matches!(error.errno, Errno::EACCES | Errno::ENOENT | Errno::ESTALE) => Ok(false),
            checked => checked.map(|()| true),
        }
    }

    /// If `parent` is a `.snap`: a snapshot of a directory above must not reveal what the
    /// directories between protected.
    pub async fn check_snapshot_entry(&self, parent: InodeId, entry: &Attr) -> Result<(), FsError> {
        if !is_snap_directory(parent) {
            return Ok(());
        }
        let ancestors = Box::pin(self.meta.snapshot_ancestors(entry.inode)).await?;
        let closed = permission::closed_ancestors(&ancestors, self.root);
        Ok(permission::check_snapshot_entry(&self.user, entry, &closed)?)
    }

    /// Looks a name up, if the user may search the directory. With `content`, a file comes with its
    /// inline bytes or its first extents.
    pub async fn find<T: LookedUp>(&self, parent: &T, name: &FileName, content: bool) -> Result<Option<T>, FsError> {
        self.check(parent.found(), EXECUTE).await?;
        let parent = parent.found().attr.inode;
        if name.as_bytes() == SNAP_NAME {
            if self.hides_snapshots {
                return Err(Errno::EACCES.into());
            }
            return match Box::pin(self.meta.snap_directory(parent)).await {
                Err(error) if error.errno == Errno::ENOENT => Ok(None),
                attr => Ok(Some(bare(attr?))),
            };
        }
        let child: Option<T> = self.lookup(parent, name, content).await?;
        if let Some(child) = &child {
            self.check_snapshot_entry(parent, child.found().attr).await?;
        }
        Ok(child)
    }

    /// Like [`Self::find`], with the writes that other clients have not committed yet.
    pub async fn find_current<T: LookedUp>(
        &self,
        parent: &T,
        name: &FileName,
        content: bool,
    ) -> Result<Option<T>, FsError> {
        let since = self.meta.leases().now();
        let Some(child) = self.find(parent, name, content).await? else { return Ok(None) };
        let inode = child.found().attr.inode;
        if !self.meta.leases().is_written_elsewhere(inode, since) {
            return Ok(Some(child));
        }
        let request = ShareFile::new(inode, FileIntent::Read { range: FileRange::ALL, is_writer: false });
        match Box::pin(self.meta.share_file(request)).await {
            Err(error) if error.errno != Errno::ENOENT => Err(error),
            _ => Box::pin(self.find(parent, name, content)).await,
        }
    }

    /// Follows names through directories, and never through a symbolic link.
    pub async fn walk<T: LookedUp>(&self, start: T, names: &[FileName]) -> Result<DirectoryChain<T>, FsError> {
        let mut chain = DirectoryChain { directories: vec![start], is_blocked: false };
        for name in names {
            match self.find(chain.deepest(), name, false).await? {
                Some(next) if next.found().attr.kind == FileKind::Directory => chain.directories.push(next),
                other => return Ok(DirectoryChain { is_blocked: other.is_some(), ..chain }),
            }
        }
        Ok(chain)
    }

    /// The directory that these names lead to from the root.
    pub async fn directory_at<T: LookedUp>(&self, names: &[FileName]) -> Result<Option<T>, FsError> {
        let chain = self.walk(bare(self.getattr(self.root).await?), names).await?;
        Ok(chain.directories.into_iter().nth(names.len()))
    }

    /// Looks a name up in a directory that is already checked, or is the front end's own.
    pub async fn lookup<T: LookedUp>(
        &self,
        parent: InodeId,
        name: &FileName,
        content: bool,
    ) -> Result<Option<T>, FsError> {
        let meta = self.meta.clone();
        let xattr = self.own_xattr.clone();
        let send = move |names: Vec<FileName>| {
            let meta = meta.clone();
            let query = ReadNames { names, content, xattr: xattr.clone() };
            async move { read_repeated_names(&meta, parent, query).await }
        };
        Ok(self.lookups.call(self.meta.supervisor(), (parent, content), name.clone(), send).await?.map(T::from))
    }

    /// Like [`Self::lookup`], for many names and without content.
    pub async fn lookup_all<T: LookedUp>(
        &self,
        parent: InodeId,
        names: Vec<FileName>,
    ) -> Result<Vec<Option<T>>, FsError> {
        let query = ReadNames { names, content: false, xattr: self.own_xattr.clone() };
        Ok(read_names(&self.meta, parent, query).await?.into_iter().map(|found| found.map(T::from)).collect())
    }

    /// A page of a directory that is already checked. With `plus`, most entries have attributes.
    pub async fn page(
        &self,
        directory: InodeId,
        after: Option<FileName>,
        plus: bool,
        limit: usize,
    ) -> Result<DirectoryPage, FsError> {
        self.meta.readdir(directory, after, plus, limit as u32).await
    }

    /// The attributes of an inode that the user has found.
    pub async fn getattr(&self, inode: InodeId) -> Result<Attr, FsError> {
        self.meta.getattr(inode).await
    }

    /// An extended attribute for the front end's own use. ENODATA.
    pub async fn getxattr(&self, inode: InodeId, name: &XattrName) -> Result<Vec<u8>, FsError> {
        self.meta.getxattr(inode, name).await
    }

    /// The secret of an S3 key, and the user that it stands for. ENOENT.
    pub async fn find_access_key(&self, id: AccessKeyId) -> Result<AccessKeyReport, FsError> {
        self.meta.find_access_key(id).await
    }

    /// Supervises the background work of this view's connection.
    #[doc(hidden)]
    pub fn supervisor(&self) -> &pando_tasks::Supervisor {
        self.meta.supervisor()
    }

    /// Ends the session, if there is one. A later change opens another.
    pub async fn end_session(&self) {
        self.meta.close().await;
    }
}

/// An inode whose extended attributes were not read.
fn bare<T: LookedUp>(attr: Attr) -> T {
    NamedInode { attr, is_plain: false, xattr: None, content: None }.into()
}

/// A directory that is gone has no names.
async fn read_names(meta: &Meta, parent: InodeId, query: ReadNames) -> Result<Vec<Option<NamedInode>>, FsError> {
    let count = query.names.len();
    match meta.read_names(parent, query).await {
        Err(error) if error.errno == Errno::ENOENT => Ok(vec![None; count]),
        found => found,
    }
}

/// Asks for each name once. Only the results of a repeated name are copied.
async fn read_repeated_names(
    meta: &Meta,
    parent: InodeId,
    query: ReadNames,
) -> Result<Vec<Option<NamedInode>>, FsError> {
    let asked = query.names;
    let mut order: Vec<usize> = (0..asked.len()).collect();
    order.sort_unstable_by_key(|at| &asked[*at]);
    let groups: Vec<&[usize]> = order.chunk_by(|one, other| asked[*one] == asked[*other]).collect();
    let names = groups.iter().map(|places| asked[places[0]].clone()).collect();
    let all = read_names(meta, parent, ReadNames { names, ..query }).await?;
    let mut results = vec![None; asked.len()];
    for (found, places) in all.into_iter().zip(groups) {
        for (at, found) in places.iter().zip(std::iter::repeat_n(found, places.len())) {
            results[*at] = found;
        }
    }
    Ok(results)
}
