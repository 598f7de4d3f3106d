//! `pando._pando`, the native half of the Python package: batches, and a client without a mount.
//!
//! Not here: the interface that users see, fsspec, PyTorch and fork (`front-ends/python/pando/`).
//! Invariant: no call waits for a disk or a server while it holds the GIL.

mod batches;
mod buffers;
mod checkpoints;
mod cluster;
mod cluster_files;
mod convert;
mod limits;
mod mount_point;
mod mounted;
mod outage_log;
mod session;
mod signals;
mod system_calls;
mod threads;
mod transport;

use pyo3::prelude::*;

#[pymodule]
fn _pando(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<batches::Batches>()?;
    module.add_class::<checkpoints::Checkpoints>()?;
    module.add_class::<system_calls::MountHandle>()?;
    module.add_class::<session::ClusterSession>()?;
    module.add_class::<session::ClusterFile>()?;
    Ok(())
}
