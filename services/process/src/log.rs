//! Logging to stderr. `PANDO_LOG` sets the filter, in the syntax of `RUST_LOG`.
//!
//! By default, few warnings are logged before a verb serves, because a failed start is reported by
//! one error message.

use std::io::{self, Write};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing_subscriber::EnvFilter;

use crate::output::escape;
use repeats::RepeatedLines;

pub mod file;
mod repeats;

/// The target of the lines about a process's start, signals and end.
pub const PROCESS: &str = "pando::process";
const VERSION: &str = env!("CARGO_PKG_VERSION");
const STARTING_FILTER: &str = "error,pando::mounting::target=warn,pando_client::group::config=warn,\
    pando_metaserver::server::token_file=warn,pando_metaserver::server::reserve=warn,\
    pando_metaserver::server::founder=warn,pando_metaserver::server::backup_keys=warn";
/// Warnings of Pando's crates (a target is a prefix), and errors of libraries.
const SERVING_FILTER: &str = "error,pando=warn,pando::process=info";

/// Switches to the filter for a serving process.
static USE_SERVING_FILTER: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();
/// The role of this process, like `server at HOST:PORT`, once it serves.
static ROLE: OnceLock<String> = OnceLock::new();
/// Set once the log has its final destination.
pub static STARTED: tokio::sync::SetOnce<()> = tokio::sync::SetOnce::const_new();
static REPEATS: Mutex<RepeatedLines> = Mutex::new(RepeatedLines::new());

/// Writes each event as one safe line. The subscriber hands over a whole event in one call.
struct EscapedStderr;

impl Write for EscapedStderr {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = escape::message(String::from_utf8_lossy(event).trim_end());
        if REPEATS.lock().admit(&line, Instant::now()) {
            write_line(line);
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Ignores a full disk or a closed pipe, because the subscriber panics on a write error.
fn write_line(line: String) {
    io::stderr().write_all((line + "\n").as_bytes()).ok();
}

/// Applies a bare level in `PANDO_LOG` to Pando's crates only; libraries have to be named.
fn own_crates(filter: &str) -> String {
    let scoped = |directive: &str| match directive.trim().to_ascii_lowercase().as_str() {
        level @ ("warn" | "info" | "debug" | "trace") => format!("error,pando={level}"),
        _ => directive.to_owned(),
    };
    filter.split(',').map(scoped).collect::<Vec<_>>().join(",")
}

/// Extends a directive for the client or the mount to the crates that they are built from. The
/// added directives come first, so that an explicit one overrides them.
fn with_lower_crates(filter: &str) -> String {
    let pairs =
        [("pando_client", "pando_metaclient"), ("pando_client", "pando_vfs"), ("pando_client_fuse", "pando_vfs")];
    let added = pairs.into_iter().flat_map(|(upper, lower)| {
        let levels = filter.split(',').filter_map(move |directive| directive.trim().strip_prefix(upper));
        levels.filter(|level| level.is_empty() || level.starts_with('=')).map(move |level| format!("{lower}{level},"))
    });
    added.collect::<String>() + filter
}

/// Silences `s3s`, which logs every 404 as an error, and signatures at lower levels.
fn quiet(filter: &str) -> String {
    format!("{filter},s3s=off")
}

pub fn start() -> anyhow::Result<()> {
    let chosen = match std::env::var("PANDO_LOG") {
        Ok(text) => Some(EnvFilter::try_new(quiet(&own_crates(&with_lower_crates(&text)))).map_err(|e| {
            anyhow::anyhow!("PANDO_LOG is invalid ({e}); write it like `info` or `warn,pando_client=debug`")
        })?),
        Err(_) => None,
    };
    let fixed = chosen.is_some();
    let filter = chosen.unwrap_or_else(|| EnvFilter::new(quiet(STARTING_FILTER)));
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| EscapedStderr).with_ansi(false);
    let builder = builder.with_filter_reloading();
    let handle = builder.reload_handle();
    builder.init();
    if !fixed {
        let switch = move || {
            // This fails only if the subscriber has been dropped.
            handle.reload(EnvFilter::new(quiet(SERVING_FILTER))).ok();
        };
        USE_SERVING_FILTER.set(Box::new(switch)).ok();
    }
    Ok(())
}

/// Enables warnings. A serving process can report problems only through its log.
pub fn serving() {
    if let Some(switch) = USE_SERVING_FILTER.get() {
        switch();
    }
}

/// Logs that this process serves in a role, like `server at HOST:PORT`.
pub fn started(role: String) {
    tracing::info!(target: PROCESS, pid = std::process::id(), "pando {VERSION} started: {role}");
    ROLE.set(role).ok();
    STARTED.set(()).ok();
}

/// Writes a line even if it repeats an earlier one.
pub fn always(write: impl FnOnce()) {
    write_summaries(Duration::ZERO);
    *REPEATS.lock() = RepeatedLines::new();
    write();
}

/// Writes the summaries that are due, and bounds the size of the log file.
pub fn maintain() {
    write_summaries(repeats::INTERVAL);
    file::limit_size();
}

/// Writes the last log lines. `signal` is the signal that stopped the process, if any.
pub fn stopped(is_clean: bool, signal: Option<&str>) {
    write_summaries(Duration::ZERO);
    if let Some(role) = ROLE.get() {
        let cause = signal.map(|signal| format!(" by {signal}")).unwrap_or_default();
        let outcome = if is_clean { "" } else { " with an error" };
        tracing::info!(target: PROCESS, pid = std::process::id(), "pando {VERSION} stopped{cause}{outcome}: {role}");
    }
}

fn write_summaries(age_min: Duration) {
    let lines = REPEATS.lock().summaries(Instant::now(), age_min);
    lines.into_iter().for_each(write_line);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_for_the_client_includes_its_lower_crates() {
        let expected = "pando_metaclient=debug,pando_vfs=debug,warn,pando_client=debug";
        assert_eq!(with_lower_crates("warn,pando_client=debug"), expected);
        assert_eq!(with_lower_crates("pando_client_fuse"), "pando_vfs,pando_client_fuse");
        assert_eq!(with_lower_crates("pando_client::file=info"), "pando_client::file=info");
    }
}
