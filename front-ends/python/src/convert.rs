//! Turns results and errors into Python objects.

use std::io;

use pando_client::{Errno, ErrorKind, FsError};
use pando_mount_socket::FileStatus;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::limits::DETACHED_COPY_BYTES_MIN;

/// The fields of `pando.Stat`, in its order.
pub(crate) type StatusFields = (u32, u64, u64, u32, u32, u64, i64, i64);

pub(crate) fn status_fields(status: FileStatus) -> StatusFields {
    let FileStatus { mode, inode, links, uid, gid, size, mtime_ns, ctime_ns } = status;
    (mode, inode, links, uid, gid, size, mtime_ns, ctime_ns)
}

/// Python chooses the subclass of `OSError` by the errno.
pub(crate) fn os_error(error: FsError) -> PyErr {
    let is_plain = error.kind == ErrorKind::User && error == FsError::user(error.errno);
    let text = if is_plain { nix::errno::Errno::from_raw(error.errno.0).desc().into() } else { error.detail };
    PyOSError::new_err((error.errno.0, text))
}

/// Keeps the errno and the sentence. An error without an errno gets the one of its kind.
pub(crate) fn from_io(error: io::Error) -> FsError {
    if let Some(errno) = error.raw_os_error() {
        return Errno(errno).into();
    }
    let errno = match error.kind() {
        io::ErrorKind::NotFound => Errno::ENOENT,
        io::ErrorKind::AlreadyExists => Errno::EEXIST,
        io::ErrorKind::InvalidInput => Errno::EINVAL,
        io::ErrorKind::ResourceBusy => Errno::EBUSY,
        io::ErrorKind::StaleNetworkFileHandle => Errno::ESTALE,
        _ => Errno::EIO,
    };
    error.downcast().unwrap_or_else(|error| FsError { detail: error.to_string(), ..errno.into() })
}

/// The reverse of [`from_io`].
pub(crate) fn to_io(error: FsError) -> io::Error {
    let plain = io::Error::from_raw_os_error(error.errno.0);
    if error == FsError::user(error.errno) { plain } else { io::Error::new(plain.kind(), error) }
}

/// For each result its value, or its exception as an object.
pub(crate) fn objects<'py, T, V: IntoPyObject<'py>>(
    py: Python<'py>,
    results: Vec<Result<T, FsError>>,
    value: impl Fn(T) -> PyResult<V>,
) -> PyResult<Vec<Py<PyAny>>> {
    let object = |result| match result {
        Ok(result) => value(result)?.into_py_any(py),
        Err(error) => Ok(os_error(error).into_value(py).into_any()),
    };
    results.into_iter().map(object).collect()
}

pub(crate) fn bytes_object(py: Python<'_>, bytes: Vec<u8>) -> PyResult<Bound<'_, PyBytes>> {
    if bytes.len() < DETACHED_COPY_BYTES_MIN {
        return Ok(PyBytes::new(py, &bytes));
    }
    PyBytes::new_with(py, bytes.len(), |target| {
        py.detach(move || target.copy_from_slice(&bytes));
        Ok(())
    })
}
