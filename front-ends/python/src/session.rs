//! The classes of a client without a mount: its single calls, and its open files.
//!
//! On a mount, Python's own `os` module makes these calls.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use nix::libc;
use nix::unistd::{getegid, geteuid, getgroups};
use pando_client::checkpoint::files::CheckpointFiles;
use pando_client::path::checkpoint_files::entries;
use pando_client::path::{OpenOptions, PathClient, PathFile, RenameMode, SetTime, User};
use pando_client::protection::FILE_MODE;
use pando_client::{CacheGroupConfig, Client, ClientConfig, Errno, FsError, InodeId, TenantName, Tls, TlsFiles};
use pando_mount_socket::FileStatus;
use pando_types::Attr;
use pyo3::exceptions::{PyOSError, PyValueError};
use pyo3::prelude::*;

use crate::batches::Batches;
use crate::buffers::{LentBuffer, writable};
use crate::checkpoints::Checkpoints;
use crate::cluster::{self, ClusterTransport, ProcessRuntime};
use crate::cluster_files::cluster_files;
use crate::convert::{StatusFields, from_io, os_error, status_fields};
use crate::limits::MEMORY_BYTES_DEFAULT;
use crate::outage_log::OutageLog;
use crate::signals::detached;
use crate::transport::as_path;

#[pyclass(frozen, module = "pando._pando")]
pub(crate) struct ClusterSession {
    transport: Arc<ClusterTransport>,
}

#[pyclass(frozen, module = "pando._pando")]
pub(crate) struct ClusterFile {
    /// `None` after the close.
    file: Mutex<Option<Arc<PathFile>>>,
    appends: bool,
    transport: Arc<ClusterTransport>,
}

fn wait<T: Send>(
    py: Python<'_>,
    runtime: &ProcessRuntime,
    call: impl Future<Output = Result<T, FsError>> + Send,
) -> PyResult<T> {
    if runtime.is_inherited() {
        let detail = "this was opened before a fork; open it again in this process".into();
        return Err(os_error(FsError { detail, ..Errno::EBADF.into() }));
    }
    detached(py, |signals| runtime.wait(signals, call))?.map_err(os_error)
}

fn fields(attr: Attr) -> StatusFields {
    status_fields(FileStatus::from(&attr))
}

async fn below(client: &Client, directory: &Path, user: User) -> Result<PathClient, FsError> {
    let top = PathClient::new(client, InodeId::ROOT, user.clone());
    let root = ClusterTransport::root_directory(&top, directory).await?;
    // The number of a directory in a snapshot is only valid while it is held.
    client.hold(root, true);
    Ok(PathClient::new(client, root, user))
}

#[pymethods]
impl ClusterSession {
    /// Connects as the effective user of this process, with `directory` as the root.
    #[new]
    fn new(
        py: Python<'_>,
        address: &str,
        directory: PathBuf,
        tls: Option<PathBuf>,
        tenant: Option<&str>,
        memory_max: Option<u64>,
        umask: u32,
    ) -> PyResult<ClusterSession> {
        let tenant = tenant.map(str::parse::<TenantName>).transpose().map_err(PyValueError::new_err)?;
        let tls = py.detach(|| tls.map(|folder| Tls::read(&TlsFiles::in_folder(&folder))).transpose());
        let tls = tls.map_err(|error| PyValueError::new_err(error.to_string()))?;
        let memory_max = Some(memory_max.unwrap_or(MEMORY_BYTES_DEFAULT));
        // A process may end at any moment, so it must hold no names that the servers lack.
        let config = ClientConfig { tls, memory_max, sync_names: true, ..ClientConfig::default() };
        let groups = getgroups().map_err(std::io::Error::from)?.into_iter().map(|gid| gid.as_raw()).collect();
        let user = User::new(geteuid().as_raw(), getegid().as_raw()).with_groups(groups);
        let mut runtime = ProcessRuntime::start()?;
        let client = wait(py, &runtime, Client::connect_as(address, config, tenant))?;
        let client = client.for_own_job(user.uid);
        if std::env::var_os("PANDO_NO_LINEAGE").is_some_and(|value| value == "true") {
            client.disable_lineage();
        }
        runtime.outages = Some(OutageLog::new(client.clone()));
        let paths = wait(py, &runtime, below(&client, &directory, user))?.with_umask(umask);
        Ok(ClusterSession { transport: Arc::new(ClusterTransport { client, paths, runtime }) })
    }

    /// Infinity is no limit.
    fn set_outage_timeout(&self, seconds: f64) {
        let timeout = std::time::Duration::try_from_secs_f64(seconds).unwrap_or(std::time::Duration::MAX);
        self.transport.client.set_outage_timeout(timeout);
    }

    /// Only reads from the group: this process may end or fork at any moment.
    fn join_cache_group(&self, py: Python<'_>, name: &str, rack: Option<String>, allow_remote: bool) -> PyResult<()> {
        let mut config = CacheGroupConfig::new(name.parse().map_err(PyValueError::new_err)?);
        config.is_take_only = true;
        config.rack = rack;
        config.allow_remote = allow_remote;
        wait(py, &self.transport.runtime, self.transport.client.join_cache_group(config))
    }

    fn batches(&self) -> Batches {
        Batches(self.transport.clone())
    }

    fn checkpoints(&self) -> Checkpoints {
        Checkpoints::in_cluster(self.transport.clone())
    }

    /// Commits what is left, and ends the session.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        wait(py, &self.transport.runtime, self.transport.closing(self.transport.client.close()))
    }

    /// `flags` are those of open(2).
    fn open(&self, py: Python<'_>, path: &[u8], flags: i32) -> PyResult<ClusterFile> {
        let mut options = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => OpenOptions::READ,
            libc::O_WRONLY => OpenOptions::WRITE,
            _ => OpenOptions::READ_WRITE,
        };
        let has = |flag: i32| flags & flag != 0;
        if has(libc::O_CREAT) {
            options = if has(libc::O_EXCL) { options.create_exclusive(FILE_MODE) } else { options.create(FILE_MODE) };
        }
        options = if has(libc::O_TRUNC) { options.truncate() } else { options };
        options = if has(libc::O_APPEND) { options.append() } else { options };
        let file = wait(py, &self.transport.runtime, self.transport.paths.open(as_path(path), options))?;
        Ok(ClusterFile {
            file: Mutex::new(Some(Arc::new(file))),
            appends: has(libc::O_APPEND),
            transport: self.transport.clone(),
        })
    }

    fn create_like(&self, py: Python<'_>, path: &[u8], model: &[u8]) -> PyResult<ClusterFile> {
        let file = wait(py, &self.transport.runtime, self.transport.paths.create_like(as_path(path), as_path(model)))?;
        Ok(ClusterFile { file: Mutex::new(Some(Arc::new(file))), appends: false, transport: self.transport.clone() })
    }

    fn mkdir_like(&self, py: Python<'_>, path: &[u8], model: &[u8]) -> PyResult<()> {
        wait(py, &self.transport.runtime, self.transport.paths.mkdir_like(as_path(path), as_path(model)))
    }

    fn stat(&self, py: Python<'_>, path: &[u8]) -> PyResult<StatusFields> {
        wait(py, &self.transport.runtime, self.transport.paths.stat(as_path(path))).map(fields)
    }

    fn lstat(&self, py: Python<'_>, path: &[u8]) -> PyResult<StatusFields> {
        wait(py, &self.transport.runtime, self.transport.paths.lstat(as_path(path))).map(fields)
    }

    fn names(&self, py: Python<'_>, path: &[u8]) -> PyResult<Vec<std::ffi::OsString>> {
        let listed = wait(py, &self.transport.runtime, entries(&self.transport.paths, as_path(path)))?;
        Ok(listed.into_iter().map(|entry| entry.name).collect())
    }

    fn mkdir(&self, py: Python<'_>, path: &[u8], mode: u32) -> PyResult<()> {
        wait(py, &self.transport.runtime, self.transport.paths.mkdir(as_path(path), mode)).map(drop)
    }

    fn rmdir(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        wait(py, &self.transport.runtime, self.transport.paths.rmdir(as_path(path)))
    }

    fn remove(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        wait(py, &self.transport.runtime, self.transport.paths.remove(as_path(path)))
    }

    fn remove_tree(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        let transport = &*self.transport;
        let path = as_path(path);
        let removed = wait(py, &transport.runtime, async { Ok(transport.paths.remove_tree(path).await) })?;
        if !removed.as_ref().is_err_and(|error| error.errno == Errno::EOPNOTSUPP) {
            return removed.map_err(os_error);
        }
        let removed = detached(py, |signals| Ok(cluster_files(transport, signals).remove_tree(path)))?;
        removed.map_err(|error| os_error(from_io(error)))
    }

    fn rename(&self, py: Python<'_>, path: &[u8], new_path: &[u8], replace: bool) -> PyResult<()> {
        let mode = if replace { RenameMode::Replace } else { RenameMode::NoReplace };
        wait(py, &self.transport.runtime, self.transport.paths.rename(as_path(path), as_path(new_path), mode))
    }

    fn symlink(&self, py: Python<'_>, target: &[u8], path: &[u8]) -> PyResult<()> {
        wait(py, &self.transport.runtime, self.transport.paths.symlink(as_path(target), as_path(path))).map(drop)
    }

    fn readlink(&self, py: Python<'_>, path: &[u8]) -> PyResult<std::ffi::OsString> {
        wait(py, &self.transport.runtime, self.transport.paths.readlink(as_path(path))).map(PathBuf::into_os_string)
    }

    fn touch(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        let now = Some(SetTime::Now);
        wait(py, &self.transport.runtime, self.transport.paths.set_times(as_path(path), now, now)).map(drop)
    }

    fn sync_directory(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        wait(py, &self.transport.runtime, self.transport.paths.sync_directory(as_path(path)))
    }
}

impl Drop for ClusterFile {
    fn drop(&mut self) {
        if self.transport.runtime.is_inherited() {
            std::mem::forget(self.file.get_mut().unwrap_or_else(PoisonError::into_inner).take());
        }
    }
}

impl ClusterFile {
    fn file(&self, closes: bool) -> PyResult<Arc<PathFile>> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let file = if closes { file.take() } else { file.clone() };
        file.ok_or_else(|| PyValueError::new_err("I/O operation on closed file"))
    }
}

#[pymethods]
impl ClusterFile {
    fn read_into(&self, py: Python<'_>, buffer: &Bound<'_, PyAny>, offset: u64) -> PyResult<usize> {
        let (file, mut buffers) = (self.file(false)?, [LentBuffer::new(buffer)?]);
        let buffer = writable(&mut buffers)?.remove(0);
        wait(py, &self.transport.runtime, cluster::fill(&file, offset, buffer))
    }

    fn write(&self, py: Python<'_>, buffer: &Bound<'_, PyAny>, offset: u64) -> PyResult<usize> {
        let (file, buffer) = (self.file(false)?, LentBuffer::new(buffer)?);
        let mut written = 0;
        match wait(py, &self.transport.runtime, cluster::write_all(&file, offset, buffer.bytes(), &mut written)) {
            // After an error, a buffer would append the first part again.
            Err(error) if self.appends && written > 0 && error.is_instance_of::<PyOSError>(py) => Ok(written),
            result => result.map(|()| written),
        }
    }

    fn stat(&self, py: Python<'_>) -> PyResult<StatusFields> {
        wait(py, &self.transport.runtime, self.file(false)?.stat()).map(fields)
    }

    fn truncate(&self, py: Python<'_>, size: u64) -> PyResult<()> {
        wait(py, &self.transport.runtime, self.file(false)?.truncate(size))
    }

    fn sync(&self, py: Python<'_>) -> PyResult<()> {
        wait(py, &self.transport.runtime, self.file(false)?.sync())
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        match Arc::try_unwrap(self.file(true)?) {
            Ok(file) => wait(py, &self.transport.runtime, self.transport.closing(file.close())),
            // Another call still uses the file, and releases it at its end.
            Err(file) => wait(py, &self.transport.runtime, self.transport.closing(file.sync())),
        }
    }
}
