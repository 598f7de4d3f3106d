//! Lends the memory of Python objects to calls that run without the GIL.
//!
//! An exported buffer can neither move nor be freed. As with `readinto`, the program must not use
//! it on another thread during the call; it would see or store a mixture of bytes.

use pyo3::buffer::PyUntypedBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// The contiguous memory of a Python object.
pub(crate) struct LentBuffer(PyUntypedBuffer);

impl LentBuffer {
    pub(crate) fn new(object: &Bound<'_, PyAny>) -> PyResult<LentBuffer> {
        let buffer = PyUntypedBuffer::get(object)?;
        if !buffer.is_c_contiguous() {
            return Err(PyValueError::new_err("the buffer is not contiguous; pass a contiguous array"));
        }
        Ok(LentBuffer(buffer))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        match self.0.len_bytes() {
            0 => &[],
            // SAFETY: the buffer is contiguous, has this length, and stays exported while `self`
            // lives.
            length => unsafe { std::slice::from_raw_parts(self.0.buf_ptr().cast(), length) },
        }
    }
}

/// The memory of buffers that are writable and do not overlap.
pub(crate) fn writable(buffers: &mut [LentBuffer]) -> PyResult<Vec<&mut [u8]>> {
    if buffers.iter().any(|buffer| buffer.0.readonly()) {
        return Err(PyValueError::new_err("the buffer is read-only; pass a bytearray, an array or a tensor"));
    }
    let mut spans: Vec<_> = buffers.iter().map(|buffer| (buffer.0.buf_ptr().addr(), buffer.0.len_bytes())).collect();
    spans.retain(|(_, length)| *length > 0);
    spans.sort_unstable();
    if spans.windows(2).any(|pair| pair[0].0 + pair[0].1 > pair[1].0) {
        return Err(PyValueError::new_err("two buffers overlap; give each range memory of its own"));
    }
    let memory = buffers.iter_mut().map(|buffer| match buffer.0.len_bytes() {
        0 => &mut [][..],
        // SAFETY: as in `bytes`. The memory is writable, and no other slice of this call has it.
        length => unsafe { std::slice::from_raw_parts_mut(buffer.0.buf_ptr().cast::<u8>(), length) },
    });
    Ok(memory.collect())
}
