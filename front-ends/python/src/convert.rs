//! Turns results and errors into Python objects.

use std::io;
use std::mem::MaybeUninit;

use pando_client::{Errno, ErrorKind, FsError};
use pando_mount_socket::FileStatus;
use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use pyo3::{IntoPyObjectExt, ffi};

use crate::limits::{COPY_STEP_BYTES, DETACHED_COPY_BYTES_MIN};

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
        io::ErrorKind::PermissionDenied => Errno::EACCES,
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
    // `PyBytes::new_with` would fill the object with zeros, and so take all its memory at once.
    // SAFETY: this thread is attached. The function returns a new `bytes`, or null and an error.
    let object = unsafe {
        let object = ffi::PyBytes_FromStringAndSize(std::ptr::null(), bytes.len().cast_signed());
        Bound::from_owned_ptr_or_err(py, object)?.cast_into_unchecked::<PyBytes>()
    };
    // SAFETY: the object has room for this many bytes, and no other code knows it yet.
    let target = unsafe { std::slice::from_raw_parts_mut(ffi::PyBytes_AsString(object.as_ptr()).cast(), bytes.len()) };
    py.detach(move || move_bytes(bytes, target));
    Ok(object)
}

/// Copies from the end, because only the end of an allocation can be given back.
fn move_bytes(mut bytes: Vec<u8>, target: &mut [MaybeUninit<u8>]) {
    for (number, piece) in target.chunks_mut(COPY_STEP_BYTES).enumerate().rev() {
        let start = number * COPY_STEP_BYTES;
        piece.write_copy_of_slice(&bytes[start..]);
        bytes.truncate(start);
        bytes.shrink_to_fit();
    }
}
