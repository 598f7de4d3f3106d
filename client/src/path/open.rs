//! Opens regular files by path, and reads and writes them.
//!
//! Invariants: permissions are checked at the open only, and every handle is released, even if its
//! file is dropped without a close.

use std::path::Path;

use bytes::Bytes;
use pando_types::command::{AttrChange, NewNode};
use pando_types::{Attr, Errno, FileKind, FsError, InodeId};

use super::walk::Follow;
use super::{PathClient, is_directory, none_if, refuse_if};
use crate::file::handle::{HandleId, OpenMode, OpenView, Opened};
use crate::permission::{READ, WRITE};

/// How often an open starts again because another client created or removed the file meanwhile.
const OPEN_ATTEMPTS_MAX: usize = 16;

/// The flags of open(2). Start from one of the three access modes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenOptions {
    /// [`READ`], [`WRITE`] or both.
    access: u32,
    /// The mode of a new file, if one may be created.
    create: Option<u32>,
    exclusive: bool,
    truncate: bool,
    append: bool,
    nofollow: bool,
    view: OpenView,
}

impl OpenOptions {
    /// `O_RDONLY`.
    pub const READ: OpenOptions = OpenOptions {
        access: READ,
        create: None,
        exclusive: false,
        truncate: false,
        append: false,
        nofollow: false,
        view: OpenView::Leased,
    };
    /// `O_WRONLY`.
    pub const WRITE: OpenOptions = OpenOptions { access: WRITE, ..OpenOptions::READ };
    /// `O_RDWR`.
    pub const READ_WRITE: OpenOptions = OpenOptions { access: READ | WRITE, ..OpenOptions::READ };

    /// `O_CREAT`: creates the file with `mode` if it does not exist.
    pub const fn create(self, mode: u32) -> OpenOptions {
        OpenOptions { create: Some(mode), ..self }
    }

    /// `O_CREAT | O_EXCL`: creates the file with `mode`, or fails with EEXIST.
    pub const fn create_exclusive(self, mode: u32) -> OpenOptions {
        OpenOptions { create: Some(mode), exclusive: true, ..self }
    }

    /// `O_TRUNC`: empties the file. Other clients see the old content until the next commit.
    pub const fn truncate(self) -> OpenOptions {
        OpenOptions { truncate: true, ..self }
    }

    /// `O_APPEND`: every write goes to the end of the file, whatever its offset is.
    pub const fn append(self) -> OpenOptions {
        OpenOptions { append: true, ..self }
    }

    /// `O_NOFOLLOW`: fails with ELOOP if the last name is a symlink.
    pub const fn nofollow(self) -> OpenOptions {
        OpenOptions { nofollow: true, ..self }
    }

    /// For a call that opens, reads and closes: reads may miss the writes that follow the open.
    #[doc(hidden)]
    pub const fn for_one_call(self) -> OpenOptions {
        OpenOptions { view: OpenView::Current, ..self }
    }

    /// The access that opening an existing file needs.
    fn needed_access(self) -> u32 {
        self.access | if self.truncate { WRITE } else { 0 }
    }
}

/// An open file. Dropping it closes it in the background, where a failure is only logged.
pub struct PathFile {
    paths: PathClient,
    pub(super) inode: InodeId,
    handle: HandleId,
    /// The handle alone cannot tell: a read-only open that truncates has a write handle.
    is_writable: bool,
    view: OpenView,
    /// Releases the handle after a drop on any thread. `None` after a close.
    runtime: Option<tokio::runtime::Handle>,
}

impl PathClient {
    /// Like open(2), for regular files. A directory gives EISDIR, and a special file EINVAL.
    pub async fn open(&self, path: impl AsRef<Path>, options: OpenOptions) -> Result<PathFile, FsError> {
        let follow = if options.nofollow { Follow::No } else { Follow::Yes };
        for _ in 0..OPEN_ATTEMPTS_MAX {
            let opened = match options.create {
                Some(mode) => self.open_or_create(path.as_ref(), options, mode).await?,
                None => self.open_existing(&self.resolve(path.as_ref(), follow).await?, options).await?,
            };
            if let Some(Opened { handle, attr, .. }) = opened {
                // The number of an inode in a snapshot is only valid while it is held.
                self.client.hold(attr.inode, true);
                let (is_writable, runtime) = (options.access & WRITE != 0, Some(tokio::runtime::Handle::current()));
                return Ok(PathFile {
                    paths: self.clone(),
                    inode: attr.inode,
                    handle,
                    is_writable,
                    view: options.view,
                    runtime,
                });
            }
        }
        Err(Errno::ESTALE.into())
    }

    /// Returns `None` if the name was created or removed after its lookup.
    async fn open_or_create(&self, path: &Path, options: OpenOptions, mode: u32) -> Result<Option<Opened>, FsError> {
        let mut walk = self.walk(path).await?;
        loop {
            refuse_if(walk.ends_in_name() && walk.has_trailing_slash, Errno::EISDIR)?;
            let Some(attr) = walk.lookup().await? else { break };
            refuse_if(options.exclusive, Errno::EEXIST)?;
            refuse_if(is_directory(&attr), Errno::EISDIR)?;
            if attr.kind != FileKind::Symlink || options.nofollow {
                self.protections.check_create_existing(&self.user, walk.parent(), &attr)?;
                return self.open_existing(&attr, options).await;
            }
            walk.follow_last(&attr).await?;
        }
        let create = self.checked_create(&walk, NewNode::File, mode).await?;
        // `.snap` is reserved even in a snapshot, where a lookup does not find it.
        let is_eexist_final = options.exclusive || self.client.is_frozen(create.parent);
        let created = self.client.create_open(create, OpenMode { truncate: false, ..self.open_mode(options) }).await;
        if is_eexist_final { created.map(Some) } else { none_if(Errno::EEXIST, created) }
    }

    /// Returns `None` if the inode was removed after its lookup.
    async fn open_existing(&self, attr: &Attr, options: OpenOptions) -> Result<Option<Opened>, FsError> {
        refuse_if(attr.kind == FileKind::Symlink, Errno::ELOOP)?;
        refuse_if(is_directory(attr) && options.needed_access() & WRITE != 0, Errno::EISDIR)?;
        let open = async {
            self.check_access(attr, options.needed_access()).await?;
            refuse_if(is_directory(attr), Errno::EISDIR)?;
            refuse_if(attr.kind != FileKind::File, Errno::EINVAL)?;
            if options.truncate {
                self.clear_foreign_setgid(attr).await?;
            }
            let mode = self.open_mode(options);
            let opened = self.client.open_view(attr.inode, mode, options.view).await?;
            self.client.note_open(&opened, mode, None);
            Ok(opened)
        };
        none_if(Errno::ENOENT, Box::pin(open).await)
    }

    fn open_mode(&self, options: OpenOptions) -> OpenMode {
        OpenMode {
            read: options.access & READ != 0,
            write: options.needed_access() & WRITE != 0,
            truncate: options.truncate,
            append: options.append,
            kill_privileges: !self.user.is_root(),
            ..OpenMode::default()
        }
    }
}

impl PathFile {
    /// Like pread(2). Returns at most 8 MiB, and no bytes at the end of the file.
    pub async fn read(&self, offset: u64, length: usize) -> Result<Bytes, FsError> {
        if self.view == OpenView::Leased {
            return self.paths.client.read_fresh(self.handle, offset, length).await;
        }
        self.paths.client.read(self.handle, offset, length).await
    }

    /// Like pwrite(2). Returns the number of bytes written, which is only less than the length of
    /// `data` if a failure interrupted the write.
    pub async fn write(&self, offset: u64, data: &[u8]) -> Result<usize, FsError> {
        let PathClient { client, user, .. } = &self.paths;
        refuse_if(!self.is_writable, Errno::EBADF)?;
        if !data.is_empty() && self.paths.loses_setgid(&client.handle_attr(self.handle)?) {
            // The handle's mode may be old, and must not overwrite a newer one.
            self.paths.clear_foreign_setgid(&self.stat().await?).await?;
        }
        client.write(self.handle, offset, data, !user.is_root()).await
    }

    /// Like ftruncate(2).
    pub async fn truncate(&self, size: u64) -> Result<(), FsError> {
        refuse_if(!self.is_writable, Errno::EINVAL)?;
        self.paths.clear_foreign_setgid(&self.stat().await?).await?;
        let change = AttrChange { kill_privileges: !self.paths.user.is_root(), ..AttrChange::default() };
        self.paths.client.setattr(self.inode, change, Some(size), Some(self.handle)).await.map(drop)
    }

    /// Like fstat(2).
    pub async fn stat(&self) -> Result<Attr, FsError> {
        self.paths.client.getattr(self.inode).await
    }

    /// Like fsync(2): makes the file's bytes, attributes and name durable.
    pub async fn sync(&self) -> Result<(), FsError> {
        self.paths.client.fsync(self.handle).await
    }

    /// Like close(2): commits the written bytes, and reports if that fails.
    pub async fn close(mut self) -> Result<(), FsError> {
        let flushed = self.paths.client.flush(self.handle).await;
        if let Some(released) = self.release() {
            released.await.map_err(|error| FsError::bug(format!("a file was not released: {error}")))?;
        }
        flushed
    }

    /// Releases the handle once, in a task of its own, which cancelling the caller cannot stop.
    fn release(&mut self) -> Option<tokio::task::JoinHandle<()>> {
        let runtime = self.runtime.take()?;
        let (client, handle, inode) = (self.paths.client.clone(), self.handle, self.inode);
        let _runtime = runtime.enter();
        Some(self.paths.client.meta().supervisor().spawn("release", async move {
            client.release(handle).await;
            client.hold(inode, false);
        }))
    }
}

impl Drop for PathFile {
    fn drop(&mut self) {
        self.release();
    }
}
