//! `pando man-pages DIR`: generates the manual pages of the packages from the help texts.

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Arg, Command};

/// Write the manual pages into a directory
#[derive(Debug, clap::Args)]
pub struct ManPagesArgs {
    /// The directory; it is created if needed
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

/// `all` is the definition of the whole command line.
pub fn run(args: &ManPagesArgs, all: Command) -> anyhow::Result<ExitCode> {
    fs::create_dir_all(&args.directory)
        .and_then(|()| clap_mangen::generate_to(for_manual(all), &args.directory))
        .with_context(|| format!("cannot write manual pages into {}", args.directory.display()))?;
    Ok(ExitCode::SUCCESS)
}

fn for_manual(verb: Command) -> Command {
    verb.mut_args(with_variable).mut_subcommands(for_manual)
}

/// The generator leaves environment variables out.
fn with_variable(flag: Arg) -> Arg {
    let Some((text, variable)) = flag.get_long_help().or(flag.get_help()).zip(flag.get_env()) else { return flag };
    let text = format!("{text} [env: {}]", variable.display());
    flag.long_help(text)
}
