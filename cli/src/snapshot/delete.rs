//! `pando snapshot delete`: deletes the named snapshots of a directory, or all of them.

use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde_json::{Value, json};

use super::{name_of, place, schedule, snapshots};
use crate::escape;
use crate::output::{self, Text, with_name};
use crate::place::Place;
use crate::tls::Certificates;

#[derive(Debug, clap::Args)]
pub struct Delete {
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
    certificates: Certificates,
}

pub fn run(args: &Delete, as_json: bool) -> anyhow::Result<ExitCode> {
    let folder = snapshots(&args.directory)?;
    if args.end_schedules {
        crate::wait(end_schedules(&args.directory.canonicalize()?, &args.certificates))?;
    }
    let paths: anyhow::Result<Vec<PathBuf>> = match args.all {
        true => fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect(),
        false => args.names.iter().map(|name| place(&args.directory, name)).collect(),
    };
    let (mut deleted, mut has_failed) = (Vec::new(), false);
    for path in paths? {
        match fs::remove_dir(&path) {
            Ok(()) => deleted.push(path),
            // It belongs to a directory above, or its schedule has just deleted it.
            Err(error) if args.all && error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                output::report(&explain(&args.directory, &path, &error));
                has_failed = true;
            }
        }
    }
    if !has_failed || !deleted.is_empty() {
        print(args, &deleted, as_json)?;
    }
    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

async fn end_schedules(directory: &Path, certificates: &Certificates) -> anyhow::Result<()> {
    let top = Place::find(directory, certificates).await?;
    let ended = async {
        for known in schedule::of(&top.meta, &top).await? {
            schedule::end(&top, directory, known.name.as_bytes()).await?;
        }
        Ok(())
    };
    let ended = ended.await;
    top.meta.close().await;
    ended
}

fn explain(directory: &Path, snapshot: &Path, error: &io::Error) -> String {
    let (shown, name) = (directory.display(), escape::name(name_of(snapshot)));
    match error.kind() {
        ErrorKind::NotFound => format!("{shown} has no snapshot {name} of its own"),
        ErrorKind::ResourceBusy => format!(
            "{name} stays, since {shown} has a schedule or a trash and this is its last snapshot; \
             `pando snapshot delete {} --all --end-schedules` ends them",
            escape::shell(directory)
        ),
        _ => format!("cannot delete {}: {error}", snapshot.display()),
    }
}

fn print(args: &Delete, deleted: &[PathBuf], as_json: bool) -> anyhow::Result<()> {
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
