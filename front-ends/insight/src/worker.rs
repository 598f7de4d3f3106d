//! The process that runs one job: it limits itself, reads the job, and writes the answer.
//!
//! SQLite cannot be interrupted in a sort, and passes its own memory limit. So the kernel holds
//! the limits. Invariant: they are set before any statement or footer is parsed.

use std::io::{self, BufWriter, Read, Write};
use std::sync::Arc;

use base64::Engine;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::error::{Result, failed};
use crate::job::{RowCount, WorkerJob, WorkerLimits, WorkerMessage};
use crate::limits::LINE_BYTES_MAX;
use crate::tables::Tables;
use crate::{formats, sql};

/// From linux/prctl.h.
const PR_SET_IO_FLUSHER: libc::c_int = 57;

/// Gives this thread, and those that it starts, the lowest priority.
pub fn lower_priority() {
    // SAFETY: `nice` takes no pointer.
    unsafe { libc::nice(19) };
}

/// Runs the job on standard input. Call it before the process has other threads.
pub fn serve() -> io::Result<()> {
    let mut line = Vec::new();
    io::stdin().take(LINE_BYTES_MAX as u64).read_to_end(&mut line)?;
    let (limits, job): (WorkerLimits, WorkerJob) = serde_json::from_slice(&line)?;
    limit(limits)?;
    let mut output = BufWriter::with_capacity(64 << 10, io::stdout().lock());
    let mut send = |message: WorkerMessage| {
        serde_json::to_writer(&mut output, &message).map_err(failed)?;
        output.write_all(b"\n").map_err(failed)
    };
    let last = run(job, &mut send).map_or_else(WorkerMessage::Error, WorkerMessage::End);
    send(last).map_err(io::Error::other)?;
    output.flush()
}

fn limit(limits: WorkerLimits) -> io::Result<()> {
    lower_priority();
    // A mount is protected from the OOM killer and from memory reclaim. Its workers must not be.
    std::fs::write("/proc/self/oom_score_adj", "1000").ok();
    // SAFETY: takes no pointers.
    unsafe { libc::prctl(PR_SET_IO_FLUSHER, 0, 0, 0, 0) };
    let bytes = limits.memory_bytes.min(getrlimit(Resource::RLIMIT_DATA)?.1);
    setrlimit(Resource::RLIMIT_DATA, bytes, bytes)?;
    setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
    // The parent ends this process earlier, unless the parent is killed or blocked.
    nix::unistd::alarm::set(u32::try_from(limits.time.as_secs()).unwrap_or(u32::MAX).saturating_add(1));
    nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?;
    Ok(())
}

fn run(job: WorkerJob, send: &mut dyn FnMut(WorkerMessage) -> Result<()>) -> Result<RowCount> {
    match job {
        WorkerJob::Check(query) => sql::check(&Arc::new(Tables::new(None)?), &query).map(|()| RowCount::default()),
        WorkerJob::Run { scope, query, rows_max } => {
            let tables = Arc::new(Tables::new(Some(scope))?);
            let count = sql::run(&tables, &query, rows_max, send);
            tables.close();
            // Freeing millions of rows would only delay the answer.
            std::mem::forget(tables);
            count
        }
        WorkerJob::Footer(text) => {
            let footer = base64::prelude::BASE64_STANDARD.decode(text).map_err(failed)?;
            let description = formats::parquet::describe(&footer).unwrap_or_else(|error| formats::damaged(&error));
            send(WorkerMessage::Row(vec![serde_json::to_value(description).map_err(failed)?]))?;
            Ok(RowCount { rows: 1, is_exact: true, is_over_limit: false })
        }
    }
}
