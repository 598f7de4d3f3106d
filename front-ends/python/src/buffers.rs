//! Lends the memory of Python objects to calls that run without the GIL.
//!
//! An exported buffer can neither move nor be freed. As with `readinto`, the program must not use
//! it on another thread during the call; it would see or store a mixture of bytes.

use std::ffi::{c_int, c_void};

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyMemoryView;
use pyo3::{ffi, intern};

// `Py_buffer`, and so pyo3's buffers, are in the stable ABI only from Python 3.11 on. This function
// is in all its versions. It does not keep the buffer exported; a memoryview does that.
unsafe extern "C" {
    fn PyObject_AsReadBuffer(object: *mut ffi::PyObject, start: *mut *const c_void, length: *mut isize) -> c_int;
}

/// The contiguous memory of a Python object.
pub(crate) struct LentBuffer {
    /// No Python code has this view, so none can release it.
    _export: Py<PyMemoryView>,
    address: usize,
    length: usize,
    is_read_only: bool,
}

impl LentBuffer {
    pub(crate) fn new(object: &Bound<'_, PyAny>) -> PyResult<LentBuffer> {
        let py = object.py();
        let view = PyMemoryView::from(object)?;
        if !view.getattr(intern!(py, "c_contiguous"))?.is_truthy()? {
            return Err(PyValueError::new_err("the buffer is not contiguous; pass a contiguous array"));
        }
        let is_read_only = view.getattr(intern!(py, "readonly"))?.is_truthy()?;
        let mut start = std::ptr::null();
        let mut length = 0;
        // SAFETY: this thread is attached to the interpreter, and all three pointers are valid.
        if unsafe { PyObject_AsReadBuffer(view.as_ptr(), &raw mut start, &raw mut length) } != 0 {
            return Err(PyErr::fetch(py));
        }
        Ok(LentBuffer {
            _export: view.unbind(),
            address: start.expose_provenance(),
            length: length.cast_unsigned(),
            is_read_only,
        })
    }

    fn start(&self) -> *mut u8 {
        std::ptr::with_exposed_provenance_mut(self.address)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        match self.length {
            0 => &[],
            // SAFETY: the buffer is contiguous, has this length, and stays exported while `self`
            // lives.
            length => unsafe { std::slice::from_raw_parts(self.start(), length) },
        }
    }
}

/// The memory of buffers that are writable and do not overlap.
pub(crate) fn writable(buffers: &mut [LentBuffer]) -> PyResult<Vec<&mut [u8]>> {
    if buffers.iter().any(|buffer| buffer.is_read_only) {
        return Err(PyValueError::new_err("the buffer is read-only; pass a bytearray, an array or a tensor"));
    }
    let mut spans: Vec<_> = buffers.iter().map(|buffer| (buffer.address, buffer.length)).collect();
    spans.retain(|(_, length)| *length > 0);
    spans.sort_unstable();
    if spans.windows(2).any(|pair| pair[0].0 + pair[0].1 > pair[1].0) {
        return Err(PyValueError::new_err("two buffers overlap; give each range memory of its own"));
    }
    let memory = buffers.iter_mut().map(|buffer| match buffer.length {
        0 => &mut [][..],
        // SAFETY: as in `bytes`. The memory is writable, and no other slice of this call has it.
        length => unsafe { std::slice::from_raw_parts_mut(buffer.start(), length) },
    });
    Ok(memory.collect())
}
