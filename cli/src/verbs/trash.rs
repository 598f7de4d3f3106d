//! `pando trash ...`: keeps, lists and restores deleted files.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use pando_client::{FileKind, Tls};
use pando_workflows::trash::{self, DeletedFile};
use serde_json::json;

use crate::cluster::location::MetaFlag;
use crate::cluster::mount_relay::certificates_for;
use crate::output::{self, ListFormat, NullFlag, escape, human, time, with_name};
use crate::tls::TlsFlag;
use crate::verbs::clone;

/// Keep deleted files for some time, list them, and restore them
#[derive(Debug, clap::Args)]
pub struct TrashArgs {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    certificates: TlsFlag,
    #[command(flatten)]
    meta: MetaFlag,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Keep the deleted files of a directory tree for some time
    Keep {
        /// A directory in a mount
        directory: PathBuf,
        /// Retention time, like 7days
        #[arg(value_parser = retention)]
        time: Duration,
        /// Interval between snapshots; a file that existed for a shorter time may not be kept
        #[arg(long, value_name = "TIME", default_value = "10m", value_parser = time::parse, env = "PANDO_TRASH_EVERY")]
        every: Duration,
    },
    /// List the deleted files with their deletion times
    List {
        /// A directory that has a trash
        directory: PathBuf,
        #[command(flatten)]
        listing: NullFlag,
    },
    /// Restore the last kept version of a deleted file or tree
    Restore {
        /// Original path of the deleted file or tree
        path: PathBuf,
        /// Restore to this path instead
        #[arg(long, value_name = "PATH", env = "PANDO_TRASH_TO")]
        to: Option<PathBuf>,
    },
    /// Permanently delete the contents of the trash
    Empty {
        /// A directory that has a trash
        directory: PathBuf,
    },
    /// Turn the trash off, and permanently delete its contents
    #[command(aliases = ["delete", "remove"])]
    End {
        /// A directory that has a trash
        directory: PathBuf,
    },
}

/// Somebody who writes `7` means days, and a retention of 7 seconds would empty their trash.
fn retention(text: &str) -> Result<Duration, String> {
    let retention = time::parse(text)?;
    if time::has_no_unit(text) && !retention.is_zero() {
        return Err(format!("give the unit too, like {}days", text.trim()));
    }
    Ok(retention)
}

pub async fn run(args: &TrashArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let (Verb::Keep { directory: path, .. }
    | Verb::List { directory: path, .. }
    | Verb::Restore { path, .. }
    | Verb::Empty { directory: path }
    | Verb::End { directory: path }) = &args.verb;
    let path = args.meta.in_mount(path)?;
    let tls = certificates_for(&path, &args.certificates).read()?;
    let tls = tls.as_ref();
    match &args.verb {
        Verb::Keep { time, every, .. } => {
            let directory = trash::keep(&path, *time, *every, tls).await?;
            let shown = humantime::format_duration(*time);
            let text = format!("files deleted in {} are kept for {shown}", directory.display());
            output::print(as_json, &with_name(json!({ "seconds": time.as_secs() }), "directory", &directory), &text)?;
        }
        Verb::List { listing, .. } => list(&path, tls, listing.format(as_json)?).await?,
        Verb::Restore { to, .. } => {
            let to = to.as_deref().map(|to| args.meta.in_mount(to)).transpose()?;
            clone::print(&trash::restore(&path, to.as_deref(), tls, clone::watch()).await?, as_json)?;
        }
        Verb::Empty { .. } => {
            let count = trash::empty(&path, tls).await?;
            output::print(as_json, &json!({ "snapshots": count }), "the trash is empty")?;
        }
        Verb::End { directory } => {
            let count = trash::end(&path, tls).await?;
            let text = format!("the trash of {} is turned off and deleted", directory.display());
            output::print(as_json, &json!({ "snapshots": count }), &text)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(directory: &Path, tls: Option<&Tls>, format: ListFormat) -> anyhow::Result<()> {
    let deleted = trash::list(directory, tls).await?;
    if format == ListFormat::Null {
        return output::print_null(deleted.iter().map(|deleted| &deleted.path));
    }
    let name = |deleted: &DeletedFile| {
        let mut name = deleted.path.clone().into_os_string();
        name.push(if deleted.kind == FileKind::Directory { "/" } else { "" });
        name
    };
    let rows = deleted.iter().map(|file| [human::date(file.deleted_after), escape::name(name(file))]);
    let rows: Vec<[String; 2]> = [["deleted after", "path"].map(str::to_owned)].into_iter().chain(rows).collect();
    let values = deleted.iter().map(|deleted| {
        let after = deleted.deleted_after.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        with_name(json!({ "deleted_after": after }), "path", name(deleted))
    });
    output::print(format == ListFormat::Json, &json!({ "deleted": values.collect::<Vec<_>>() }), output::columns(&rows))
}
