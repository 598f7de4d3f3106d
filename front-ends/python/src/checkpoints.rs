//! The class with the checkpoint calls of a transport. Every path begins with `/`.
//!
//! Not here: the protocol (`pando_client::checkpoint`).

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pando_client::checkpoint::coordinated::{self, WrittenSave};
use pando_client::checkpoint::files::CheckpointFiles;
use pando_client::checkpoint::mounted::MountedFiles;
use pando_client::checkpoint::ranks::{self, JoinedAttempt};
use pando_client::checkpoint::{listing, resuming};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::cluster::ClusterTransport;
use crate::cluster_files::cluster_files;
use crate::convert::{from_io, os_error};
use crate::mount_point::MountPoint;
use crate::signals::detached;
use crate::transport::as_path;

enum CheckpointTransport {
    Mount(Arc<MountPoint>),
    Cluster(Arc<ClusterTransport>),
}

#[pyclass(frozen, module = "pando._pando")]
pub(crate) struct Checkpoints(CheckpointTransport);

impl Checkpoints {
    pub(crate) fn on_mount(point: Arc<MountPoint>) -> Checkpoints {
        Checkpoints(CheckpointTransport::Mount(point))
    }

    pub(crate) fn in_cluster(transport: Arc<ClusterTransport>) -> Checkpoints {
        Checkpoints(CheckpointTransport::Cluster(transport))
    }

    fn run<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&dyn CheckpointFiles) -> io::Result<T> + Send,
    ) -> PyResult<T> {
        let result = detached(py, |signals| {
            Ok(match &self.0 {
                CheckpointTransport::Mount(point) => point.hold().and_then(|mount| {
                    let keep_waiting = || signals.check().is_ok();
                    call(&MountedFiles { prefix: &mount.prefix, keep_waiting: &keep_waiting }).map_err(from_io)
                }),
                CheckpointTransport::Cluster(transport) => call(&cluster_files(transport, signals)).map_err(from_io),
            })
        });
        result?.map_err(os_error)
    }
}

#[pymethods]
impl Checkpoints {
    /// Returns the directory to write into, and its inode.
    fn join(&self, py: Python<'_>, path: &[u8], rank: u32, started: f64) -> PyResult<(OsString, u64)> {
        let started = time(started)?;
        let joined = self.run(py, |files| ranks::join(files, as_path(path), rank, started))?;
        Ok((joined.directory.into(), joined.inode))
    }

    fn finish(&self, py: Python<'_>, path: &[u8], joined: (PathBuf, u64), rank: u32, ranks: u32) -> PyResult<()> {
        let own = JoinedAttempt { directory: joined.0, inode: joined.1 };
        self.run(py, |files| ranks::finish(files, as_path(path), &own, rank, ranks)).map(drop)
    }

    fn begin_save(&self, py: Python<'_>, path: &[u8], started: f64, may_replace: bool) -> PyResult<OsString> {
        let started = time(started)?;
        self.run(py, |files| coordinated::begin(files, as_path(path), started, may_replace)).map(OsString::from)
    }

    fn latest_save(&self, py: Python<'_>, path: &[u8]) -> PyResult<OsString> {
        self.run(py, |files| coordinated::latest(files, as_path(path))).map(OsString::from)
    }

    fn abandon_save(&self, py: Python<'_>, directory: &[u8]) -> PyResult<()> {
        self.run(py, |files| coordinated::abandon(files, as_path(directory)))
    }

    fn publish_save(
        &self,
        py: Python<'_>,
        path: &[u8],
        directory: &[u8],
        data_bytes: BTreeMap<OsString, u64>,
        ranks: u32,
        may_replace: bool,
    ) -> PyResult<()> {
        let save = WrittenSave { directory: as_path(directory).into(), data_bytes, ranks, may_replace };
        self.run(py, |files| coordinated::publish(files, as_path(path), &save))
    }

    /// The published checkpoints, from the latest one that can be read.
    fn published(&self, py: Python<'_>, directory: &[u8]) -> PyResult<Vec<OsString>> {
        let order = self.run(py, |files| resuming::order(files, as_path(directory)))?;
        for warning in order.warnings() {
            py.import("warnings")?.call_method1("warn", (warning,))?;
        }
        Ok(texts(order.into_paths()))
    }

    fn discard(&self, py: Python<'_>, directory: &[u8]) -> PyResult<Vec<OsString>> {
        self.run(py, |files| listing::discard(files, as_path(directory))).map(texts)
    }

    fn prune(&self, py: Python<'_>, directory: &[u8], keep: usize) -> PyResult<Vec<OsString>> {
        self.run(py, |files| listing::prune(files, as_path(directory), keep)).map(texts)
    }
}

fn texts(paths: Vec<PathBuf>) -> Vec<OsString> {
    paths.into_iter().map(OsString::from).collect()
}

fn time(seconds: f64) -> PyResult<SystemTime> {
    let time = Duration::try_from_secs_f64(seconds).ok().and_then(|since| UNIX_EPOCH.checked_add(since));
    time.ok_or_else(|| PyValueError::new_err("the start of the job must be a time as from time.time()"))
}
