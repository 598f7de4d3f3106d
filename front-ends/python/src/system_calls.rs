//! The functions on the paths of a mount that Python's `os` module lacks.
//!
//! Not here: the rules of checkpoints (`pando_client::checkpoint`).

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use pando_client::checkpoint::{self, Progress};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::mounted;
use crate::signals::detached;

pub(crate) fn add_functions(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(rename_new, module)?)?;
    module.add_function(wrap_pyfunction!(socket_problem, module)?)?;
    module.add_function(wrap_pyfunction!(checkpoint_begin, module)?)?;
    module.add_function(wrap_pyfunction!(checkpoint_done, module)?)?;
    module.add_function(wrap_pyfunction!(checkpoint_list, module)?)?;
    module.add_function(wrap_pyfunction!(checkpoint_prune, module)?)
}

/// Renames, but fails with EEXIST instead of replacing a name.
#[pyfunction]
fn rename_new(py: Python<'_>, path: PathBuf, new_path: PathBuf) -> PyResult<()> {
    let renamed = py.detach(|| renameat_with(CWD, &path, CWD, &new_path, RenameFlags::NOREPLACE));
    renamed.map_err(|errno| crate::convert::os_error(pando_client::Errno(errno.raw_os_error()).into()))
}

/// Why the socket of the mount at `point` cannot be used, or `None` if it can.
#[pyfunction]
fn socket_problem(py: Python<'_>, point: PathBuf) -> PyResult<Option<String>> {
    detached(py, |signals| Ok(mounted::connect(&point, &|| signals.check().is_ok()).err().map(|e| e.to_string())))
}

fn time(seconds: f64) -> PyResult<std::time::SystemTime> {
    let time = Duration::try_from_secs_f64(seconds).ok().and_then(|since| UNIX_EPOCH.checked_add(since));
    time.ok_or_else(|| PyValueError::new_err("the start of the job must be a time as from time.time()"))
}

#[pyfunction]
fn checkpoint_begin(py: Python<'_>, path: PathBuf, started: f64) -> PyResult<PathBuf> {
    let started = time(started)?;
    Ok(py.detach(|| checkpoint::begin(&path, Some(started)))?)
}

/// Returns whether the checkpoint is published.
#[pyfunction]
fn checkpoint_done(py: Python<'_>, path: PathBuf, rank: u32, ranks: u32, started: f64) -> PyResult<bool> {
    let started = time(started)?;
    Ok(py.detach(|| checkpoint::done(&path, rank, ranks, Some(started)))? == Progress::Published)
}

/// The published checkpoints, latest first.
#[pyfunction]
fn checkpoint_list(py: Python<'_>, directory: PathBuf) -> PyResult<Vec<PathBuf>> {
    Ok(py.detach(|| checkpoint::list(&directory))?.0.into_iter().map(|published| published.path).collect())
}

#[pyfunction]
fn checkpoint_prune(py: Python<'_>, directory: PathBuf, keep: usize) -> PyResult<Vec<PathBuf>> {
    Ok(py.detach(|| checkpoint::prune(&directory, keep))?)
}
