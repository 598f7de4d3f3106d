//! `pando backup`: the verbs that ask a running cluster. The others read the store
//! (`backup/stored.rs`).

#[cfg(feature = "server")]
mod source;
#[cfg(feature = "server")]
mod stored;

use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;

use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output::{self, time};

/// List, check and restore the backup that a cluster keeps in its object store
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    #[cfg(feature = "server")]
    #[command(flatten)]
    Stored(stored::StoredVerb),
    /// Keep the result of a restore, and delete what only other restore points need
    Accept(ClusterArgs),
    /// Make a restore point immediately instead of within a minute
    Create(NewPointArgs),
}

#[derive(Debug, clap::Args)]
struct NewPointArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Store all metadata again, so that the restore point does not depend on earlier ones
    #[arg(long, env = "PANDO_BACKUP_FULL")]
    full: bool,
    /// Time limit
    #[arg(long, alias = "time-max", value_name = "TIME", value_parser = time::parse_limit)]
    #[arg(default_value = "1h", env = "PANDO_BACKUP_TIMEOUT")]
    timeout: Duration,
}

pub async fn run(args: &BackupArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        #[cfg(feature = "server")]
        Verb::Stored(verb) => Box::pin(stored::run(verb, as_json)).await,
        Verb::Accept(cluster) => accept(cluster, as_json).await,
        Verb::Create(args) => create(args, as_json).await,
    }
}

async fn accept(cluster: &ClusterArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let connection = AdminConnection::open_or_start(cluster).await?;
    let accepted = connection.watch(connection.meta.accept_restore()).await;
    connection.close().await?;
    let is_accepted = accepted?;
    let text = if is_accepted {
        "the restore is accepted; the old cluster's restore points are given up, and space is freed again"
    } else {
        "there is no restore to accept"
    };
    output::print(as_json, &json!({ "accepted": is_accepted }), text)?;
    Ok(ExitCode::SUCCESS)
}

async fn create(args: &NewPointArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let connection = AdminConnection::open_or_start(&args.cluster).await?;
    let made = connection.watch(connection.meta.make_restore_point(args.full, args.timeout)).await;
    connection.close().await?;
    let time = made?.date();
    output::print(as_json, &json!({ "time": time }), &format!("made the restore point {time}"))?;
    Ok(ExitCode::SUCCESS)
}
