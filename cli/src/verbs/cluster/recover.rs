//! `pando cluster recover`: continues a cluster from the data directories of a minority.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use pando_metaserver::recovery::{
    NewerBackup, RecoveredCluster, RecoveredShard, RecoveryRequest, RecoveryStep, recover,
};
use serde_json::{Value, json};

use crate::data_directory::DataDirectory;
use crate::output;
use crate::output::human::{count, timestamp};
use crate::output::progress::ProgressLine;

#[derive(Debug, clap::Args)]
pub struct RecoverArgs {
    /// Data directory of the stopped node that is to continue
    #[arg(long, value_name = "DIR", env = "PANDO_DATA")]
    data: PathBuf,
    /// Data directory of another surviving node, or a copy of it, for shards that this node lacks
    /// or has in an older state; can be repeated
    #[arg(long, value_name = "DIR", env = "PANDO_RECOVER_FROM")]
    from: Vec<PathBuf>,
    /// Check everything and show what may be lost, but change nothing
    #[arg(long, env = "PANDO_RECOVER_DRY_RUN")]
    dry_run: bool,
}

pub async fn run(args: &RecoverArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let request = RecoveryRequest {
        data: server_directory(&args.data)?,
        others: args.from.iter().map(|path| server_directory(path)).collect::<anyhow::Result<_>>()?,
        is_dry_run: args.dry_run,
    };
    let progress = RefCell::new(ProgressLine::start());
    let recovered = recover(&request, &|step| show_step(&mut progress.borrow_mut(), step)).await?;
    drop(progress);
    output::print(as_json, &to_json(&recovered, args.dry_run), to_text(&recovered, args.dry_run))?;
    Ok(ExitCode::SUCCESS)
}

fn server_directory(path: &Path) -> anyhow::Result<PathBuf> {
    let data = DataDirectory::at(Some(path))?;
    Ok(if data.exists() { data.meta() } else { data.path().to_owned() })
}

fn show_step(progress: &mut ProgressLine, step: RecoveryStep) {
    match step {
        RecoveryStep::Watching(time) => output::report(&output::nodes::watch_notice(time)),
        RecoveryStep::Copying(shard) => progress.tick(|_| format!("copying shard {shard}")),
        RecoveryStep::Checking => progress.tick(|_| "checking the metadata".into()),
    }
}

fn to_json(recovered: &RecoveredCluster, is_dry_run: bool) -> Value {
    let shards = recovered.shards.iter().map(|RecoveredShard { shard, from, last_change }| {
        json!({ "shard": shard.0, "from_node": from.0, "last_change": timestamp(*last_change) })
    });
    let newer_point = match &recovered.newer_backup {
        Some(NewerBackup::Point(point)) => Some(point.date()),
        Some(NewerBackup::Unknown(_)) | None => None,
    };
    json!({
        "recovered": !is_dry_run,
        "node": recovered.node.0,
        "retired_nodes": Vec::from_iter(recovered.retired_nodes.iter().map(|node| node.0)),
        "shards": Vec::from_iter(shards),
        "inodes": recovered.inodes,
        "level": recovered.level.0,
        "previous_level": recovered.previous_level.0,
        "needs_accept": recovered.newer_backup.is_some(),
        "newer_restore_point": newer_point,
    })
}

fn to_text(recovered: &RecoveredCluster, is_dry_run: bool) -> output::Text {
    let RecoveredCluster { node, retired_nodes, shards, inodes, previous_level, level, newer_backup } = recovered;
    let is = if is_dry_run { "would be" } else { "is" };
    let mut text = output::Text::default();
    for RecoveredShard { shard, from, last_change } in shards {
        text.push(&format!("shard {shard}, from node {from}: any change after {} {is} lost", timestamp(*last_change)));
    }
    for retired in retired_nodes {
        text.push(&format!("node {retired} {is} retired; its machine can join again with an empty data directory"));
    }
    if level > previous_level {
        text.push(&format!("the feature level {is} raised from {previous_level} to {level}"));
    }
    if let Some(newer) = newer_backup {
        let fact = match newer {
            NewerBackup::Point(point) => {
                format!("the backup is newer: consider `pando backup restore --at {}`", point.date())
            }
            NewerBackup::Unknown(why) => format!("the backup may be newer, but cannot be listed: {why}"),
        };
        text.push(&fact);
        text.push(&format!("the backup {is} kept, and no space {is} freed, until you run `pando backup accept`"));
    }
    let next = if is_dry_run {
        "nothing has changed"
    } else {
        "start its server, run `pando fsck --store`, mount again everywhere, and let new nodes join"
    };
    text.push(&format!("node {node} {is} the whole cluster, with {}; {next}", count(inodes, "inode")));
    text
}
