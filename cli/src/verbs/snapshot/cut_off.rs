//! `pando snapshot cut-off`: lists, copies or deletes the snapshots of removed directories.
//!
//! Invariant: with both flags, nothing is deleted unless every snapshot has been copied.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use pando_client::limits::NAME_BYTES_MAX;
use pando_client::{FsError, Meta, NamedSnapshot, Schedule};
use pando_workflows::clone::clone_cut_off;
use pando_workflows::snapshot::system_time;
use serde_json::json;

use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output::human::{self, count};
use crate::output::{self, escape, with_name};
use crate::verbs::clone;

#[derive(Debug, clap::Args)]
pub struct CutOffArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Clone each snapshot to DIR/INODE-NAME, unless that exists; DIR is in a mount
    #[arg(long, value_name = "DIR")]
    copy_to: Option<PathBuf>,
    /// Delete the snapshots and their schedules, so that their space is freed
    #[arg(long)]
    delete: bool,
}

pub async fn run(args: &CutOffArgs, as_json: bool) -> anyhow::Result<()> {
    let connection = AdminConnection::open(&args.cluster).await?;
    let result = perform(&connection, args).await;
    connection.close().await?;
    print(args, &result?, as_json)
}

async fn perform(connection: &AdminConnection, args: &CutOffArgs) -> anyhow::Result<Vec<NamedSnapshot>> {
    let meta = &connection.meta;
    let snapshots = connection.watch(meta.cut_off_snapshots()).await?;
    if let Some(directory) = &args.copy_to {
        let cluster = connection.watch(meta.mount_info()).await?.cluster;
        let tls = args.cluster.certificates().read()?;
        for named in &snapshots {
            // A copy gets its name only when it is complete, so an interrupted run can go on.
            let copy = copy_path(directory, named);
            if !copy.symlink_metadata().is_ok_and(|found| found.is_dir()) {
                clone_cut_off(&cluster, named, &copy, tls.as_ref(), clone::watch()).await?;
            }
        }
    }
    if args.delete {
        connection.watch(delete(meta, &snapshots)).await?;
    }
    Ok(snapshots)
}

/// A name that would be too long has the generation of the snapshot in place of its name.
fn copy_path(directory: &Path, named: &NamedSnapshot) -> PathBuf {
    let mut name = format!("{}-", named.snapshot.directory).into_bytes();
    name.extend(named.name.as_bytes());
    if name.len() > NAME_BYTES_MAX {
        name = format!("{}.{}", named.snapshot.directory, named.snapshot.generation.0).into_bytes();
    }
    directory.join(OsStr::from_bytes(&name))
}

async fn delete(meta: &Meta, snapshots: &[NamedSnapshot]) -> Result<(), FsError> {
    // A schedule keeps the last snapshot of its directory.
    let directories: BTreeSet<_> = snapshots.iter().map(|named| named.snapshot.directory).collect();
    for schedule in meta.schedules().await?.into_iter().filter(|schedule| directories.contains(&schedule.directory)) {
        meta.schedule(Schedule { keep: 0, ..schedule }).await?;
    }
    for named in snapshots {
        meta.delete_snapshot(named.snapshot.directory, named.name.clone()).await?;
    }
    Ok(())
}

fn print(args: &CutOffArgs, snapshots: &[NamedSnapshot], as_json: bool) -> anyhow::Result<()> {
    let mut rows = vec![["inode", "snapshot", "made"].map(str::to_owned)];
    let mut values = Vec::new();
    for named in snapshots {
        let inode = named.snapshot.directory.to_string();
        let name = OsStr::from_bytes(named.name.as_bytes());
        let created = system_time(named.created);
        let seconds = created.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let mut value = with_name(json!({ "inode": inode, "time": seconds }), "name", name);
        if let Some(directory) = &args.copy_to {
            value = with_name(value, "copy", copy_path(directory, named));
        }
        values.push(value);
        rows.push([inode, escape::name(name), human::date(created)]);
    }
    let mut text = output::columns(&rows);
    if let Some(directory) = &args.copy_to {
        text.push(&format!("{} copied to {}", count(snapshots.len(), "snapshot"), escape::name(directory)));
    }
    if args.delete {
        text.push(&format!("{} deleted", count(snapshots.len(), "snapshot")));
    }
    output::print(as_json, &json!({ "snapshots": values, "deleted": args.delete }), text)
}
