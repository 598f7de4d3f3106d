//! `pando du DIR...`: the bytes and inodes of trees, as a quota counts them.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use pando_client::InodeId;
use pando_workflows::FileCounts;
use pando_workflows::du::du;
use serde_json::{Value, json};

use crate::cluster::ClusterArgs;
use crate::cluster::location::MetaFlag;
use crate::cluster::mount_relay::ClusterRoute;
use crate::mount_attribute;
use crate::output::{self, Text, errors, escape, file_walk, human, size};
use crate::runtime::block_on;
use crate::tls::TlsFlag;

/// Show the size and inode count of directory trees; no scan is needed if a tree has a quota or is
/// a tenant's root
///
/// It prints one line for each tree, with units, like `du -sh`, and accepts those two flags.
#[derive(Debug, clap::Args)]
pub struct DuArgs {
    /// Directories or files in a mount
    #[arg(value_name = "DIR", required = true)]
    directories: Vec<PathBuf>,
    #[command(flatten)]
    meta: MetaFlag,
}

/// The exit code is 1 if a part of a tree could not be read.
pub fn run(args: &DuArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let mut is_complete = true;
    let mut trees = Vec::new();
    let mut text = Text::default();
    for directory in &args.directories {
        match count(&args.meta, directory) {
            Ok(counts) => {
                is_complete &= counts.failed == 0;
                trees.push(as_value(directory, counts));
                text.push(&as_line(directory, counts));
            }
            Err(error) if args.directories.len() == 1 => return Err(error),
            Err(error) => {
                is_complete = false;
                errors::report(&error);
            }
        }
    }
    let mut json = if args.directories.len() == 1 { trees[0].clone() } else { json!({}) };
    json["trees"] = trees.into();
    let held_bytes = args.directories.iter().find_map(|directory| held_for_backup(directory));
    json["backup_held_bytes"] = held_bytes.into();
    output::print(as_json, &json, text)?;
    // Scripts expect one line for each tree on stdout.
    if !as_json && let Some(bytes @ 1..) = held_bytes {
        output::report(&format!("restore points hold another {} of deleted files", size::show(bytes)));
    }
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Only for the root of the file system: deleted bytes belong to no directory.
fn held_for_backup(directory: &Path) -> Option<u64> {
    mount_attribute::origin(directory).ok().filter(|origin| origin.inode == InodeId::ROOT)?;
    let cluster = ClusterArgs::new(Some(directory.canonicalize().ok()?.to_str()?.into()), None, TlsFlag::default());
    let report = match cluster.route().ok()? {
        ClusterRoute::Direct(cluster) => block_on(cluster.report()),
        ClusterRoute::Mount(relay) => relay.report(),
    };
    output::backup::held_bytes(&report.ok()?.1)
}

fn count(meta: &MetaFlag, directory: &Path) -> anyhow::Result<FileCounts> {
    let path = meta.in_mount(directory)?;
    file_walk::with_progress(|on_event| du(&path, on_event))
}

fn as_value(directory: &Path, counts: FileCounts) -> Value {
    let json = json!({ "bytes": counts.bytes, "inodes": counts.files, "failed": counts.failed });
    output::with_name(json, "directory", directory)
}

fn as_line(directory: &Path, counts: FileCounts) -> String {
    let at_least = if counts.failed > 0 { "at least " } else { "" };
    let inodes = human::count(counts.files, "inode");
    format!("{at_least}{}, {inodes} in {}", size::show(counts.bytes), escape::name(directory))
}
