//! `pando snapshot ...`: creates, lists, compares, restores and deletes snapshots of a directory.

mod cut_off;
mod delete;
mod diff;
mod schedule;

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

use pando_client::Tls;
use pando_workflows::restore::{self, RestoredTree};
use pando_workflows::snapshot::{self, ListedSnapshot};
use serde_json::{Value, json};

use crate::cluster::location::MetaFlag;
use crate::cluster::mount_relay::certificates_for;
use crate::output::{self, ListFormat, NullFlag, escape, human, with_name};
use crate::runtime::block_on;
use crate::tls::TlsFlag;
use crate::verbs::clone;

/// Create, compare, restore and delete snapshots; each can be read at DIR/.snap/NAME
#[derive(Debug, clap::Args)]
pub struct SnapshotArgs {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    meta: MetaFlag,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a snapshot; the time does not depend on the number of files
    Create {
        /// A directory in a mount
        directory: PathBuf,
        /// Name of the new snapshot
        name: OsString,
    },
    /// List the snapshots of a directory, including those of its ancestors that contain it
    List {
        /// A directory in a mount
        directory: PathBuf,
        #[command(flatten)]
        listing: NullFlag,
    },
    /// Show the path and the creation time of a snapshot
    #[command(alias = "get")]
    Show {
        /// A directory in a mount
        directory: PathBuf,
        /// Name of the snapshot
        name: OsString,
    },
    /// Show what has changed since a snapshot: + added, - removed, M changed, R renamed
    Diff {
        /// A directory in a mount
        directory: PathBuf,
        /// Name of the older snapshot
        before: OsString,
        /// Name of the newer snapshot [default: the current state]
        after: Option<OsString>,
        #[command(flatten)]
        listing: NullFlag,
        #[command(flatten)]
        certificates: TlsFlag,
    },
    /// Restore a directory from a snapshot without copying data; the current state is saved as a
    /// new snapshot
    Restore {
        /// A directory in a mount
        directory: PathBuf,
        /// Name of the snapshot
        name: OsString,
        /// Clone the snapshot to this path, and leave the directory unchanged
        #[arg(long, value_name = "PATH", env = "PANDO_SNAPSHOT_TO")]
        to: Option<PathBuf>,
        #[command(flatten)]
        certificates: TlsFlag,
    },
    /// Create snapshots of a directory periodically; without --every, list its schedules
    Schedule(schedule::ScheduleArgs),
    /// Delete snapshots; their space is freed in the background
    #[command(alias = "remove")]
    Delete(delete::DeleteArgs),
    /// List, copy or delete the snapshots of removed directories, which no longer have a path
    CutOff(cut_off::CutOffArgs),
}

pub fn run(args: &SnapshotArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        Verb::Create { directory, name } => {
            output::print_path(as_json, &snapshot::create(&args.meta.in_mount(directory)?, name)?)?
        }
        Verb::List { directory, listing } => list(&args.meta.in_mount(directory)?, listing.format(as_json)?)?,
        Verb::Show { directory, name } => show(&snapshot::find(&args.meta.in_mount(directory)?, name)?, as_json)?,
        Verb::Diff { directory, before, after, listing, certificates } => {
            let directory = args.meta.in_mount(directory)?;
            let certificates = certificates_for(&directory, certificates);
            block_on(diff::run(&directory, before, after.as_deref(), &certificates, listing.format(as_json)?))?;
        }
        Verb::Restore { directory, name, to, certificates } => {
            let directory = args.meta.in_mount(directory)?;
            let to = to.as_deref().map(|to| args.meta.in_mount(to)).transpose()?;
            let tls = certificates_for(&directory, certificates).read()?;
            block_on(restore(&directory, name, to.as_deref(), tls.as_ref(), as_json))?;
        }
        Verb::Schedule(schedule) => block_on(schedule::run(schedule, &args.meta, as_json))?,
        Verb::CutOff(args) => block_on(cut_off::run(args, as_json))?,
        Verb::Delete(delete) => return delete::run(delete, &args.meta, as_json),
    }
    Ok(ExitCode::SUCCESS)
}

fn list(directory: &Path, format: ListFormat) -> anyhow::Result<()> {
    let snapshots = snapshot::list(directory)?;
    if format == ListFormat::Null {
        return output::print_null(snapshots.iter().map(ListedSnapshot::name));
    }
    let mut rows = vec![["snapshot", "made", "age"].map(str::to_owned)];
    for snapshot in &snapshots {
        rows.push([escape::name(snapshot.name()), human::date(snapshot.created), human::ago(snapshot.created)]);
    }
    let values: Vec<Value> = snapshots.iter().map(as_value).collect();
    output::print(format == ListFormat::Json, &json!({ "snapshots": values }), output::columns(&rows))
}

fn show(snapshot: &ListedSnapshot, as_json: bool) -> anyhow::Result<()> {
    let rows = [
        ("path", escape::name(&snapshot.path)),
        ("made", human::date(snapshot.created)),
        ("age", human::ago(snapshot.created)),
    ];
    output::print(as_json, &as_value(snapshot), output::table(&rows))
}

fn as_value(snapshot: &ListedSnapshot) -> Value {
    let seconds = snapshot.created.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    with_name(with_name(json!({ "time": seconds }), "name", snapshot.name()), "path", &snapshot.path)
}

async fn restore(
    directory: &Path,
    name: &OsStr,
    target: Option<&Path>,
    tls: Option<&Tls>,
    as_json: bool,
) -> anyhow::Result<()> {
    if let Some(target) = target {
        return clone::print(&restore::restore_to(directory, name, target, tls, clone::watch()).await?, as_json);
    }
    let RestoredTree { files, removed, before } = restore::restore(directory, name, tls, clone::watch()).await?;
    let text = format!(
        "{} is as it was in {}: {} restored, {} removed; the previous state is in .snap/{before}",
        directory.display(),
        escape::name(name),
        human::count(files, "file"),
        human::count(removed, "name")
    );
    output::print(as_json, &json!({ "files": files, "removed": removed, "before": before }), &text)
}
