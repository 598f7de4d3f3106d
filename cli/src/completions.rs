//! `pando completions SHELL`: a completion script, generated from the command line's definition.

use std::process::ExitCode;

use clap::Command;
use clap_complete::Shell;

use crate::{help, output};

/// Print a script with which a shell completes verbs and flags
#[derive(Debug, clap::Args)]
pub struct Completions {
    /// The shell that will read it
    shell: Shell,
}

/// Runs the verb.
pub fn run(args: &Completions) -> anyhow::Result<ExitCode> {
    let all = help::command();
    // The generator would offer hidden verbs too.
    let mut public = Command::new("pando")
        .version(env!("CARGO_PKG_VERSION"))
        .args(all.get_arguments())
        .subcommands(all.get_subcommands().filter(|verb| !verb.is_hide_set()));
    // It panics when a write fails, so it does not get stdout.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut public, "pando", &mut script);
    output::print_own(&script)?;
    Ok(ExitCode::SUCCESS)
}
