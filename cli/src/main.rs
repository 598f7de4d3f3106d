//! The `pando` program: parses the command line, runs one verb, and returns an exit code.
//!
//! `verbs/` has one file for each verb. The other modules support them.
//! Invariants: the exit code is 0 for success, 1 for failure and 2 for a usage error. An error is
//! one line on stderr that begins with `pando: ` and says what to do next. With `--json`, stdout
//! holds one JSON value.

// A build with fewer verbs uses only a part of the supporting modules.
#![cfg_attr(not(all(feature = "server", feature = "mount")), allow(dead_code))]

mod address;
mod cert;
mod checkpoint;
mod clone;
mod completions;
mod data;
mod descriptors;
mod escape;
mod flush;
mod fsck;
mod gc;
mod help;
mod human;
mod limits;
mod log;
mod man_pages;
#[cfg(any(feature = "server", feature = "mount"))]
mod monitor;
mod mount_attribute;
mod node;
mod output;
mod place;
mod process;
mod progress;
mod reading;
mod scratch;
mod shard;
mod size;
mod snapshot;
mod status;
mod stop;
mod systemd;
mod tls;
mod top;
mod trash;
mod usage;
mod warm;

#[cfg(feature = "mount")]
mod daemon;
#[cfg(feature = "mount")]
mod front;
#[cfg(feature = "mount")]
mod fstab;
#[cfg(feature = "mount")]
mod mount;
#[cfg(feature = "mount")]
mod mount_copies;
#[cfg(feature = "mount")]
mod mountpoint;
#[cfg(feature = "mount")]
mod mounts;
#[cfg(feature = "mount")]
mod remount;
#[cfg(feature = "mount")]
mod reservation;
#[cfg(feature = "mount")]
mod retry;
#[cfg(feature = "server")]
mod server;
#[cfg(feature = "mount")]
mod umount;
#[cfg(all(feature = "mount", feature = "server"))]
mod up;

use std::ffi::OsString;
use std::future::Future;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};

const FAILED: u8 = 1;
const USAGE: u8 = 2;

/// A distributed file system for AI training
#[derive(Debug, Parser)]
#[command(name = "pando", version, propagate_version = true, disable_help_subcommand = false)]
struct Cli {
    /// Print JSON instead of text
    ///
    /// Errors and progress stay plain text on stderr.
    #[arg(long, global = true, env = "PANDO_JSON")]
    json: bool,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    #[cfg(all(feature = "mount", feature = "server"))]
    Up(up::Up),
    #[cfg(feature = "server")]
    Server(server::Server),
    #[cfg(feature = "mount")]
    Mount(mount::Mount),
    #[cfg(feature = "mount")]
    Umount(umount::Umount),
    #[cfg(feature = "mount")]
    #[command(hide = true)]
    Remount(remount::Remount),
    Status(status::Status),
    Top(top::Top),
    Snapshot(snapshot::Snapshot),
    Clone(clone::Clone),
    Trash(trash::Trash),
    Node(node::Node),
    Shard(shard::Shard),
    Checkpoint(checkpoint::Checkpoint),
    Warm(warm::Warm),
    Flush(flush::Flush),
    Cert(cert::Cert),
    Fsck(fsck::Fsck),
    Gc(gc::Gc),
    Completions(completions::Completions),
    #[command(hide = true)]
    ManPages(man_pages::ManPages),
}

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    #[cfg(feature = "server")]
    if args.get(1..).is_some_and(|words| words == ["help", "config"]) {
        return server::config_file::print_example();
    }
    #[cfg(feature = "mount")]
    let args = match fstab::as_verb(args) {
        Ok(args) => args,
        Err(mistake) => {
            output::report(&mistake);
            return ExitCode::from(USAGE);
        }
    };
    let cli = match usage::parse(&args) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    let outcome = log::start().and_then(|()| run(&cli));
    log::stopped(outcome.is_ok());
    match outcome {
        Ok(code) => code,
        Err(error) => {
            output::report(&sentence(&error));
            ExitCode::from(if error.is::<address::Mistake>() { USAGE } else { FAILED })
        }
    }
}

fn run(cli: &Cli) -> anyhow::Result<ExitCode> {
    match &cli.verb {
        #[cfg(all(feature = "mount", feature = "server"))]
        Verb::Up(args) => up::run(args, cli.json),
        #[cfg(feature = "server")]
        Verb::Server(args) => wait(server::run(args, cli.json)),
        #[cfg(feature = "mount")]
        Verb::Mount(args) => mount::run(args, cli.json),
        #[cfg(feature = "mount")]
        Verb::Umount(args) => umount::run(args),
        #[cfg(feature = "mount")]
        Verb::Remount(args) => remount::run(args),
        Verb::Status(args) => wait(status::run(args, cli.json)),
        Verb::Top(args) => top::run(args, cli.json),
        Verb::Snapshot(args) => snapshot::run(args, cli.json),
        Verb::Clone(args) => wait(clone::run(args, cli.json)),
        Verb::Trash(args) => wait(trash::run(args, cli.json)),
        Verb::Node(args) => wait(node::run(args, cli.json)),
        Verb::Shard(args) => wait(shard::run(args, cli.json)),
        Verb::Checkpoint(args) => checkpoint::run(args, cli.json),
        Verb::Warm(args) => warm::run(args, cli.json),
        Verb::Flush(args) => flush::run(args, cli.json),
        Verb::Cert(args) => cert::run(args, cli.json),
        Verb::Fsck(args) => wait(fsck::run(args, cli.json)),
        Verb::Gc(args) => wait(gc::run(args, cli.json)),
        Verb::Completions(args) => completions::run(args),
        Verb::ManPages(args) => man_pages::run(args),
    }
}

/// Runs `verb` on a new runtime.
fn wait<T>(verb: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    descriptors::raise_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.context("cannot start threads; is a limit of this user reached (`ulimit -u`)?")?.block_on(verb)
}

/// Joins an error and its causes into one line, and skips causes that the line already contains.
fn sentence(error: &anyhow::Error) -> String {
    let mut said: Vec<String> = Vec::new();
    for cause in error.chain().map(|cause| cause.to_string().split_whitespace().collect::<Vec<_>>().join(" ")) {
        if !said.iter().any(|before| before.contains(&cause)) {
            said.push(cause);
        }
    }
    said.join(": ")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_flag_has_an_environment_variable() {
        for verb in Cli::command().get_subcommands() {
            for flag in verb.get_arguments().filter(|a| a.get_long().is_some() && !a.is_global_set()) {
                let silent = ["help", "version", "force"].contains(&flag.get_id().as_str());
                assert!(silent || flag.get_env().is_some(), "{} --{}", verb.get_name(), flag.get_id());
            }
        }
    }

    #[test]
    fn error_line_skips_repeated_causes() {
        let error = anyhow::anyhow!("no\nroom").context("cannot write x: no room; free some").context("it failed");
        assert_eq!(sentence(&error), "it failed: cannot write x: no room; free some");
    }
}
