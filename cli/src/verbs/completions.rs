//! `pando completions SHELL`: a completion script, generated from the command line's definition.

use std::process::ExitCode;

use clap::Command;
use clap_complete::Shell;

use crate::output;

/// Print a shell completion script
#[derive(Debug, clap::Args)]
pub struct CompletionsArgs {
    /// Shell to print the script for
    shell: Shell,
}

/// `all` is the definition of the whole command line.
pub fn run(args: &CompletionsArgs, all: Command) -> anyhow::Result<ExitCode> {
    // The generator would offer hidden verbs too.
    let mut public = Command::new("pando")
        .version(env!("CARGO_PKG_VERSION"))
        .args(all.get_arguments())
        .subcommands(all.get_subcommands().filter(|verb| !verb.is_hide_set()));
    // The generator panics when a write fails, so it writes to a buffer and not to stdout.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut public, "pando", &mut script);
    output::print_own(&script)?;
    Ok(ExitCode::SUCCESS)
}
