//! The class of a mount, and the calls on its paths that Python's `os` module lacks.

use std::io::{self, ErrorKind};
use std::os::fd::{IntoRawFd, RawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pando_client::checkpoint::files::CheckpointFiles;
use pando_client::checkpoint::mounted::MountedFiles;
use pando_client::protection::mounted::{create_like, mkdir_like};
use pando_client::{FsError, InodeId, is_snapshot_inode};
use pando_mount_socket::SocketConnection;
use pando_types::pando_attributes::REMOVE_TREE;
use pyo3::prelude::*;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use crate::batches::Batches;
use crate::checkpoints::Checkpoints;
use crate::convert::{from_io, os_error};
use crate::mount_point::{HeldMount, MountPoint};
use crate::mounted::MountTransport;
use crate::signals::detached;
use crate::transport::as_path;

#[pyclass(frozen, module = "pando._pando")]
pub(crate) struct MountHandle(Arc<MountPoint>);

#[pymethods]
impl MountHandle {
    #[new]
    fn new(point: PathBuf) -> MountHandle {
        MountHandle(Arc::new(MountPoint::new(point)))
    }

    fn batches(&self, uses_socket: bool) -> Batches {
        Batches(Arc::new(MountTransport::new(self.0.clone(), uses_socket)))
    }

    fn checkpoints(&self) -> Checkpoints {
        Checkpoints::on_mount(self.0.clone())
    }

    /// A descriptor of the mount's root, which the caller closes. Fails if the mount has gone.
    fn open_root(&self, py: Python<'_>) -> PyResult<RawFd> {
        py.detach(|| self.0.hold()).map(|mount| mount.root.into_raw_fd()).map_err(os_error)
    }

    /// Renames, but fails with EEXIST instead of replacing a name.
    fn rename_new(&self, py: Python<'_>, path: &[u8], new_path: &[u8]) -> PyResult<()> {
        let renamed = py.detach(|| {
            let mount = self.0.hold()?;
            let path = mount.local(as_path(path));
            let new_path = mount.local(as_path(new_path));
            renameat_with(CWD, &path, CWD, &new_path, RenameFlags::NOREPLACE).map_err(|errno| from_io(errno.into()))
        });
        renamed.map_err(os_error)
    }

    fn remove_tree(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        self.run(py, |mount, keep_waiting| {
            remove_tree(&MountedFiles { prefix: &mount.prefix, keep_waiting }, as_path(path)).map_err(from_io)
        })
    }

    /// Returns a descriptor, which the caller closes.
    fn create_like(&self, py: Python<'_>, path: &[u8], model: &[u8]) -> PyResult<RawFd> {
        let file = self.run(py, |mount, keep_waiting| {
            create_like(keep_waiting, &mount.local(as_path(path)), &mount.local(as_path(model)))
        })?;
        Ok(file.into_raw_fd())
    }

    fn mkdir_like(&self, py: Python<'_>, path: &[u8], model: &[u8]) -> PyResult<()> {
        self.run(py, |mount, keep_waiting| {
            mkdir_like(keep_waiting, &mount.local(as_path(path)), &mount.local(as_path(model)))
        })
    }

    /// Why the mount's socket cannot be used, or `None` if it can.
    fn socket_problem(&self, py: Python<'_>) -> PyResult<Option<String>> {
        let _mount = py.detach(|| self.0.hold()).map_err(os_error)?;
        detached(py, |signals| {
            Ok(SocketConnection::to_mount(self.0.path(), &|| signals.check().is_ok())
                .err()
                .map(|error| error.to_string()))
        })
    }
}

impl MountHandle {
    /// Gives `call` the mount, and a function that says no after a signal.
    fn run<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&HeldMount, &dyn Fn() -> bool) -> Result<T, FsError> + Send,
    ) -> PyResult<T> {
        let result =
            detached(py, |signals| Ok(self.0.hold().and_then(|mount| call(&mount, &|| signals.check().is_ok()))));
        result?.map_err(os_error)
    }
}

fn remove_tree(files: &MountedFiles<'_>, path: &Path) -> io::Result<()> {
    // `rmdir` would delete a snapshot with all its files.
    let status = files.link_status(path)?;
    if status.is_directory && is_snapshot_inode(InodeId(status.inode)) {
        return Err(Errno::ROFS.into());
    }
    // This refuses a symlink and a mount point. Unlike the attribute, it needs no right to write
    // to an empty directory.
    match files.remove_directory(path) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
        removed => return removed,
    }
    match files.set_attribute(path, REMOVE_TREE, b"") {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::OPNOTSUPP) => files.remove_tree(path),
        removed => removed,
    }
}
