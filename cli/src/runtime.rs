//! The async runtime of the verbs that use the network.

use anyhow::Context;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use pando_tasks::MachineLimits;

/// Runs `verb` on a new runtime.
pub fn block_on<T>(verb: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    raise_open_files_limit();
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        builder.worker_threads(MachineLimits::of_process().cores);
    }
    let runtime = builder.enable_all().build();
    runtime.context("cannot start threads; is a limit of this user reached (`ulimit -u`)?")?.block_on(verb)
}

/// Raises the soft limit on open files to the hard limit. The usual soft limit is only 1,024.
fn raise_open_files_limit() {
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::debug!(%error, "cannot raise the limit on open files");
    }
}
