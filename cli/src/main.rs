//! The `pando` program: parses the command line, runs one verb, and returns an exit code.
//!
//! `verbs/` has one file for each verb. The other modules support them.
//! Invariants: the exit code is 0 for success, 1 for failure and 2 for a usage error. An error is
//! one line on stderr that begins with `pando: ` and says what to do next. With `--json`, stdout
//! holds one JSON value.

// A build with fewer verbs uses only a part of the supporting modules.
#![cfg_attr(not(all(feature = "server", feature = "mount")), allow(dead_code))]

mod backup_flags;
mod cluster;
mod command_line;
mod data_directory;
mod group_flags;
mod limits;
mod monitor;
mod mount_attribute;
#[cfg(feature = "mount")]
mod mount_flags;
mod output;
mod project_flags;
mod runtime;
#[cfg(feature = "server")]
mod server_flags;
mod tls;
mod verbs;

use std::process::ExitCode;

use pando_process::{log, signals};

use command_line::usage;

#[cfg(feature = "mount")]
#[global_allocator]
static ALLOCATOR: pando_client_fuse::MountAllocator = pando_client_fuse::MountAllocator;

fn main() -> ExitCode {
    let cli = match usage::parse(std::env::args_os().collect()) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    pando_tasks::supervise_process();
    let outcome = log::start().and_then(|()| command_line::run(&cli));
    log::stopped(outcome.is_ok(), signals::received());
    outcome.unwrap_or_else(|error| {
        if !leave_to_keeper(&error) {
            output::errors::report(&error);
        }
        if error.is::<cluster::UsageError>() { ExitCode::from(usage::EXIT_CODE) } else { ExitCode::FAILURE }
    })
}

/// Returns true if this process is a mount's successor, whose keeper reports the error.
#[cfg(feature = "mount")]
fn leave_to_keeper(error: &anyhow::Error) -> bool {
    pando_mount_keeper::keeper_link::report_failed_start(|| pando_process::output::errors::one_line(error))
}

#[cfg(not(feature = "mount"))]
fn leave_to_keeper(_: &anyhow::Error) -> bool {
    false
}
