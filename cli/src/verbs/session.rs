//! `pando session list|evict`: the clients that are connected to a cluster.

use std::process::ExitCode;

use pando_client::{SessionId, SessionReport, TenantName};
use serde_json::{Value, json};

use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output::{self, human};

/// Show who is connected, and end a session
#[derive(Debug, clap::Args)]
pub struct SessionArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// List the sessions with their tenant, host, version and age
    List {
        #[command(flatten)]
        cluster: ClusterArgs,
        /// List only the sessions of this tenant
        #[arg(long, value_name = "NAME", env = "PANDO_TENANT")]
        tenant: Option<TenantName>,
    },
    /// End a session: its locks are released, its unsaved data is lost, and its mount fails
    Evict {
        /// Session id, as in `pando session list`
        #[arg(value_name = "SESSION", value_parser = session_id)]
        session: SessionId,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

fn session_id(text: &str) -> Result<SessionId, &'static str> {
    text.parse().map(SessionId).map_err(|_| "give the number that `pando session list` shows")
}

pub async fn run(args: &SessionArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    match &args.verb {
        Verb::List { cluster, tenant } => list(cluster, tenant.as_ref(), as_json).await?,
        Verb::Evict { session, cluster } => {
            let connection = AdminConnection::open(cluster).await?;
            connection.watch(connection.meta.evict(*session)).await?;
            connection.close().await?;
            let text = format!("session {session} is evicted; its mount fails until it is mounted again");
            output::print(as_json, &json!({ "session": session.0, "evicted": true }), &text)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(cluster: &ClusterArgs, tenant: Option<&TenantName>, as_json: bool) -> anyhow::Result<()> {
    let connection = AdminConnection::open(cluster).await?;
    let mut sessions = connection.watch(connection.meta.sessions()).await?;
    connection.close().await?;
    sessions.retain(|session| tenant.is_none() || session.tenant.as_ref() == tenant);
    let values: Vec<Value> = sessions.iter().map(as_value).collect();
    let headings = ["session", "tenant", "host", "address", "version", "since", "certificate"];
    let cell = |value: &Value| match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        number => number.to_string(),
    };
    let rows = values.iter().map(|value| headings.map(|key| cell(&value[key])));
    let rows: Vec<[String; 7]> = [headings.map(str::to_owned)].into_iter().chain(rows).collect();
    output::print(as_json, &json!(values), output::columns(&rows))
}

fn as_value(session: &SessionReport) -> Value {
    let peer = session.peer.as_ref();
    json!({
        "session": session.id.0,
        "tenant": session.tenant,
        "host": peer.map(|peer| &peer.host),
        "address": peer.and_then(|peer| peer.address.as_ref()),
        "version": session.release.map(|release| release.to_string()),
        "since": human::timestamp(session.opened),
        "certificate": peer.and_then(|peer| peer.certificate).map(|id| id.to_string()),
    })
}
