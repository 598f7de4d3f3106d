//! The changes and the file bytes of one user, by inode: permissions, limits and conditions.
//!
//! Not here: finding inodes (`user_view.rs`), and calls by path (`path.rs`).
//! Invariants: a change of names needs a [`WritableDirectory`], which only a check gives. The
//! client has no leases and no delegations, so that every answer comes from the servers.

mod protection;
mod temporary;
mod versioned;

use std::ops::Deref;
use std::sync::Arc;

use pando_types::caller::User;
use pando_types::command::{
    AttrChange, Create, Expected, NewNode, Publish, PublishedFile, Rename, RenameMode, XattrMode,
};
use pando_types::project::TenantName;
use pando_types::{Attr, Errno, FileName, FsError, InodeId, SlotId, XattrName};
use tokio_util::task::TaskTracker;

use crate::client::{Client, ClientConfig};
use crate::group::config::CacheGroupConfig;
use crate::joined_calls::JoinedCalls;
use crate::permission::{self, CHANGE_NAMES};
use crate::protection::FILE_MODE;
use crate::user_view::{FoundInode, UserView};
pub use temporary::TemporaryFile;
pub use versioned::VersionedFile;

/// The umask of all new files and directories.
pub const UMASK: u32 = 0o022;
const DIRECTORY_MODE: u32 = 0o777;

/// A user's view, with a client for changes. The client closes after its last user and file.
#[derive(Clone)]
pub struct UserClient {
    view: UserView,
    shared: Arc<SharedByUsers>,
}

struct SharedByUsers {
    client: Client,
    /// By directory, user and group.
    publishes: JoinedCalls<(InodeId, u32, u32), PublishedFile, Result<Attr, Errno>>,
    /// The work that follows a drop.
    tasks: TaskTracker,
}

impl Drop for SharedByUsers {
    fn drop(&mut self) {
        let client = self.client.clone();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let closing = self.client.meta().supervisor().guard("close", async move { client.close().await.ok() });
            self.tasks.spawn_on(closing, &runtime);
        }
    }
}

/// A directory whose names may be changed.
#[derive(Debug, Clone)]
pub struct WritableDirectory {
    inode: InodeId,
    /// For the sticky bit. `None` if the front end acts for itself.
    attr: Option<Attr>,
}

impl WritableDirectory {
    /// For names that the front end has made for its own use, and that no permission protects.
    pub fn for_own_names(inode: InodeId) -> WritableDirectory {
        WritableDirectory { inode, attr: None }
    }

    pub fn inode(&self) -> InodeId {
        self.inode
    }
}

impl Deref for UserClient {
    type Target = UserView;

    fn deref(&self) -> &UserView {
        &self.view
    }
}

impl UserClient {
    /// Acts as root of the tenant. Each lookup reads `own_xattr` too.
    pub async fn connect(
        addresses: &str,
        config: ClientConfig,
        tenant: Option<TenantName>,
        own_xattr: XattrName,
        tasks: TaskTracker,
    ) -> Result<UserClient, FsError> {
        let config = ClientConfig { sync_names: true, async_close: false, ..config };
        let client = Client::connect_as(addresses, config, tenant).await?;
        let view = UserView::new(client.meta().clone(), User::ROOT, Some(own_xattr));
        let shared = SharedByUsers { client, publishes: JoinedCalls::default(), tasks };
        Ok(UserClient { view, shared: Arc::new(shared) })
    }

    /// As [`Client::join_cache_group`].
    pub async fn join_cache_group(&self, config: CacheGroupConfig) -> Result<(), FsError> {
        self.shared.client.join_cache_group(config).await
    }

    /// The same client for another user, whose view begins at `root`.
    pub fn for_user(&self, user: User, root: InodeId) -> UserClient {
        UserClient { view: self.view.for_user(user, root), shared: self.shared.clone() }
    }

    /// See [`UserView::without_snapshots`].
    pub fn without_snapshots(self) -> UserClient {
        UserClient { view: self.view.without_snapshots(), ..self }
    }

    /// Whether another user or an open file has this client too.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.shared) > 1
    }

    /// Runs work that the front end waits for before it ends.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.shared.tasks.spawn(self.view.supervisor().guard("user-task", work));
    }

    fn client(&self) -> &Client {
        &self.shared.client
    }

    /// EACCES unless the user may change the names of a directory.
    pub async fn writable(&self, directory: FoundInode<'_>) -> Result<WritableDirectory, FsError> {
        self.check(directory, CHANGE_NAMES).await?;
        Ok(WritableDirectory { inode: directory.attr.inode, attr: Some(directory.attr.clone()) })
    }

    /// EPERM if the sticky bit keeps the user from removing or replacing `child`.
    pub fn check_removal(&self, directory: &WritableDirectory, child: &Attr) -> Result<(), FsError> {
        let Some(directory) = &directory.attr else { return Ok(()) };
        Ok(permission::check_sticky(self.user(), directory, child)?)
    }

    /// EDQUOT if the quotas of a directory have no room for so many more bytes.
    pub async fn check_room(&self, directory: InodeId, bytes: u64) -> Result<(), FsError> {
        Box::pin(self.client().check_room(directory, bytes)).await
    }

    /// Tells Data Insight that a file of this directory is read without being opened.
    pub fn note_read(&self, directory: InodeId, bytes: u64) {
        self.client().note_unopened(directory, bytes);
    }

    fn new_inode(&self, parent: InodeId, name: &FileName, node: NewNode) -> Create {
        let mode = if node == NewNode::File { FILE_MODE } else { DIRECTORY_MODE };
        Create { parent, name: name.clone(), node, mode, umask: UMASK, uid: self.user().uid, gid: self.user().gid }
    }

    /// EEXIST, ENOENT.
    pub async fn mkdir(&self, parent: &WritableDirectory, name: &FileName) -> Result<Attr, FsError> {
        let node = NewNode::Directory { slot: parent.inode.slot() };
        self.meta.create(self.new_inode(parent.inode, name, node)).await
    }

    /// Creates a directory whose files lie in `slot`, and so can share bytes with its other files.
    pub async fn mkdir_near(
        &self,
        parent: &WritableDirectory,
        name: &FileName,
        slot: SlotId,
        mode: u32,
    ) -> Result<InodeId, FsError> {
        let create = Create { mode, ..self.new_inode(parent.inode, name, NewNode::Directory { slot }) };
        Ok(self.meta.create_near(create).await?.inode)
    }

    /// Removes an empty directory. Call [`Self::check_removal`] first.
    pub async fn rmdir(&self, parent: &WritableDirectory, name: &FileName) -> Result<(), FsError> {
        self.meta.rmdir(parent.inode, name).await
    }

    /// Removes a tree of the front end's own in one step, whatever its permissions are.
    pub async fn remove_own_tree(&self, parent: InodeId, name: &FileName, directory: InodeId) -> Result<(), FsError> {
        self.meta.detach(parent, name, directory).await
    }

    /// Removes a file if it still has this content. EPERM, ENOENT, EAGAIN.
    pub async fn unlink(&self, parent: &WritableDirectory, name: &FileName, file: &Attr) -> Result<(), FsError> {
        self.check_removal(parent, file)?;
        self.meta.unlink_if(parent.inode, name, Expected::content_of(file)).await.map(drop)
    }

    /// Has the mounts commit their changes of a file that has just been looked up.
    pub async fn prepare_rename(&self, file: &Attr) -> Result<(), FsError> {
        self.meta.recall_for_publishing(file.inode).await
    }

    /// Moves a file, if its new name is as expected. Call [`Self::check_removal`] and
    /// [`Self::prepare_rename`] first.
    pub async fn rename(
        &self,
        (parent, name): (&WritableDirectory, &FileName),
        (new_parent, new_name): (&WritableDirectory, &FileName),
        expected: Expected,
    ) -> Result<(), FsError> {
        let rename = Rename {
            parent: parent.inode,
            name: name.clone(),
            new_parent: new_parent.inode,
            new_name: new_name.clone(),
            mode: RenameMode::Replace,
            unheld: None,
        };
        self.meta.rename_if(rename, expected).await.map(drop)
    }

    /// Creates or replaces a small file, within the directory's limits.
    pub async fn publish(&self, parent: &WritableDirectory, file: PublishedFile) -> Result<Attr, FsError> {
        let client = self.client().clone();
        let parent = parent.inode;
        let User { uid, gid, .. } = *self.user();
        let send =
            move |files| publish(client.clone(), Publish { parent, mode: FILE_MODE, umask: UMASK, uid, gid, files });
        Ok(self.shared.publishes.call(self.view.supervisor(), (parent, uid, gid), file, send).await??)
    }

    /// Like chmod(2). EPERM.
    pub async fn chmod(&self, inode: &Attr, mode: u32) -> Result<(), FsError> {
        let mut change = AttrChange { mode: Some(mode), ..AttrChange::default() };
        self.check(inode.into(), permission::setattr_access(self.user(), inode, &mut change)?).await?;
        self.meta.setattr(inode.inode, change, None).await.map(drop)
    }

    /// Sets an attribute of the front end's own, which users cannot write. EROFS, ENOENT.
    pub async fn set_own_xattr(&self, inode: InodeId, name: &XattrName, value: Vec<u8>) -> Result<(), FsError> {
        if self.is_frozen(inode) {
            return Err(Errno::EROFS.into());
        }
        self.meta.setxattr(inode, name, value, XattrMode::Any).await
    }
}

/// A command takes each name once, so a repeated name begins the next command.
async fn publish(client: Client, mut all: Publish) -> Result<Vec<Result<Attr, Errno>>, FsError> {
    let mut results = Vec::with_capacity(all.files.len());
    while !all.files.is_empty() {
        let is_repeated = |at: &usize| all.files[..*at].iter().any(|earlier| earlier.name == all.files[*at].name);
        let count = (0..all.files.len()).find(is_repeated).unwrap_or(all.files.len());
        let files = all.files.drain(..count).collect();
        match client.publish(Publish { files, ..all }).await {
            Ok(done) => results.extend(done),
            Err(error) if results.is_empty() => return Err(error),
            Err(error) => results.extend(vec![Err(error.errno); count]),
        }
    }
    Ok(results)
}
