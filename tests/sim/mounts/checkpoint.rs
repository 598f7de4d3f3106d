//! Runs the real checkpoint protocol on a simulated mount.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pando_client::checkpoint::files::{CheckpointFiles, ListedName, NameCounts, PathStatus, if_present};
use pando_client::path::checkpoint_files::CallWaiter;
use pando_types::command::XattrMode;
use pando_types::pando_attributes::UploadState;
use pando_types::{Attr, Errno, FileKind, FsError, InodeId, XattrName};

use super::mount::SimMount;
use crate::threads::{ThreadCalls, run_program};

/// The calls of one rank.
pub struct RankFiles {
    mount: Arc<SimMount>,
    calls: ThreadCalls,
}

pub async fn run_rank(mount: Arc<SimMount>, rank: impl FnOnce(&RankFiles) + Send + 'static) {
    run_program(|calls| rank(&RankFiles { mount, calls })).await;
}

impl RankFiles {
    fn call<T, F>(&self, path: &Path, call: impl FnOnce(Arc<SimMount>, String) -> F) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, FsError>> + Send + 'static,
    {
        self.calls.wait(call(self.mount.clone(), path.to_str().unwrap().to_owned()))
    }

    fn stat(&self, path: &Path) -> io::Result<Attr> {
        self.call(path, |mount, path| async move { mount.stat(&path).await })
    }
}

impl CheckpointFiles for RankFiles {
    fn status(&self, path: &Path) -> io::Result<PathStatus> {
        let attr = self.stat(path)?;
        let modified = UNIX_EPOCH + Duration::from_nanos(attr.mtime.0 as u64);
        Ok(PathStatus {
            is_directory: attr.kind == FileKind::Directory,
            inode: attr.inode.0,
            size_bytes: attr.size,
            modified,
        })
    }

    fn link_status(&self, path: &Path) -> io::Result<PathStatus> {
        self.status(path)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<ListedName>> {
        let entries = self
            .call(directory, |mount, path| async move { mount.list(mount.walk(InodeId::ROOT, &path).await?).await })?;
        let names = entries.into_iter().map(|entry| ListedName {
            name: entry.name.to_string().into(),
            is_directory: entry.kind == FileKind::Directory,
            is_symlink: false,
        });
        Ok(names.collect())
    }

    fn counts(&self, directory: &Path) -> io::Result<Option<NameCounts>> {
        self.stat(directory).map(|attr| Some(NameCounts::of_pando(attr.size, attr.nlink.into())))
    }

    fn time_of_new_file(&self, directory: &Path) -> Option<SystemTime> {
        self.call(directory, |_, _| async { Ok(SystemTime::now()) }).ok()
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        self.call(path, |mount, path| async move { mount.mkdir(&path).await.map(drop) })
    }

    fn make_directory_like(&self, path: &Path, _: &Path) -> io::Result<()> {
        self.make_directory(path)
    }

    fn write_like(&self, path: &Path, _: &Path, bytes: &[u8]) -> io::Result<()> {
        self.write(path, bytes)
    }

    fn create_new(&self, path: &Path) -> io::Result<()> {
        self.call(path, |mount, path| async move { mount.create(&path).await.map(drop) })
    }

    /// A change of the size stands for the commit.
    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let size = bytes.len() as u64;
        self.call(path, |mount, path| async move {
            let file = match mount.create(&path).await {
                Err(error) if error.errno == Errno::EEXIST => mount.stat(&path).await?.inode,
                created => created?,
            };
            if size > 0 {
                mount.meta.setattr(file, Default::default(), Some(size)).await?;
            }
            Ok(())
        })
    }

    fn rename(&self, path: &Path, new_path: &Path) -> io::Result<()> {
        let new_path = new_path.to_str().unwrap().to_owned();
        self.call(path, |mount, path| async move { mount.rename(&path, &new_path).await })
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.call(path, |mount, path| async move {
            let (parent, name) = mount.parent(&path).await?;
            let file = mount.lookup(parent, &name).await?;
            mount.meta.unlink(parent, &name, Some(file.inode)).await.map(drop)
        })
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.call(path, |mount, path| async move {
            let (parent, name) = mount.parent_to_change(&path).await?;
            mount.meta.rmdir(parent, &name).await
        })
    }

    fn remove_tree(&self, path: &Path) -> io::Result<()> {
        for entry in self.list(path)? {
            let below = path.join(entry.name);
            if_present(if entry.is_directory { self.remove_tree(&below) } else { self.remove_file(&below) })?;
        }
        self.remove_directory(path)
    }

    fn detach_tree(&self, path: &Path) -> io::Result<()> {
        self.call(path, |mount, path| async move {
            let (parent, name) = mount.parent_to_change(&path).await?;
            mount.meta.detach(parent, &name, mount.meta.lookup(parent, &name).await?.inode).await
        })
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.call(path, |mount, path| async move { mount.walk(InodeId::ROOT, &path).await.map(drop) })
    }

    /// Every change of the stand-in is durable when it returns.
    fn sync_own_changes(&self, _: &Path) -> bool {
        true
    }

    fn has_lost_files(&self, path: &Path) -> io::Result<bool> {
        self.call(path, |mount, path| async move {
            let mut is_damaged = false;
            mount.meta.visit_damaged(mount.walk(InodeId::ROOT, &path).await?, |_| is_damaged = true).await?;
            Ok(is_damaged)
        })
    }

    fn awaits_upload(&self, path: &Path) -> io::Result<bool> {
        self.call(path, |mount, _| async move { Ok(!mount.meta.staged().await?.is_empty()) })
    }

    fn set_attribute(&self, path: &Path, name: &str, value: &[u8]) -> io::Result<()> {
        let name = XattrName::new(name.as_bytes()).unwrap();
        let value = value.to_vec();
        self.call(path, |mount, path| async move {
            mount.meta.setxattr(mount.stat(&path).await?.inode, &name, value, XattrMode::Any).await
        })
    }

    fn attribute(&self, path: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
        let name = XattrName::new(name.as_bytes()).unwrap();
        self.call(path, |mount, path| async move {
            Ok(mount.meta.getxattr(mount.stat(&path).await?.inode, &name).await.ok())
        })
    }

    fn upload_state(&self, _: &Path) -> io::Result<Option<UploadState>> {
        Ok(None)
    }

    fn set_modified(&self, _: &Path, _: SystemTime) -> io::Result<()> {
        unreachable!("only a coordinated save sets times")
    }

    fn check_changeable(&self, directory: &Path) -> io::Result<()> {
        self.stat(directory).map(drop)
    }

    fn pause(&self, time: Duration) {
        let pause = |_, _| async move {
            tokio::time::sleep(time).await;
            Ok(())
        };
        self.call(Path::new(""), pause).unwrap();
    }
}
