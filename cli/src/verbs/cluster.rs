//! `pando cluster`: verbs that concern all nodes of a cluster at once.

mod advise;
mod backup_settings;
#[cfg(feature = "server")]
mod recover;
mod settings;

use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;

use crate::cluster::store_move::until_followed;
use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output::human::count;
use crate::output::{self, size, time};

/// Size and configure a cluster, finish an upgrade, or recover it
#[derive(Debug, clap::Args)]
pub struct ClusterVerbArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Show how many nodes are needed for the current load and metadata, and which to drain
    Advise(ClusterArgs),
    /// Change how the cluster heals, splits, merges and backs up; without flags, show the settings
    Set(settings::PlacementFlags),
    /// Announce planned downtime, so that nodes keep their replicas while they are down
    Maintenance(settings::MaintenanceArgs),
    /// Raise the feature level after all nodes are upgraded; older servers cannot run afterwards
    Upgrade(ClusterArgs),
    /// Use another object store, after checking that it has all of the cluster's objects
    ///
    /// Unmount everywhere and copy the objects first. This command does not copy or delete objects.
    MoveStore(MoveStore),
    /// Continue with one node, after a majority of the nodes is permanently lost
    ///
    /// Stop all remaining servers first. Changes that had reached only the lost nodes are lost, and
    /// all other nodes must join again with empty data directories.
    #[cfg(feature = "server")]
    Recover(recover::RecoverArgs),
}

#[derive(Debug, clap::Args)]
struct MoveStore {
    /// The new store: s3://BUCKET[/PREFIX], the same with gs:// or az://, or file:///DIRECTORY;
    /// META may also come before it
    #[arg(value_name = "URL")]
    url: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Endpoint of the new store, if it is S3-compatible
    #[arg(long, value_name = "URL", env = "PANDO_MOVE_STORE_S3_ENDPOINT")]
    s3_endpoint: Option<String>,
    /// Time limit
    #[arg(long, alias = "time-max", value_name = "TIME", value_parser = time::parse_limit)]
    #[arg(default_value = "24h", env = "PANDO_MOVE_STORE_TIMEOUT")]
    timeout: Duration,
}

pub async fn run(args: &ClusterVerbArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        Verb::Advise(cluster) => advise::run(cluster, as_json).await,
        Verb::Set(flags) => settings::set(flags, as_json).await,
        Verb::Maintenance(args) => settings::announce_maintenance(args, as_json).await,
        Verb::Upgrade(cluster) => upgrade(cluster, as_json).await,
        Verb::MoveStore(args) => move_store(args, as_json).await,
        #[cfg(feature = "server")]
        Verb::Recover(args) => recover::run(args, as_json).await,
    }
}

async fn upgrade(cluster: &ClusterArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let connection = AdminConnection::open_or_start_without_store(cluster).await?;
    let raised = async {
        let previous = connection.meta.full_report().await?.level;
        anyhow::Ok((previous, connection.watch(connection.meta.raise_level()).await?))
    };
    let raised = raised.await;
    connection.close().await?;
    let (previous, level) = raised?;
    let text = match level > previous {
        true => format!("the feature level is raised from {previous} to {level}"),
        false => format!("the feature level is {level} already, the highest that the nodes know"),
    };
    output::print(as_json, &json!({ "level": level.0, "previous_level": previous.0 }), &text)?;
    Ok(ExitCode::SUCCESS)
}

async fn move_store(args: &MoveStore, as_json: bool) -> anyhow::Result<ExitCode> {
    let (cluster, url) = args.cluster.with_store(&args.url);
    let connection = AdminConnection::open_or_start_without_store(&cluster).await?;
    let moved = async {
        let found =
            connection.watch(connection.meta.move_store(url.into(), args.s3_endpoint.clone(), args.timeout)).await?;
        anyhow::Ok((found, until_followed(&connection).await?))
    };
    let moved = moved.await;
    connection.close().await?;
    let (found, problems) = moved?;
    let (segments, bytes) = (count(found.segments, "segment"), size::show(found.bytes));
    let done = format!("the object store is {url}; {segments} with {bytes} checked, and the old store is not needed");
    let mut text = output::Text::from_iter([done]);
    problems.iter().for_each(|problem| text.push(&format!("! {problem}")));
    let json = json!({ "object_store": url, "segments": found.segments, "bytes": found.bytes, "problems": problems });
    output::print(as_json, &json, text)?;
    Ok(ExitCode::SUCCESS)
}
