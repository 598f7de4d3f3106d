//! `pando snapshot delete`: deletes the named snapshots of a directory, or all of them.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use pando_workflows::schedule;
use pando_workflows::snapshot::{self, DeletedSnapshots};
use serde_json::{Value, json};

use crate::cluster::location::MetaFlag;
use crate::cluster::mount_relay::certificates_for;
use crate::output::{self, Text, errors, escape, with_name};
use crate::runtime::block_on;
use crate::tls::TlsFlag;

#[derive(Debug, clap::Args)]
pub struct DeleteArgs {
    /// The directory that the snapshots belong to
    directory: PathBuf,
    /// The snapshots to delete
    #[arg(value_name = "NAME", required_unless_present = "all", conflicts_with_all = ["all", "end_schedules"])]
    names: Vec<OsString>,
    /// Delete all snapshots of this directory, including those of its trash
    #[arg(long)]
    all: bool,
    /// With --all: end its schedules and its trash first, so that the directory can be removed
    #[arg(long)]
    end_schedules: bool,
    #[command(flatten)]
    certificates: TlsFlag,
}

pub fn run(args: &DeleteArgs, meta: &MetaFlag, as_json: bool) -> anyhow::Result<ExitCode> {
    let directory = meta.in_mount(&args.directory)?;
    if args.end_schedules {
        let tls = certificates_for(&directory, &args.certificates).read()?;
        block_on(async { Ok(schedule::end_all(&directory, tls.as_ref()).await?) })?;
    }
    let DeletedSnapshots { deleted, failures } = match args.all {
        true => snapshot::delete_all(&directory)?,
        false => snapshot::delete(&directory, &args.names)?,
    };
    let has_failed = !failures.is_empty();
    failures.into_iter().for_each(|failure| errors::report(&failure.into()));
    if !has_failed || !deleted.is_empty() {
        print(args, &deleted, as_json)?;
    }
    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn print(args: &DeleteArgs, deleted: &[PathBuf], as_json: bool) -> anyhow::Result<()> {
    let values: Vec<Value> = deleted.iter().map(|path| with_name(json!({}), "path", path)).collect();
    let mut json = json!({ "snapshots": values });
    if let ([_], [path]) = (args.names.as_slice(), deleted) {
        json = with_name(json, "deleted", path);
    }
    let mut text: Text = deleted.iter().map(|path| format!("{} is deleted", escape::name(path))).collect();
    if deleted.is_empty() {
        text.push(&format!("{} has no snapshots of its own", args.directory.display()));
    }
    output::print(as_json, &json, text)
}
