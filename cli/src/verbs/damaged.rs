//! `pando damaged [META]`: lists the files that lack bytes which were written to them.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use pando_client::meta::checks::ReportedFile;
use pando_client::{FeatureLevel, FsError, InodeId, Meta};
use pando_workflows::damaged;
use serde_json::json;

use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output::{self, ListFormat, NullFlag, Text, human, reported_files};
use crate::runtime::block_on;

/// List the files that have lost data, in a cluster or below a path in a mount
#[derive(Debug, clap::Args)]
pub struct DamagedArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    null: NullFlag,
}

struct Findings {
    files: Vec<ReportedFile>,
    /// The number of further files that the user cannot reach.
    hidden: u64,
}

/// The exit code is 1 if there are any.
pub fn run(args: &DamagedArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let format = args.null.format(as_json)?;
    let Findings { files, hidden } = match args.cluster.local_path()? {
        Some(path) => find_below(path)?,
        None => block_on(find_in_cluster(&args.cluster))?,
    };
    let is_clean = files.is_empty() && hidden == 0;
    if format == ListFormat::Null {
        output::print_null(files.iter().flat_map(|file| &file.paths))?;
    } else {
        let names = files.iter().flat_map(reported_files::names);
        let text = if is_clean { Text::from("no damaged files") } else { names.collect() };
        output::print(as_json, &json!({ "files": reported_files::as_json(&files), "hidden": hidden }), text)?;
    }
    if hidden > 0 {
        let count = human::count_as(hidden, "damaged file is", "damaged files are");
        output::report(&format!("{count} elsewhere: in a directory that you cannot read, or under another hard link"));
    }
    Ok(ExitCode::from(u8::from(!is_clean)))
}

fn find_below(top: &Path) -> anyhow::Result<Findings> {
    let damaged = damaged::find(top)?;
    let files =
        damaged.found.into_iter().map(|(path, inode)| ReportedFile { paths: vec![path], inode: InodeId(inode) });
    Ok(Findings { files: files.collect(), hidden: damaged.hidden })
}

async fn find_in_cluster(cluster: &ClusterArgs) -> anyhow::Result<Findings> {
    cluster.warn_of_unused_directory("name a path in a mount to search only that");
    let connection = AdminConnection::open(cluster).await?;
    let files = connection.watch(list_recorded(&connection.meta)).await;
    connection.close().await?;
    let files = files?.context(
        "the servers record damage once the upgrade is finalized; until then, name a path in the writer's mount",
    )?;
    Ok(Findings { files, hidden: 0 })
}

async fn list_recorded(meta: &Meta) -> Result<Option<Vec<ReportedFile>>, FsError> {
    // The level comes with the answer of a shard.
    meta.getattr(meta.root()).await?;
    if meta.level() < FeatureLevel::DAMAGE { Ok(None) } else { meta.damaged_files().await.map(Some) }
}
