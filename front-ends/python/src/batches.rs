//! The class with the batch calls of a transport.
//!
//! Every path begins with `/`. Each call returns a list that has, for each argument, its value or
//! its exception.

use std::sync::Arc;

use pando_mount_socket::PathRange;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use serde_bytes::ByteBuf;

use crate::buffers::{LentBuffer, writable};
use crate::convert::{bytes_object, objects, status_fields};
use crate::signals::detached;
use crate::transport::{Listing, Transport, as_path};

type PathObject<'py> = Bound<'py, PyBytes>;
type Objects = PyResult<Vec<Py<PyAny>>>;

#[pyclass(frozen, module = "pando._pando")]
pub(crate) struct Batches(pub(crate) Arc<dyn Transport>);

#[pymethods]
impl Batches {
    fn stat(&self, py: Python<'_>, paths: Vec<PathObject<'_>>) -> Objects {
        let paths: Vec<ByteBuf> = paths.iter().map(owned).collect();
        objects(py, detached(py, |signals| self.0.stat_many(&paths, signals))?, |status| Ok(status_fields(status)))
    }

    fn read(&self, py: Python<'_>, ranges: Vec<(PathObject<'_>, u64, u64)>) -> Objects {
        let range = |(path, offset, length): &(PathObject, u64, u64)| range(path, *offset, *length);
        let ranges: Vec<PathRange> = ranges.iter().map(range).collect();
        objects(py, detached(py, |signals| self.0.read_many(&ranges, signals))?, |bytes| bytes_object(py, bytes))
    }

    fn read_into(&self, py: Python<'_>, reads: Vec<(PathObject<'_>, Bound<'_, PyAny>, u64)>) -> Objects {
        let mut buffers = reads.iter().map(|(_, buffer, _)| LentBuffer::new(buffer)).collect::<PyResult<Vec<_>>>()?;
        let destinations = reads.iter().zip(writable(&mut buffers)?);
        let destinations = destinations.map(|((path, _, offset), to)| (range(path, *offset, to.len() as u64), to));
        let destinations = destinations.collect();
        objects(py, detached(py, |signals| self.0.fill_many(destinations, signals))?, Ok)
    }

    fn list_directories(&self, py: Python<'_>, paths: Vec<PathObject<'_>>) -> Objects {
        let paths: Vec<ByteBuf> = paths.iter().map(owned).collect();
        let entries = |listing: Listing| {
            let entries = listing.into_iter().map(|(name, status)| (PyBytes::new(py, &name), status_fields(status)));
            Ok(entries.collect::<Vec<_>>())
        };
        objects(py, detached(py, |signals| self.0.list_many(&paths, signals))?, entries)
    }

    fn write(&self, py: Python<'_>, files: Vec<(PathObject<'_>, Bound<'_, PyAny>)>) -> Objects {
        let buffers = files.iter().map(|(_, buffer)| LentBuffer::new(buffer)).collect::<PyResult<Vec<_>>>()?;
        let files = files.iter().zip(&buffers).map(|((path, _), buffer)| (as_path(path.as_bytes()), buffer.bytes()));
        let files: Vec<_> = files.collect();
        objects(py, detached(py, |signals| self.0.write_many(&files, signals))?, |()| Ok(py.None()))
    }
}

fn owned(path: &PathObject<'_>) -> ByteBuf {
    ByteBuf::from(path.as_bytes())
}

fn range(path: &PathObject<'_>, offset: u64, length: u64) -> PathRange {
    PathRange { path: owned(path), offset, length }
}
